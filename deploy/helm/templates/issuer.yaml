{{- $name := include "ultrakv.name" . }}
{{- /* It runs where the full members may, and avoids the GPU machines of `gpu.shared`. */}}
{{- $member := include "ultrakv.fullMember" . | fromYaml }}
{{- $context := merge (dict "Member" $member) . }}
{{- $member = mergeOverwrite $member (pick ($member.extraPodSpec | default dict) "imagePullSecrets") }}
{{- $affinity := ($member.affinity | default dict).nodeAffinity | default dict }}
{{- if .Values.gpu.shared }}
{{- $preferred := $affinity.preferredDuringSchedulingIgnoredDuringExecution | default list }}
{{- range $key, $value := .Values.nodeSelector }}
{{- $other := dict "matchExpressions" (list (dict "key" $key "operator" "NotIn" "values" (list (toString $value)))) }}
{{- $preferred = append $preferred (dict "weight" 100 "preference" $other) }}
{{- end }}
{{- $_ := set $affinity "preferredDuringSchedulingIgnoredDuringExecution" $preferred }}
{{- end }}
# The issuer puts ca.pem here, for the members and their clients.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-ca
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-issuer
  labels: {{- include "ultrakv.issuerLabels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-issuer
  labels: {{- include "ultrakv.issuerLabels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-ca], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-issuer
  labels: {{- include "ultrakv.issuerLabels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-issuer}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-issuer, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-issuer
  labels: {{- include "ultrakv.issuerLabels" . | nindent 4 }}
spec:
  selector: {{- include "ultrakv.issuerLabels" . | nindent 4 }}
  ports:
    - {name: https, port: 7805}
---
# The only pod that has the CA's key. Members need it only while their pods are created.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-issuer
  labels: {{- include "ultrakv.issuerLabels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "ultrakv.issuerLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "ultrakv.issuerLabels" . | fromYaml) ($member.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: {{ $member.podAnnotations | default dict | toJson }}
    spec:
      serviceAccountName: {{ $name }}-issuer
      enableServiceLinks: false
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with get $member $field }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with $affinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      securityContext: {{- include "ultrakv.podSecurityContext" $context | nindent 8 }}
      containers:
        - name: issuer
          {{- include "ultrakv.image" . | nindent 10 }}
          securityContext: {{- include "ultrakv.securityContext" . | nindent 12 }}
          command: [/bin/sh, -euc, {{ .Files.Get "files/issuer.sh" | toJson }}, ultrakv]
          args:
            - --address=$(POD_IP)
            - --own-host={{ include "ultrakv.issuerHost" . }}
            - --release={{ .Release.Name }}
            - --namespace={{ .Release.Namespace }}
            - --machine-prefix={{ include "ultrakv.hostName" . }}/
            - --config-map={{ $name }}-ca
            - --host=*.{{ include "ultrakv.domain" . }}
            {{- range list $name (print $name "-voters") }}
            - --host={{ . }}
            - --host={{ . }}.{{ $.Release.Namespace }}
            - --host={{ . }}.{{ $.Release.Namespace }}.svc
            - --host={{ . }}.{{ $.Release.Namespace }}.svc.cluster.local
            {{- end }}
            {{- range .Values.hosts }}
            - {{ print "--host=" . | quote }}
            {{- end }}
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          readinessProbe: {tcpSocket: {port: 7805}, periodSeconds: 2}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {requests: {cpu: 10m}, limits: {memory: 128Mi}}
          volumeMounts:
            - {name: ca, mountPath: /etc/ultrakv/ca, readOnly: true}
            - {name: keys, mountPath: /run/ultrakv}
      volumes:
        - {name: ca, secret: {secretName: {{ quote .Values.secrets.ca }}, defaultMode: 0440}}
        - {name: keys, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
