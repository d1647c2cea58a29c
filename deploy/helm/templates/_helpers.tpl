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

{{- define "ultrakv.image" -}}
{{- if kindIs "string" .Values.image }}{{ .Values.image }}{{ else }}{{ .Values.image.repository }}:{{ .Values.image.tag }}{{ end }}
{{- end }}

{{/* Kubernetes refuses to change a StatefulSet's claim template, so an upgrade keeps the installed size. */}}
{{- define "ultrakv.storageSize" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ultrakv.name" .) }}
{{- (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
{{- else }}
{{- .Values.storage.size }}
{{- end }}
{{- end }}

{{- define "ultrakv.securityContext" -}}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}
