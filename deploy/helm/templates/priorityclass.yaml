{{- if .Values.gpu.shared }}
{{- $member := include "ultrakv.blockMember" . | fromYaml }}
{{- if eq $member.priorityClassName (include "ultrakv.priorityClass" .) }}
# A memory folder stays allocated while its pod is replaced, so no other pod may keep that pod's share of the machine.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ $member.priorityClassName }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
value: 1000000
description: The block members of an UltraKV release.
{{- end }}
{{- end }}
