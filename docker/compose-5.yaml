# A cluster of 5 nodes, with ports published on loopback only. See docs/operations.md, "A cluster under Docker".
#
#   docker compose -f docker/compose-5.yaml up -d --build        (or docker-compose)
#
# ULTRAKV_TOKENS names the token file on the host; the user 10001 must be able to read it. node-1 founds the cluster once more than
# half of the others report that they belong to no cluster. If its volume is lost, it rejoins them.
services:
  certs:
    extends:
      file: node.yaml
      service: certs
    environment:
      CLUSTER: ${ULTRAKV_CLUSTER:-compose}
      NODES: node-1 node-2 node-3 node-4 node-5

  node-1:
    extends:
      file: node.yaml
      service: member
    depends_on: &after-certs
      certs:
        condition: service_completed_successfully
    environment:
      ULTRAKV_NODE__NAME: node-1
      ULTRAKV_CLUSTER__CERTS: /certs/node-1
      ULTRAKV_CLUSTER__ADVERTISE: node-1:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: node-1:7803
      ULTRAKV_CLUSTER__FOUND: "true"
      ULTRAKV_CLUSTER__JOIN: node-2:7802,node-3:7802,node-4:7802,node-5:7802
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT_1:-7800}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT_1:-7801}:7801"
    volumes:
      - node-1:/var/lib/ultrakv

  node-2:
    extends:
      file: node.yaml
      service: member
    depends_on: *after-certs
    environment:
      ULTRAKV_NODE__NAME: node-2
      ULTRAKV_CLUSTER__CERTS: /certs/node-2
      ULTRAKV_CLUSTER__ADVERTISE: node-2:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: node-2:7803
      ULTRAKV_CLUSTER__JOIN: node-1:7802,node-3:7802
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT_2:-7810}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT_2:-7811}:7801"
    volumes:
      - node-2:/var/lib/ultrakv

  node-3:
    extends:
      file: node.yaml
      service: member
    depends_on: *after-certs
    environment:
      ULTRAKV_NODE__NAME: node-3
      ULTRAKV_CLUSTER__CERTS: /certs/node-3
      ULTRAKV_CLUSTER__ADVERTISE: node-3:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: node-3:7803
      ULTRAKV_CLUSTER__JOIN: node-1:7802,node-2:7802
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT_3:-7820}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT_3:-7821}:7801"
    volumes:
      - node-3:/var/lib/ultrakv

  node-4:
    extends:
      file: node.yaml
      service: member
    depends_on: *after-certs
    environment:
      ULTRAKV_NODE__NAME: node-4
      ULTRAKV_CLUSTER__CERTS: /certs/node-4
      ULTRAKV_CLUSTER__ADVERTISE: node-4:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: node-4:7803
      ULTRAKV_CLUSTER__JOIN: node-1:7802,node-2:7802,node-3:7802
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT_4:-7830}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT_4:-7831}:7801"
    volumes:
      - node-4:/var/lib/ultrakv

  node-5:
    extends:
      file: node.yaml
      service: member
    depends_on: *after-certs
    environment:
      ULTRAKV_NODE__NAME: node-5
      ULTRAKV_CLUSTER__CERTS: /certs/node-5
      ULTRAKV_CLUSTER__ADVERTISE: node-5:7802
      ULTRAKV_CLUSTER__BULK_ADVERTISE: node-5:7803
      ULTRAKV_CLUSTER__JOIN: node-1:7802,node-2:7802,node-3:7802
    ports:
      - "127.0.0.1:${ULTRAKV_HTTP_PORT_5:-7840}:7800"
      - "127.0.0.1:${ULTRAKV_ADMIN_PORT_5:-7841}:7801"
    volumes:
      - node-5:/var/lib/ultrakv

volumes:
  ca:
  certs:
  node-1:
  node-2:
  node-3:
  node-4:
  node-5:

secrets:
  tokens:
    file: ${ULTRAKV_TOKENS:-./tokens}
