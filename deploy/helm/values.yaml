# See docs/kubernetes.md.

# Build docker/Dockerfile from this chart's commit, and push it to a registry that the cluster can reach. `image` can also be one string.
image:
  repository: ultrakv
  tag: local
  pullPolicy: ""
imagePullSecrets: []

# The full members, which vote and hold the entries.
replicas: 3

# Secrets that you create.
secrets:
  # Has the keys ca.pem and ca.key. Only the issuer's pod gets it.
  ca: ultrakv-ca
  # Has the key tokens, and metrics-token for the ServiceMonitor.
  tokens: ultrakv-tokens
  # Has the keys tls.crt, tls.key and ca.crt, as cert-manager writes them. The listeners then present this certificate, and not
  # those that the issuer gives them.
  tls: ""

# More names or addresses for the issued certificates, such as a load balancer's. Pods get them when they are next created.
hosts: []

# The nodes' settings file; see docs/reference/configuration.md. Ports and probes follow it.
settings:
  cache: {retention_is_hint: true}
  persistence: {enabled: true, drain: false}
  log: {format: ecs}
  # Longer than Kubernetes takes to remove a stopping pod from its services.
  limits: {shutdown_delay: 5s}

# The label of a pod that has its `cluster.zone`, unless `settings` or `env` has one. Kubernetes 1.35 and later copy this one from the machine.
zoneLabel: topology.kubernetes.io/zone

# Also serve the six business services, on ports 8000 to 8005. They write nothing until `settings.model` names a model.
businessServices: false

# The memory limit sets the cache's budget and buffers. Kubernetes requests as much as the limit. The default request of CPU is
# one core, or with `gpu.shared` and no limit of CPU the five that eight loading GPUs need.
resources:
  limits: {memory: 2Gi}

# Each full member's volume, for its metadata, its disk tier and downloaded models. Kubernetes cannot change these after the installation.
storage:
  size: 20Gi
  className: ""

gpu:
  # Run a block member on each machine that `nodeSelector` selects. It sees all the GPUs, reserves none, and serves the engines by shared
  # memory and CUDA IPC. The full members are then small; see `voters`.
  shared: false
  # NVIDIA GPUs to reserve for each node instead, which engines then cannot use. The node opens them at its start.
  count: 0
  runtimeClassName: ""

# The block members of `gpu.shared`. Each uses a subfolder NAMESPACE.RELEASE of these folders of its machine.
blocks:
  # For the metadata.
  dataFolder: /var/lib/ultrakv
  # One folder on each NVMe disk, such as /mnt/nvme0. Without any, these members have no disk tier.
  disks: []
  # Use the machine's IPC and PID namespaces, which CUDA IPC handles need. Engines that export their pages by file descriptor do not
  # need them. Without them, all other engines copy through host memory.
  hostNamespaces: true
  # Keep the blocks in memory while the pod is replaced. Turning this off frees that memory.
  keepMemory: true
  # For those blocks, a privileged init container mounts a tmpfs in /run/ultrakv-memory. To avoid that, list folders of your own: the
  # first is used that is on tmpfs and has as much space as the memory limit. Prefer huge=always. A folder in /dev/shm is not used.
  memoryFolders: []
  # How many an upgrade replaces at once. A machine that does not respond counts as one.
  maxUnavailable: 1
  # Give these members a priority class of 1 000 000, unless `priorityClassName` names one. Creating it needs rights beyond the namespace.
  createPriorityClass: true

# The full members of `gpu.shared`. They take none of `resources`, `nodeSelector`, `affinity`, `gpu`, `rdma`, `hostNetwork` and
# `settings.cache.bytes_max`. Any value of a pod below can be set here for them alone, and so can `settings`.
voters:
  # Default: two cores, and the most of 2Gi, 1/256 of the limit in `resources`, and four times `settings.cache.entry_bytes_max`.
  # A smaller memory limit in `resources`, or a request of less than one core, applies to them too.
  resources: {}
  nodeSelector: {}

# Read blocks between nodes by RDMA, which is not encrypted; see docs/rdma.md.
rdma:
  # What each node requests from an RDMA device plugin, such as {rdma/hca_shared_devices_a: 1}. Any turns RDMA on.
  resources: {}
  # For RoCE, the Multus networks that give each node an address on those devices.
  networks: ""

# These two need the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  # The cluster's name in the dashboard and the alerts; by default NAMESPACE.RELEASE.
  cluster: ""
prometheusRule:
  enabled: false
  labels: {}
# A ConfigMap with the label that Grafana's sidecar looks for. One release's dashboard serves all clusters.
grafanaDashboard:
  enabled: false
  labels: {}

service:
  type: ClusterIP
  annotations: {}
serviceAccount:
  create: false
  name: ""
  annotations: {}

# The values of a pod.
env: []
envFrom: []
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
hostNetwork: false
extraVolumes: []
extraVolumeMounts: []
# If set, this replaces the user 10001. For OpenShift: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}.
podSecurityContext: {}
# Merged over that of the node's container.
securityContext: {}
# Capabilities for the node's process: IPC_LOCK for RDMA, SYS_NICE for NUMA placement and the consensus threads' priority.
# The container then starts as root, and changes to the pod's user.
capabilities: []
# Merged over the pod's spec and the node's container, for all other fields.
extraPodSpec: {}
extraContainerSpec: {}
# A rolling update waits this long after each pod is ready.
minReadySeconds: 10
# Longer than limits.drain_timeout, limits.shutdown_timeout and 10 s together. Full members get 50 s more for their drain.
terminationGracePeriodSeconds: 45

# After a lost majority: the pod that makes a new cluster from its volume at its next start. See docs/kubernetes.md.
forceNewCluster: ""
