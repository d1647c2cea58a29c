# See docs/deployment.md, "Kubernetes".

# Build docker/Dockerfile and push it to a registry that the cluster can reach. `image` can also be one string.
image:
  repository: ultrakv
  tag: local
imagePullSecrets: []

replicas: 3

# Secrets that you create. `ca` has the keys ca.pem and ca.key. `tokens` has the key tokens, and metrics-token for the
# ServiceMonitor.
secrets:
  ca: ultrakv-ca
  tokens: ultrakv-tokens

# The nodes' settings file; see docs/configuration.md.
settings:
  cache: {bytes_max: 1GiB, clear_keeps_work: true, retention_is_hint: true}
  persistence: {enabled: true, drain: false}
  log: {format: ecs}
  # Longer than Kubernetes takes to remove a stopping pod from its services.
  limits: {shutdown_delay: 5s}

# The label of a pod that has its `cluster.zone`, unless `settings` or `env` has one. Kubernetes 1.35 and later copy this one from the machine.
zoneLabel: topology.kubernetes.io/zone

# Also serve the six business services, on ports 8000 to 8005.
businessServices: false

# Further environment variables, as in a pod.
env: []

# Leave room for the model and for requests, beyond cache.bytes_max.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# Each node's volume, for its metadata, its disk tier and downloaded models. An upgrade does not resize it.
storage:
  size: 20Gi
  className: ""

gpu:
  # Run one node on each machine, which sees all its GPUs, reserves none, and serves its engines by shared memory and CUDA IPC.
  # Set `replicas` to the number of machines that `nodeSelector` selects.
  shared: false
  # NVIDIA GPUs to reserve for each node, which engines then cannot use.
  count: 0
  runtimeClassName: ""

# Read blocks between nodes by RDMA, which is not encrypted; see docs/rdma.md.
rdma:
  # What each node requests from an RDMA device plugin, such as {rdma/hca_shared_devices_a: 1}. Any turns RDMA on.
  resources: {}
  # For RoCE, the Multus networks that give each node an address on those devices.
  networks: ""

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}

# A rolling update waits this long after each pod is ready, for its slots to return.
minReadySeconds: 30
# Longer than limits.drain_timeout, limits.shutdown_timeout and 10 s together.
terminationGracePeriodSeconds: 45

nodeSelector: {}
tolerations: []
