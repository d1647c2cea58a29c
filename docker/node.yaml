# Service definitions that all compose files share. A cluster's file is a list of nodes that extend `member`, each
# with its name, its ports and its volume.
services:
  # The image, with minimal privileges.
  image:
    image: ${ULTRAKV_IMAGE:-ultrakv:local}
    build:
      context: ..
      dockerfile: docker/Dockerfile
      target: ${ULTRAKV_BUILD_TARGET:-node}
      # The Dockerfile's default, repeated because docker-compose 1.29 cannot leave a listed argument unset.
      args:
        BASE_IMAGE: ${BASE_IMAGE:-debian:bookworm-slim}
    # A node writes only to its volume and needs no capabilities.
    read_only: true
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  # A standalone node.
  node:
    extends:
      service: image
    environment:
      ULTRAKV_AUTH__TOKEN_FILE: /run/secrets/tokens
      # Nothing leaves this machine while the ports are published on loopback. Before you change that, set up TLS instead.
      ULTRAKV_AUTH__ALLOW_PLAIN: "true"
      ULTRAKV_CACHE__BYTES_MAX: ${ULTRAKV_BYTES_MAX:-1GiB}
    secrets:
      - tokens
    restart: unless-stopped
    # Longer than limits.drain_timeout (10 s) and limits.shutdown_timeout (20 s) together, so that a node is never killed
    # while it hands its slots over or finishes requests in progress.
    stop_grace_period: 45s

  # A cluster member. A service that extends it sets its name, certificates, advertised addresses, the nodes to join, and
  # whether it may found the cluster. The transports between nodes require certificates on any address. Peer names are
  # resolved for each connection, because a container's address changes when it restarts.
  member:
    extends:
      service: node
    environment:
      ULTRAKV_NODE__DATA: /var/lib/ultrakv/data
      ULTRAKV_CLUSTER__BIND: 0.0.0.0:7802
      ULTRAKV_CLUSTER__BULK_BIND: 0.0.0.0:7803
      # Passed through from compose's environment, if set: many nodes on few cores need longer timeouts.
      ULTRAKV_CLUSTER__HEARTBEAT_MS:
      ULTRAKV_CLUSTER__ELECTION_MS_MIN:
      ULTRAKV_CLUSTER__ELECTION_MS_MAX:
    # Lets the consensus threads raise their priority; `cap_add: SYS_NICE` has no effect for a user other than root. It is off
    # because an engine that may not raise limits, such as a rootless one, then refuses to start the container.
    # ulimits:
    #   nice: 30
    volumes:
      - certs:/certs:ro

  # A cluster member with a listener for each business service. A service that extends it chooses which ports to publish.
  business:
    extends:
      service: member
    environment:
      ULTRAKV_CACHE__BYTES_MAX: ${ULTRAKV_BYTES_MAX:-512MiB}
      ULTRAKV_CLUSTER__JOIN: integration-system:7802,content-redundancy:7802,bul:7802
      ULTRAKV_SERVICE_DOORS__OPEN: "true"
      ULTRAKV_SERVICE_DOORS__HOST: 0.0.0.0
      # The services write nothing without a model: set this in the shell.
      ULTRAKV_MODEL__FOLDER:
      # UltraKV at info, libraries at warn, and the cache outcome of each response.
      ULTRAKV_LOG__LEVEL: warn,openraft=off,ultrakv=info,ultrakv_gateway::process=debug

  # The same without a settings file, and with a disk tier.
  business-with-disk:
    extends:
      service: business
    environment:
      ULTRAKV_PERSISTENCE__ENABLED: "true"
      ULTRAKV_PERSISTENCE__BYTES_MAX: 1GiB
      ULTRAKV_CACHE__RETENTION_IS_HINT: "true"

  # Creates the CA and a certificate directory for each node in NODES; later runs renew them, and running nodes reload them.
  # The CA key stays in a separate volume that no node mounts. With several hosts, create the directories with
  # `ultrakv certs` and give each host its own.
  certs:
    extends:
      service: image
    network_mode: none
    restart: "no"
    healthcheck:
      disable: true
    volumes:
      - ca:/var/lib/ultrakv
      - certs:/certs
    entrypoint:
      - /bin/sh
      - -euc
      - |
        # Keys are written last, so a directory that has its key is complete.
        [ -e /var/lib/ultrakv/ca.key ] ||
          ultrakv certs init --out /var/lib/ultrakv --cluster "$${CLUSTER}" --force
        for node in $${NODES}; do
          if [ -e "/certs/$${node}/node.key" ]; then
            ultrakv certs renew --ca /var/lib/ultrakv --out "/certs/$${node}" ||
              echo "$${node} keeps its current certificate" >&2
          else
            ultrakv certs node --ca /var/lib/ultrakv --out "/certs/$${node}" --force
          fi
        done
