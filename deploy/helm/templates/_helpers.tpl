{{/* The release's name must leave room for the suffixes of pods and revisions. */}}
{{- define "ultrakv.name" -}}
{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- end }}

{{- define "ultrakv.labels" -}}
app.kubernetes.io/name: ultrakv
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* A pod's host name is its own name, a dot and this. */}}
{{- define "ultrakv.domain" -}}
{{ include "ultrakv.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The first three pods, so that scaling beyond them restarts nothing. A single node has no seeds. */}}
{{- define "ultrakv.seeds" -}}
{{- $seeds := list }}
{{- if gt (int .Values.replicas) 1 }}
{{- range until (int (min .Values.replicas 3)) }}
{{- $seeds = append $seeds (printf "%s-%d.%s:7802" (include "ultrakv.name" $) . (include "ultrakv.domain" $)) }}
{{- end }}
{{- end }}
{{- join "," $seeds }}
{{- end }}

{{- define "ultrakv.securityContext" -}}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}
