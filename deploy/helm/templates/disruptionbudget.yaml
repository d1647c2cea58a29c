apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "ultrakv.labels" . | nindent 6 }}
