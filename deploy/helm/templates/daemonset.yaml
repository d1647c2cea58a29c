{{- if .Values.gpu.shared }}
{{- $member := include "ultrakv.blockMember" . | fromYaml }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "ultrakv.name" . }}-blocks
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: {{ $member.blocks.maxUnavailable }}}
  minReadySeconds: {{ $member.minReadySeconds }}
  selector:
    matchLabels: {{- include "ultrakv.labels" . | nindent 6 }}
      app.kubernetes.io/component: blocks
  template: {{- include "ultrakv.pod" (merge (dict "Member" $member) .) | nindent 4 }}
{{- end }}
