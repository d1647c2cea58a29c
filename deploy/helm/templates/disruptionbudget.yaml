apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pod that has not joined must not hold up the drain of its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {{- include "ultrakv.fullMemberSelector" . | nindent 4 }}
