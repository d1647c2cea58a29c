{{- if and .Values.gpu.shared .Values.gpu.count }}
{{- fail "gpu.shared reserves no GPUs, so gpu.count must be 0" }}
{{- end }}
{{- $member := include "ultrakv.fullMember" . | fromYaml }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "ultrakv.name" . }}-peers
  replicas: {{ .Values.replicas }}
  # The first pod founds the cluster only after it has heard from the others.
  podManagementPolicy: Parallel
  # Without `rollingUpdate`, a pod that a stopped rollout has not reached is created again as it was.
  updateStrategy: {type: RollingUpdate, rollingUpdate: null}
  minReadySeconds: {{ $member.minReadySeconds }}
  selector:
    matchLabels: {{- include "ultrakv.labels" . | nindent 6 }}
  template: {{- include "ultrakv.pod" (merge (dict "Member" $member) .) | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ include "ultrakv.storageSize" . }}}
