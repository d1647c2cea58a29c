{{/* The pod of a member. Each template takes the chart's context, with `Member` from _members.tpl. */}}

{{- define "ultrakv.pod" -}}
{{- $labels := include "ultrakv.labels" . | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/component" .Member.component }}
{{- /* In the pod and not in a ConfigMap, so that a container that restarts does not get the settings of a rollout that has stopped. */}}
{{- $annotations := dict "ultrakv/settings" (toYaml .Member.settings) "kubectl.kubernetes.io/default-container" "ultrakv" }}
{{- with (.Member.rdma | default dict).networks }}
{{- $_ := set $annotations "k8s.v1.cni.cncf.io/networks" . }}
{{- end -}}
metadata:
  labels: {{- merge $labels (.Member.podLabels | default dict) | toYaml | nindent 4 }}
  annotations: {{- merge $annotations (.Member.podAnnotations | default dict) | toYaml | nindent 4 }}
spec: {{- mergeOverwrite (include "ultrakv.podSpec" . | fromYaml) (.Member.extraPodSpec | default dict) | toYaml | nindent 2 }}
{{- end }}

{{- define "ultrakv.podSpec" -}}
{{- $isBlocks := eq .Member.component "blocks" -}}
# On SIGTERM a node hands its slots over and finishes its requests, so it needs no preStop hook.
terminationGracePeriodSeconds: {{ .Member.terminationGracePeriodSeconds }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" "hostNetwork" }}
{{- with get $.Member $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- if .Member.hostNetwork }}
dnsPolicy: ClusterFirstWithHostNet
{{- end }}
{{- with include "ultrakv.serviceAccount" . }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Member.gpu.runtimeClassName }}
runtimeClassName: {{ quote . }}
{{- end }}
{{- if $isBlocks }}
{{- if .Member.blocks.hostNamespaces }}
# CUDA IPC handles need the engines' IPC and PID namespaces. File descriptors do not.
hostIPC: true
hostPID: true
{{- end }}
{{- else if .Member.topologySpreadConstraints }}
topologySpreadConstraints: {{ toJson .Member.topologySpreadConstraints }}
{{- else }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {{- include "ultrakv.fullMemberSelector" . | nindent 6 }}
{{- end }}
securityContext: {{- include "ultrakv.podSecurityContext" . | nindent 2 }}
initContainers:
  - name: certificate
    {{- include "ultrakv.image" . | nindent 4 }}
    securityContext: {{- include "ultrakv.securityContext" . | nindent 6 }}
    command: [ultrakv, certs, request]
    args:
      - --url=https://{{ include "ultrakv.issuerHost" . }}:7805
      - --ca=/etc/ultrakv/issuer/ca.pem
      - --token-file=/etc/ultrakv/issuer/token
      - --address=$(POD_IP)
      - --out=/run/ultrakv/node/certs
    env:
      - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    terminationMessagePolicy: FallbackToLogsOnError
    resources: {{ toJson .Member.resources }}
    volumeMounts:
      - {name: issuer, mountPath: /etc/ultrakv/issuer, readOnly: true}
      - {name: node, mountPath: /run/ultrakv/node}
  {{- if $isBlocks }}
  # Other pods can put links into /dev/shm, so only a container that mounts nothing else goes there.
  - name: free
    {{- include "ultrakv.image" . | nindent 4 }}
    securityContext: {{- include "ultrakv.securityContext" . | nindent 6 }}
    command: [/bin/sh, -c, 'rm -rf "$@" || true', free]
    args:
      {{- range .Member.blocks.sharedFolders }}
      - {{ printf "/mnt/shared%s/%s/node" (trimPrefix "/dev/shm" (clean .)) (include "ultrakv.hostName" $) | quote }}
      {{- end }}
    resources: {{ toJson .Member.resources }}
    volumeMounts:
      - {name: shared, mountPath: /mnt/shared}
  {{- if .Member.blocks.mountsMemory }}
  - name: memory
    {{- include "ultrakv.image" . | nindent 4 }}
    # Kubernetes passes only a privileged container's mounts on to the machine.
    securityContext: {privileged: true, runAsNonRoot: false, runAsUser: 0, readOnlyRootFilesystem: true}
    command: [/bin/sh, -euc, {{ .Files.Get "files/memory.sh" | toJson }}]
    env:
      - {name: SUBFOLDER, value: {{ include "ultrakv.hostName" . | quote }}}
    resources: {{ toJson .Member.resources }}
    volumeMounts:
      - {name: mounts, mountPath: /mnt/memory, mountPropagation: Bidirectional}
  {{- end }}
  - name: folders
    {{- include "ultrakv.image" . | nindent 4 }}
    securityContext: {{- include "ultrakv.securityContext" . | nindent 6 }}
      runAsNonRoot: false
      runAsUser: 0
    command: [/bin/sh, -euc, {{ .Files.Get "files/folders.sh" | toJson }}]
    env:
      - {name: SUBFOLDER, value: {{ include "ultrakv.hostName" . | quote }}}
    resources: {{ toJson .Member.resources }}
    volumeMounts:
      - {name: host, mountPath: /run/ultrakv/host}
      - {name: data, mountPath: /var/lib/ultrakv}
      - {name: node, mountPath: /run/ultrakv/node, readOnly: true}
      {{- include "ultrakv.folderMounts" . | indent 6 }}
  {{- end }}
containers:
  - {{ mergeOverwrite (include "ultrakv.container" . | fromYaml) (.Member.extraContainerSpec | default dict) | toJson }}
volumes:
  - name: pod-settings
    downwardAPI: {items: [{path: settings.yaml, fieldRef: {fieldPath: "metadata.annotations['ultrakv/settings']"}}]}
  - {name: tokens, secret: {secretName: {{ quote .Values.secrets.tokens }}, defaultMode: 0440}}
  # The pod waits here until the issuer has published ca.pem.
  - name: issuer
    projected:
      sources:
        - configMap: {name: {{ include "ultrakv.name" . }}-ca, items: [{key: ca.pem, path: ca.pem}]}
        - serviceAccountToken: {path: token, expirationSeconds: 600}
  {{- with .Values.secrets.tls }}
  - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
  {{- end }}
  - {name: node, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  {{- if $isBlocks }}
  - {name: host, hostPath: {path: /run/ultrakv, type: DirectoryOrCreate}}
  - {name: data, hostPath: {path: "{{ .Member.blocks.dataFolder }}/{{ include "ultrakv.hostName" . }}", type: DirectoryOrCreate}}
  {{- range $index, $path := .Member.blocks.memoryFolders }}
  - {name: memory-{{ $index }}, hostPath: {path: "{{ $path }}/{{ include "ultrakv.hostName" $ }}", type: DirectoryOrCreate}}
  {{- end }}
  {{- if .Member.blocks.mountsMemory }}
  - {name: mounts, hostPath: {path: {{ first .Member.blocks.memoryFolders }}, type: DirectoryOrCreate}}
  {{- end }}
  - {name: shared, hostPath: {path: /dev/shm}}
  {{- range $index, $path := .Member.blocks.disks }}
  - {name: disk-{{ $index }}, hostPath: {path: {{ quote $path }}, type: Directory}}
  {{- end }}
  {{- else if .Values.gpu.shared }}
  # A voter has its socket at the same path, so that it can name that to an engine.
  - {name: sockets, emptyDir: {}}
  {{- end }}
  {{- range .Member.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "ultrakv.container" -}}
{{- $isBlocks := eq .Member.component "blocks" }}
{{- $ports := include "ultrakv.ports" . | fromYaml }}
{{- $security := include "ultrakv.securityContext" . | fromYaml -}}
name: ultrakv
{{ include "ultrakv.image" . }}
command:
  {{- with .Member.capabilities }}
  {{- /* Kubernetes gives capabilities only to root. These ambient ones outlast the change of user. */}}
  {{- $user := include "ultrakv.podSecurityContext" $ | fromYaml }}
  {{- $kept := printf "+%s" (join ",+" . | lower) }}
  {{- $added := dict "add" (concat . (list "SETUID")) }}
  {{- $security = mergeOverwrite $security (dict "runAsUser" 0 "runAsNonRoot" false "capabilities" $added) }}
  - setpriv
  - --reuid={{ required "capabilities needs podSecurityContext.runAsUser" $user.runAsUser | int64 }}
  - --inh-caps={{ $kept }}
  - --ambient-caps={{ $kept }}
  {{- end }}
  - /bin/sh
  - -euc
  - {{ .Files.Get "files/start.sh" | toJson }}
  - ultrakv
args:
  - --config=/etc/ultrakv/settings/settings.yaml
  - --certs=/run/ultrakv/node/certs
  - --data=/var/lib/ultrakv/data
  - --set=auth.token_file=/etc/ultrakv/tokens/tokens
  {{- if .Values.gpu.shared }}
  - --set=binary.socket=/run/ultrakv/host/sockets/{{ include "ultrakv.hostName" . }}
  {{- end }}
securityContext: {{ mergeOverwrite $security (.Member.securityContext | default dict) | toJson }}
env: {{- include "ultrakv.env" . | nindent 2 }}
{{- with .Member.envFrom }}
envFrom: {{ toJson . }}
{{- end }}
ports:
  {{- range $name, $port := $ports }}
  - {name: {{ $name }}, containerPort: {{ $port }}, protocol: {{ eq $name "cluster" | ternary "UDP" "TCP" }}}
  {{- end }}
  {{- if not $isBlocks }}
  {{- range include "ultrakv.servicePorts" . | fromYaml }}
  - {name: service-{{ . }}, containerPort: {{ . }}}
  {{- end }}
  {{- end }}
{{- $admin := "port: admin, scheme: HTTPS" }}
{{- if dig "admin" "tls_client_ca" "" .Member.settings }}
{{- fail "settings.admin.tls_client_ca would refuse the kubelet's probes, which have no certificate; use settings.admin.allow" }}
{{- end }}
# Allows 15 minutes to allocate the memory, and to download and load a model.
startupProbe: {httpGet: {path: /livez, {{ $admin }}}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 450}
livenessProbe: {httpGet: {path: /livez, {{ $admin }}}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
# A pod that has joined stays in the service without a quorum, because blocks still work.
readinessProbe: {httpGet: {path: "/readyz?degraded=joined", {{ $admin }}}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
terminationMessagePolicy: FallbackToLogsOnError
resources: {{ toJson .Member.resources }}
volumeMounts:
  - {name: pod-settings, mountPath: /etc/ultrakv/settings, readOnly: true}
  - {name: tokens, mountPath: /etc/ultrakv/tokens, readOnly: true}
  {{- if .Values.secrets.tls }}
  - {name: tls, mountPath: /etc/ultrakv/tls, readOnly: true}
  {{- end }}
  - {name: node, mountPath: /run/ultrakv/node}
  - {name: data, mountPath: /var/lib/ultrakv}
  {{- if $isBlocks }}
  - {name: host, mountPath: /run/ultrakv/host}
  {{- include "ultrakv.folderMounts" . | indent 2 }}
  {{- else if .Values.gpu.shared }}
  - {name: sockets, mountPath: /run/ultrakv/host/sockets}
  {{- end }}
  {{- range .Member.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* What files/start.sh reads, and the user's variables. */}}
{{- define "ultrakv.env" -}}
{{- $ports := include "ultrakv.ports" . | fromYaml }}
{{- $config := include "ultrakv.name" . | quote -}}
- {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: ROLE, value: {{ .Member.component }}}
- {name: DOMAIN, value: {{ include "ultrakv.domain" . | quote }}}
- {name: SEEDS, valueFrom: {configMapKeyRef: {name: {{ $config }}, key: seeds}}}
{{- range $name, $port := $ports }}
- {name: PORT_{{ upper $name }}, value: {{ quote $port }}}
{{- end }}
{{- if and .Values.zoneLabel (not (dig "cluster" "zone" "" .Member.settings)) }}
- {name: POD_ZONE, valueFrom: {fieldRef: {fieldPath: {{ printf "metadata.labels['%s']" .Values.zoneLabel | quote }}}}}
{{- end }}
{{- if eq .Member.component "blocks" }}
- {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: KEEP_MEMORY, value: {{ quote .Member.blocks.keepMemory }}}
- {name: MEMORY_BYTES, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: "1"}}}
- {name: SHARES_CERTIFICATE, value: {{ hasPrefix "/run/ultrakv/node/" .Member.settings.http.tls_cert | not | quote }}}
- {name: NVIDIA_VISIBLE_DEVICES, value: all}
- {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
{{- else }}
- {name: FORCE_NEW_CLUSTER, valueFrom: {configMapKeyRef: {name: {{ $config }}, key: forceNewCluster}}}
- {name: HAS_SERVICES, value: {{ include "ultrakv.servicePorts" . | fromYaml | empty | not | quote }}}
{{- end }}
# For `kubectl exec POD -- ultrakv ...`.
- {name: ULTRAKV_TOKEN_FILE, value: /etc/ultrakv/tokens/tokens}
{{- if hasPrefix "/run/ultrakv/node/" .Member.settings.admin.tls_cert }}
- {name: ULTRAKV_ADMIN_URL, value: "https://localhost:{{ $ports.admin }}"}
{{- else if eq .Member.component "full" }}
- {name: ULTRAKV_ADMIN_URL, value: "https://$(POD).$(DOMAIN):{{ $ports.admin }}"}
{{- end }}
{{- if hasPrefix "/run/ultrakv/node/" .Member.settings.http.tls_cert }}
- {name: ULTRAKV_URL, value: "https://localhost:{{ $ports.http }}"}
{{- end }}
{{- if .Values.secrets.tls }}
- {name: ULTRAKV_CA, value: /etc/ultrakv/tls/ca.crt}
{{- else if hasPrefix "/run/ultrakv/node/" .Member.settings.admin.tls_cert }}
- {name: ULTRAKV_CA, value: /run/ultrakv/node/certs/ca.pem}
{{- end }}
{{- range .Member.env }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "ultrakv.folderMounts" }}
{{- range $index, $_ := .Member.blocks.memoryFolders }}
- {name: memory-{{ $index }}, mountPath: /mnt/ultrakv/memory-{{ $index }}}
{{- end }}
{{- range $index, $_ := .Member.blocks.disks }}
- {name: disk-{{ $index }}, mountPath: /mnt/ultrakv/disk-{{ $index }}}
{{- end }}
{{- end }}

{{/* The pods of a released chart have no component. */}}
{{- define "ultrakv.fullMemberSelector" -}}
matchLabels: {{- include "ultrakv.labels" . | nindent 2 }}
matchExpressions: [{key: app.kubernetes.io/component, operator: NotIn, values: [blocks]}]
{{- end }}

{{- define "ultrakv.podSecurityContext" -}}
{{- with .Member.podSecurityContext }}
{{- toYaml . }}
{{- else -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}
{{- end }}

{{- define "ultrakv.securityContext" -}}
readOnlyRootFilesystem: true
allowPrivilegeEscalation: false
capabilities: {drop: [ALL]}
{{- end }}
