{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- merge (include "ultrakv.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # Names the job `ultrakv`, as the alert rules expect.
  jobLabel: app.kubernetes.io/name
  podTargetLabels: [app.kubernetes.io/component]
  selector:
    matchLabels: {{- include "ultrakv.labels" . | nindent 6 }}
  endpoints:
    - port: admin
      scheme: https
      tlsConfig:
        serverName: {{ include "ultrakv.name" . }}-0.{{ include "ultrakv.domain" . }}
        {{- with .Values.secrets.tls }}
        ca: {secret: {name: {{ . }}, key: ca.crt}}
        {{- else }}
        ca: {configMap: {name: {{ include "ultrakv.name" . }}-ca, key: ca.pem}}
        {{- end }}
      # The dashboard and the alerts separate clusters by this label.
      relabelings:
        - targetLabel: ultrakv_cluster
          replacement: {{ .Values.serviceMonitor.cluster | default (include "ultrakv.hostName" .) | replace "$" "$$" | quote }}
      authorization:
        credentials: {name: {{ .Values.secrets.tokens }}, key: metrics-token}
{{- end }}
