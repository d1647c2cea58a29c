# vLLM beside the Helm release `ultrakv` with gpu.shared=true; see docs/kubernetes.md.
# The secret vllm-ultrakv holds a token from the nodes' token file: one from `ultrakv token create` needs a majority of the nodes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 3
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      runtimeClassName: nvidia
      # For CUDA IPC handles. With blocks.hostNamespaces=false, remove both, and mount an emptyDir of medium Memory at /dev/shm.
      hostIPC: true
      hostPID: true
      # Otherwise the service `vllm` sets VLLM_PORT, which vLLM misreads.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      containers:
        - name: vllm
          # vLLM's image, with UltraKV's Python package installed.
          image: REGISTRY/vllm-ultrakv:TAG
          args:
            - Qwen/Qwen3-8B
            - --enable-prompt-tokens-details
            # Time to finish the requests, and to save the prompts that only this engine has.
            - --shutdown-timeout=20
            # Any node names the socket, and the node behind it is this machine's.
            - --kv-transfer-config
            - >-
              {"kv_connector": "UltraKVConnector", "kv_connector_module_path": "ultrakv.vllm", "kv_role": "kv_both",
              "kv_connector_extra_config": {"url": "https://ultrakv-voters:7800", "ca": "/etc/ultrakv/ca.pem",
              "token_file": "/etc/ultrakv/token"}}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe: {httpGet: {path: /health, port: http}}
          resources:
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            - {name: ultrakv, mountPath: /run/ultrakv/host, readOnly: true}
            - {name: credentials, mountPath: /etc/ultrakv, readOnly: true}
      volumes:
        - name: credentials
          projected:
            sources: [secret: {name: vllm-ultrakv}, configMap: {name: ultrakv-ca}]
        - {name: ultrakv, hostPath: {path: /run/ultrakv, type: DirectoryOrCreate}}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm
spec:
  # A gateway routes to each address; see docs/routing.md.
  clusterIP: None
  selector: {app: vllm}
  ports:
    - {name: http, port: 8000}
