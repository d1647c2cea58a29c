apiVersion: v1
kind: Service
metadata:
  name: {{ include "ultrakv.name" . }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  selector: {{- include "ultrakv.labels" . | nindent 4 }}
  ports:
    - {name: http, port: 7800}
    {{- if .Values.businessServices }}
    {{- range $index, $name := list "integration-system" "content-redundancy" "bul" "gamma-app" "business-agents" "export-ia" }}
    - {name: {{ $name }}, port: {{ add 8000 $index }}}
    {{- end }}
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
    - {name: admin, port: 7801}
    - {name: cluster, port: 7802, protocol: UDP}
    - {name: bulk, port: 7803}
