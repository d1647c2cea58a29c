{{- $seeds := list }}
{{- range until (min .Values.replicas 64 | max 1 | int) }}
{{- $host := printf "%s-%d.%s" (include "ultrakv.name" $) . (include "ultrakv.domain" $) }}
{{- $seeds = append $seeds (printf "%s:%v" $host (include "ultrakv.ports" $ | fromYaml).cluster) }}
{{- end }}
# A pod reads this when it starts, so a change restarts nothing.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
data:
  # All full members, up to the limit of cluster.join: a first pod with an empty volume must find any that still has the cluster.
  seeds: {{ join "," $seeds | quote }}
  forceNewCluster: {{ .Values.forceNewCluster | default "" | quote }}
