{{- $ports := include "ultrakv.ports" . | fromYaml }}
{{- $service := .Values.service | default dict }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
  annotations: {{ $service.annotations | default dict | toJson }}
spec:
  type: {{ $service.type | default "ClusterIP" }}
  selector: {{- include "ultrakv.labels" . | nindent 4 }}
  ports:
    - {name: http, port: {{ $ports.http }}, targetPort: http}
    {{- with $ports.redis }}
    - {name: redis, port: {{ . }}, targetPort: redis}
    {{- end }}
    {{- range $name, $port := include "ultrakv.servicePorts" . | fromYaml }}
    {{- /* A name leads only to the pods that have it, and so past the block members. */}}
    - {name: {{ replace "_" "-" $name }}, port: {{ $port }}, targetPort: {{ if $.Values.gpu.shared }}service-{{ end }}{{ $port }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ultrakv.name" . }}-peers
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached its peers.
  publishNotReadyAddresses: true
  selector: {{- include "ultrakv.labels" . | nindent 4 }}
  ports:
    - {name: admin, port: {{ $ports.admin }}}
    - {name: cluster, port: {{ $ports.cluster }}, protocol: UDP}
    - {name: bulk, port: {{ $ports.bulk }}}
{{- if .Values.gpu.shared }}
---
# A GPU machine that vanishes stays in the first service for about a minute.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ultrakv.name" . }}-voters
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  selector: {{- include "ultrakv.labels" . | nindent 4 }}
    app.kubernetes.io/component: full
  ports:
    - {name: http, port: {{ $ports.http }}, targetPort: http}
    {{- with $ports.redis }}
    - {name: redis, port: {{ . }}, targetPort: redis}
    {{- end }}
{{- end }}
