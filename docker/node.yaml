# What the services of every compose file have in common. A cluster's file is a list of nodes that extend `member`, each
# with its name, its ports and its volume.
services:
  # The image, and no more rights than it needs.
  image:
    image: ${ULTRAKV_IMAGE:-ultrakv:local}
    build:
      context: ..
      dockerfile: docker/Dockerfile
      target: ${ULTRAKV_BUILD_TARGET:-node}
    # A node writes to its volume and to nothing else, and needs no right that a user does not have.
    read_only: true
    cap_drop:
      - ALL
    security_opt:
      - no-new-privileges:true

  # A node on its own.
  node:
    extends:
      service: image
    environment:
      ULTRAKV_AUTH__TOKEN_FILE: /run/secrets/tokens
      ULTRAKV_CACHE__BYTES_MAX: ${ULTRAKV_BYTES_MAX:-1GiB}
    secrets:
      - tokens
    restart: unless-stopped
    # Longer than limits.drain_timeout (10 s) and limits.shutdown_timeout (20 s) together, so that a node is never killed
    # while it hands its slots over or finishes what it has begun.
    stop_grace_period: 45s

  # A node of a cluster. Whoever extends it sets its name, its certificates, what it advertises, whom it joins, and whether
  # it may found. The lanes ask for certificates wherever they listen; the names of others are looked up at every dial,
  # because a container has another address after each start.
  member:
    extends:
      service: node
    environment:
      ULTRAKV_NODE__DATA: /var/lib/ultrakv/data
      ULTRAKV_CLUSTER__BIND: 0.0.0.0:7802
      ULTRAKV_CLUSTER__BULK_BIND: 0.0.0.0:7803
      # Taken from where compose runs, if they are set there: many nodes on few cores want more patient clocks.
      ULTRAKV_CLUSTER__HEARTBEAT_MS:
      ULTRAKV_CLUSTER__ELECTION_MS_MIN:
      ULTRAKV_CLUSTER__ELECTION_MS_MAX:
    volumes:
      - certs:/certs:ro

  # A node of a cluster with a door for each business service; whoever extends it chooses which of them the host reaches there.
  business:
    extends:
      service: member
    environment:
      ULTRAKV_CACHE__BYTES_MAX: ${ULTRAKV_BYTES_MAX:-512MiB}
      ULTRAKV_SERVICE_DOORS__OPEN: "true"
      ULTRAKV_SERVICE_DOORS__HOST: 0.0.0.0
      # Ours as always, libraries when something is amiss, and for each answer what the cache had of it.
      ULTRAKV_LOG__LEVEL: warn,openraft=off,ultrakv=info,ultrakv_gateway::process=debug

  # Makes the authority and a folder of certificates for each node of NODES, once; later runs make only what is missing.
  # The authority's key stays in a volume of its own, which no node sees. On more hosts than one, make the folders with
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
        # Keys are written last: one that is there says that its folder is complete.
        [ -e /var/lib/ultrakv/ca.key ] ||
          ultrakv certs init --out /var/lib/ultrakv --cluster "$${CLUSTER}" --force
        for node in $${NODES}; do
          [ -e "/certs/$${node}/node.key" ] ||
            ultrakv certs node --ca /var/lib/ultrakv --out "/certs/$${node}" --force
        done
