{{- $name := include "ultrakv.name" . }}
{{- $resources := deepCopy .Values.resources }}
{{- $hasZones := and .Values.zoneLabel (not (dig "cluster" "zone" "" .Values.settings)) }}
{{- if and .Values.gpu.shared .Values.gpu.count }}
{{- fail "gpu.shared reserves no GPUs, so gpu.count must be 0" }}
{{- end }}
{{- if .Values.gpu.count }}
{{- $resources = merge $resources (dict "limits" (dict "nvidia.com/gpu" .Values.gpu.count)) }}
{{- end }}
{{- with (.Values.rdma | default dict).resources }}
{{- $resources = merge $resources (dict "limits" .) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "ultrakv.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # The first pod founds the cluster only after it has heard from the others.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{- include "ultrakv.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ultrakv.labels" . | nindent 8 }}
      annotations:
        checksum/settings: {{ toYaml .Values.settings | sha256sum | quote }}
        {{- with (.Values.rdma | default dict).networks }}
        k8s.v1.cni.cncf.io/networks: {{ . | quote }}
        {{- end }}
    spec:
      # On SIGTERM a node hands its slots over and finishes its requests, so it needs no preStop hook.
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- with .Values.gpu.runtimeClassName }}
      runtimeClassName: {{ . }}
      {{- end }}
      {{- if .Values.gpu.shared }}
      # CUDA IPC needs the engines' IPC and PID namespaces. A machine has one socket, and so one node.
      hostIPC: true
      hostPID: true
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "ultrakv.labels" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "ultrakv.labels" . | nindent 14 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Only this container sees the CA's key. The id follows from the pod's name, so a new pod is the same member.
        - name: certificate
          image: {{ include "ultrakv.image" . | quote }}
          {{- include "ultrakv.securityContext" . | nindent 10 }}
          command:
            - /bin/sh
            - -euc
            - |
              install -m 600 /etc/ultrakv/ca/ca.pem /etc/ultrakv/ca/ca.key /run/ultrakv/ca
              id=`printf %s "$POD" | sha256sum | cut -c-32`
              ultrakv certs node --ca /run/ultrakv/ca --out /run/ultrakv/node/certs --id "$id" --force
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: ca, mountPath: /etc/ultrakv/ca, readOnly: true}
            - {name: ca-copy, mountPath: /run/ultrakv/ca}
            - {name: node, mountPath: /run/ultrakv/node}
        {{- if .Values.gpu.shared }}
        # The kubelet creates a host folder for root alone, so this opens a folder in it to the node's group.
        - name: socket
          image: {{ include "ultrakv.image" . | quote }}
          {{- include "ultrakv.securityContext" . | nindent 10 }}
            runAsNonRoot: false
            runAsUser: 0
          command: [mkdir, -p, -m, "775", /run/ultrakv/host/sockets]
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: host, mountPath: /run/ultrakv/host}
        {{- end }}
      containers:
        - name: ultrakv
          image: {{ include "ultrakv.image" . | quote }}
          {{- include "ultrakv.securityContext" . | nindent 10 }}
          command:
            - /bin/sh
            - -euc
            - |
              # The kubelet opens files in volumes to fsGroup, and a node wants its key private.
              chmod 600 /run/ultrakv/node/certs/node.key
              case $POD in *-0) set -- "$@" --found ;; esac
              case $POD_IP in *:*) any=:: host=[::] ;; *) any=0.0.0.0 host=0.0.0.0 ;; esac
              {{- if $hasZones }}
              zone=`printf %s "$POD_ZONE" | tr A-Z a-z`
              [ -z "$zone" ] || export ULTRAKV_CLUSTER__ZONE="${ULTRAKV_CLUSTER__ZONE:-$zone}"
              {{- end }}
              {{- if .Values.businessServices }}
              set -- "$@" --services "--set=service_doors.host=$any"
              {{- end }}
              exec ultrakv start "$@" "--http=$host:7800" "--admin=$host:7801"
            - ultrakv
          args:
            - --config=/etc/ultrakv/settings/settings.yaml
            - --certs=/run/ultrakv/node/certs
            - --data=/var/lib/ultrakv/data
            - --address=$(POD).{{ include "ultrakv.domain" . }}:7802
            - --set=node.name=$(POD)
            - --set=auth.token_file=/etc/ultrakv/tokens/tokens
            {{- with include "ultrakv.seeds" . }}
            - --join={{ . }}
            {{- end }}
            {{- if .Values.gpu.count }}
            - --set=cache.use_cuda=true
            {{- end }}
            {{- if (.Values.rdma | default dict).resources }}
            - --set=cluster.rdma=true
            {{- end }}
            {{- if .Values.gpu.shared }}
            - --set=binary.socket=/run/ultrakv/host/sockets/{{ .Release.Namespace }}.{{ $name }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- if $hasZones }}
            - {name: POD_ZONE, valueFrom: {fieldRef: {fieldPath: {{ printf "metadata.labels['%s']" .Values.zoneLabel | quote }}}}}
            {{- end }}
            # For `kubectl exec POD -- ultrakv ...`.
            - {name: ULTRAKV_TOKEN_FILE, value: /etc/ultrakv/tokens/tokens}
            {{- if .Values.gpu.shared }}
            - {name: NVIDIA_VISIBLE_DEVICES, value: all}
            - {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
            {{- end }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: http, containerPort: 7800}
            - {name: admin, containerPort: 7801}
            - {name: cluster, containerPort: 7802, protocol: UDP}
            - {name: bulk, containerPort: 7803}
          # Allows 15 minutes to download and load a model.
          startupProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 180}
          livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          # Without a quorum blocks still work, so the pods stay in the service.
          readinessProbe: {httpGet: {path: "/readyz?degraded=ok", port: admin}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
          resources: {{ toJson $resources }}
          volumeMounts:
            - {name: settings, mountPath: /etc/ultrakv/settings, readOnly: true}
            - {name: tokens, mountPath: /etc/ultrakv/tokens, readOnly: true}
            - {name: node, mountPath: /run/ultrakv/node}
            - {name: data, mountPath: /var/lib/ultrakv}
            {{- if .Values.gpu.shared }}
            - {name: host, mountPath: /run/ultrakv/host}
            {{- end }}
      volumes:
        {{- if .Values.gpu.shared }}
        - {name: host, hostPath: {path: /run/ultrakv, type: DirectoryOrCreate}}
        {{- end }}
        - {name: settings, configMap: {name: {{ $name }}}}
        - {name: tokens, secret: {secretName: {{ .Values.secrets.tokens }}, defaultMode: 0440}}
        - {name: ca, secret: {secretName: {{ .Values.secrets.ca }}, defaultMode: 0440}}
        - {name: ca-copy, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
        - {name: node, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ include "ultrakv.storageSize" . }}}
