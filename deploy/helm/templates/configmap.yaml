apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
data:
  settings.yaml: {{ toYaml .Values.settings | quote }}
