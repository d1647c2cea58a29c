{{/* `helm upgrade --reuse-values` brings no new defaults, so the templates allow for each value that a released chart lacks. */}}

{{/* The release's name must leave room for the suffixes of pods and revisions. */}}
{{- define "ultrakv.name" -}}
{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- end }}

{{- define "ultrakv.labels" -}}
app.kubernetes.io/name: ultrakv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* A pod's host name is its own name, a dot and this. */}}
{{- define "ultrakv.domain" -}}
{{ include "ultrakv.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The name of this release's folders and socket on a machine. */}}
{{- define "ultrakv.hostName" -}}
{{ .Release.Namespace }}.{{ include "ultrakv.name" . }}
{{- end }}

{{/* A priority class belongs to no namespace. */}}
{{- define "ultrakv.priorityClass" -}}
ultrakv.{{ include "ultrakv.hostName" . }}
{{- end }}

{{- define "ultrakv.image" -}}
{{- if kindIs "string" .Values.image -}}
image: {{ quote .Values.image }}
{{- else -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "ultrakv.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (ternary (include "ultrakv.name" $) "" (eq .create true)) }}{{ end }}
{{- end }}

{{/* Kubernetes refuses to change a StatefulSet's claim template, and a released installation may have another size than its values. */}}
{{- define "ultrakv.storageSize" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ultrakv.name" .) }}
{{- (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
{{- else }}
{{- .Values.storage.size }}
{{- end }}
{{- end }}

{{/* The bytes of a size, as Kubernetes or the settings write it. */}}
{{- define "ultrakv.bytes" -}}
{{- $text := toString . | lower | nospace | replace "_" "" }}
{{- $number := regexFind "^[0-9.]+(e\\+?[0-9]+)?" $text }}
{{- $unit := trimPrefix $number $text | trimSuffix "b" }}
{{- $units := dict "" 1 "k" 1e3 "m" 1e6 "g" 1e9 "t" 1e12 "p" 1e15 "ki" 0x1p10 "mi" 0x1p20 "gi" 0x1p30 "ti" 0x1p40 "pi" 0x1p50 }}
{{- if not (and $number (hasKey $units $unit)) }}
{{- fail (printf "%v is not a size, such as 2GiB" .) }}
{{- end }}
{{- mulf $number (get $units $unit) | int64 }}
{{- end }}

{{/* The listeners' ports, from the settings. */}}
{{- define "ultrakv.ports" -}}
{{- $settings := .Values.settings | default dict -}}
http: {{ dig "http" "bind" ":7800" $settings | toString | splitList ":" | last }}
admin: {{ dig "admin" "bind" ":7801" $settings | toString | splitList ":" | last }}
cluster: {{ dig "cluster" "bind" ":7802" $settings | toString | splitList ":" | last }}
bulk: {{ dig "cluster" "bulk_bind" ":7803" $settings | toString | splitList ":" | last }}
{{- with dig "resp" "bind" "" $settings }}
redis: {{ toString . | splitList ":" | last }}
{{- end }}
{{- end }}

{{/* The ports of the business services, by name. */}}
{{- define "ultrakv.servicePorts" -}}
{{- $settings := .Values.settings | default dict }}
{{- $ports := dict }}
{{- if or .Values.businessServices (dig "service_doors" "open" false $settings) }}
{{- range $index, $name := list "integration_system" "content_redundancy" "bul" "gamma_app" "business_agents" "export_ia" }}
{{- $_ := set $ports $name (add 8000 $index) }}
{{- end }}
{{- range $name, $service := $settings.services }}
{{- with ($service | default dict).port }}{{ $_ := set $ports $name . }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $ports }}
{{- end }}

{{/* Whether the listeners also take plain connections. An upgrade keeps that on until the values turn it off. */}}
{{- define "ultrakv.allowsPlain" -}}
{{- $isRunningPlain := false }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ultrakv.name" .) }}
{{- $running := dig "spec" "template" "metadata" "annotations" "ultrakv/settings" "" . | fromYaml }}
{{- $hasTls := and (dig "http" "tls_cert" "" $running) (dig "admin" "tls_cert" "" $running) }}
{{- $isRunningPlain = dig "auth" "allow_plain" (not $hasTls) $running }}
{{- end }}
{{- dig "auth" "allow_plain" $isRunningPlain (.Values.settings | default dict) }}
{{- end }}

{{/* The issuer has a name of its own, so that no selector of the members matches it. */}}
{{- define "ultrakv.issuerLabels" -}}
app.kubernetes.io/name: ultrakv-issuer
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "ultrakv.issuerHost" -}}
{{ include "ultrakv.name" . }}-issuer.{{ .Release.Namespace }}.svc
{{- end }}
