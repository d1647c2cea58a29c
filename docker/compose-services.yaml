# The six business services, each in a container named after it, so that `docker compose logs bul` shows BUL's log. They are six
# nodes of one cluster and share its cache. Ports are published on loopback only. See docs/services.md, "The production setup".
#
#   docker/setup      creates tokens if there are none, starts everything and waits until it is healthy
#   docker/health     checks the health of all six services
#
# ULTRAKV_TOKENS names the token file on the host; the user 10001 must be able to read it. integration-system founds the cluster
# once bul reports that it belongs to no cluster, so the first start needs both. If its volume is lost, it joins bul's cluster.
x-service: &service
  extends: {file: node.yaml, service: business-with-disk}
  depends_on:
    certs: {condition: service_completed_successfully}

services:
  certs:
    extends: {file: node.yaml, service: certs}
    environment:
      CLUSTER: ${ULTRAKV_CLUSTER:-services}
      NODES: integration-system content-redundancy bul gamma-app business-agents export-ia

  integration-system:
    <<: *service
    environment:
      ULTRAKV_NODE__NAME: integration-system
      ULTRAKV_CLUSTER__CERTS: /certs/integration-system
      ULTRAKV_CLUSTER__ADVERTISE: integration-system:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: integration-system:7803
      ULTRAKV_CLUSTER__FOUND: "true"
      ULTRAKV_CLUSTER__JOIN: bul:7802
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT:-7800}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT:-7801}:7801"
      - "127.0.0.1:${ULTRAKV_PORT_8000:-8000}:8000"
    volumes: ["integration-system:/var/lib/ultrakv"]

  content-redundancy:
    <<: *service
    environment:
      ULTRAKV_NODE__NAME: content-redundancy
      ULTRAKV_CLUSTER__CERTS: /certs/content-redundancy
      ULTRAKV_CLUSTER__ADVERTISE: content-redundancy:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: content-redundancy:7803
    ports: ["127.0.0.1:${ULTRAKV_PORT_8001:-8001}:8001"]
    volumes: ["content-redundancy:/var/lib/ultrakv"]

  bul:
    <<: *service
    environment:
      ULTRAKV_NODE__NAME: bul
      ULTRAKV_CLUSTER__CERTS: /certs/bul
      ULTRAKV_CLUSTER__ADVERTISE: bul:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: bul:7803
    ports: ["127.0.0.1:${ULTRAKV_PORT_8002:-8002}:8002"]
    volumes: ["bul:/var/lib/ultrakv"]

  gamma-app:
    <<: *service
    environment:
      ULTRAKV_NODE__NAME: gamma-app
      ULTRAKV_CLUSTER__CERTS: /certs/gamma-app
      ULTRAKV_CLUSTER__ADVERTISE: gamma-app:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: gamma-app:7803
    ports: ["127.0.0.1:${ULTRAKV_PORT_8003:-8003}:8003"]
    volumes: ["gamma-app:/var/lib/ultrakv"]

  business-agents:
    <<: *service
    environment:
      ULTRAKV_NODE__NAME: business-agents
      ULTRAKV_CLUSTER__CERTS: /certs/business-agents
      ULTRAKV_CLUSTER__ADVERTISE: business-agents:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: business-agents:7803
    ports: ["127.0.0.1:${ULTRAKV_PORT_8004:-8004}:8004"]
    volumes: ["business-agents:/var/lib/ultrakv"]

  export-ia:
    <<: *service
    environment:
      ULTRAKV_NODE__NAME: export-ia
      ULTRAKV_CLUSTER__CERTS: /certs/export-ia
      ULTRAKV_CLUSTER__ADVERTISE: export-ia:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: export-ia:7803
    ports: ["127.0.0.1:${ULTRAKV_PORT_8005:-8005}:8005"]
    volumes: ["export-ia:/var/lib/ultrakv"]

volumes:
  ca:
  certs:
  integration-system:
  content-redundancy:
  bul:
  gamma-app:
  business-agents:
  export-ia:

secrets:
  tokens:
    file: ${ULTRAKV_TOKENS:-./tokens}
