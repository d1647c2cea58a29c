{{- if (.Values.grafanaDashboard | default dict).enabled }}
{{- $labels := .Values.grafanaDashboard.labels | default (dict "grafana_dashboard" "1") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ultrakv.name" . }}-dashboard
  labels: {{- merge (include "ultrakv.labels" . | fromYaml) $labels | toYaml | nindent 4 }}
data:
  ultrakv.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
