# vLLM and a node on one machine, which share its GPUs. See docs/deployment.md, "Beside engines on GPUs".
#
#   VLLM_IMAGE=... VLLM_TOKEN_FILE=... docker compose -f docker/compose.yaml -f docker/compose-vllm.yaml up -d --build
#
# VLLM_IMAGE is vLLM's image with UltraKV's Python package installed, and VLLM_TOKEN_FILE holds a token that can write.
# Take that from docker/tokens: one from `ultrakv token create` stops working when the cluster has no majority.
services:
  node-1:
    # CUDA IPC handles need one IPC namespace and one PID namespace. File descriptors do not.
    ipc: host
    pid: host
    environment:
      ULTRAKV_BINARY__SOCKET: /run/ultrakv/node.sock
    volumes:
      - socket:/run/ultrakv
    # Unlike Kubernetes, Docker gives a GPU to any number of containers.
    deploy: &gpus
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: all, capabilities: [gpu]}

  vllm:
    image: ${VLLM_IMAGE:?}
    depends_on:
      node-1:
        condition: service_healthy
    ipc: host
    pid: host
    command:
      - ${VLLM_MODEL:-Qwen/Qwen3-8B}
      # Time to finish the requests, and to save the prompts that only this engine has.
      - --shutdown-timeout=20
      - --kv-transfer-config
      - >-
        {"kv_connector": "UltraKVConnector", "kv_connector_module_path": "ultrakv.vllm", "kv_role": "kv_both",
        "kv_connector_extra_config": {"url": "http://node-1:7800", "token_file": "/run/secrets/token"}}
    stop_grace_period: 30s
    secrets:
      - token
    ports:
      - "127.0.0.1:${VLLM_HTTP_PORT:-8000}:8000"
    volumes:
      - socket:/run/ultrakv:ro
    deploy: *gpus

volumes:
  socket:

secrets:
  token:
    file: ${VLLM_TOKEN_FILE:?}
