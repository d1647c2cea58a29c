# One node, with ports published on loopback only. See docs/operations.md, "Docker".
#
#   docker compose -f docker/compose.yaml up -d --build        (or docker-compose)
#
# ULTRAKV_TOKENS names the token file on the host; the user 10001 must be able to read it.
services:
  node-1:
    extends:
      file: node.yaml
      service: node
    environment:
      ULTRAKV_NODE__NAME: node-1
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT:-7800}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT:-7801}:7801"
    volumes:
      - node-1:/var/lib/ultrakv

volumes:
  node-1:

secrets:
  tokens:
    file: ${ULTRAKV_TOKENS:-./tokens}
