{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- merge (include "ultrakv.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # Names the job `ultrakv`, as the alert rules expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "ultrakv.labels" . | nindent 6 }}
  endpoints:
    - port: admin
      authorization:
        credentials: {name: {{ .Values.secrets.tokens }}, key: metrics-token}
{{- end }}
