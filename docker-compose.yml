# The production setup: the six business services and replicas of `node` behind Nginx, as one cluster. See docs/services.md, "The production setup".
#
#   cp config/templates/production.env.template .env
#   cp config/templates/kv_cache_production.yaml config/kv_cache.yaml
#   ./scripts/setup_complete.sh
#   ./scripts/health_check.sh
#
# Ports are published on loopback only.
x-restricted: &restricted
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  logging:
    driver: json-file
    options: {max-size: 20m, max-file: "3", tag: "{{.Name}}"}

x-environment: &environment
  ULTRAKV_CONFIG: /etc/ultrakv/kv_cache.yaml
  # For `docker compose exec bul ultrakv ...`.
  ULTRAKV_TOKEN_FILE: /run/secrets/tokens
  # Nothing leaves this machine while the ports are published on loopback. Before you change that, set up TLS instead.
  ULTRAKV_AUTH__ALLOW_PLAIN: "true"
  ULTRAKV_CLUSTER__JOIN: integration-system:7802,content-redundancy:7802,bul:7802
  ULTRAKV_SERVICE_DOORS__OPEN: "true"
  ULTRAKV_SERVICE_DOORS__HOST: 0.0.0.0
  # The nodes share one machine, so a busy node gets longer than usual before it is declared down.
  ULTRAKV_CLUSTER__HEARTBEAT_MS: ${ULTRAKV_CLUSTER__HEARTBEAT_MS:-250}
  ULTRAKV_CLUSTER__ELECTION_MS_MIN: ${ULTRAKV_CLUSTER__ELECTION_MS_MIN:-800}
  ULTRAKV_CLUSTER__ELECTION_MS_MAX: ${ULTRAKV_CLUSTER__ELECTION_MS_MAX:-2000}
  # These variables of .env do not apply inside a container; an empty value unsets them.
  HOST: ""
  PORT: ""
  KV_CACHE_PERSISTENCE_PATH: ""
  PROMETHEUS_PORT: ""
  GRAFANA_PORT: ""

x-member: &member
  <<: *restricted
  image: ${ULTRAKV_IMAGE:-ultrakv:local}
  entrypoint: [/bin/sh, /etc/ultrakv/member]
  env_file: .env
  environment: *environment
  secrets: [tokens]
  volumes:
    - {type: bind, source: ./config/kv_cache.yaml, target: /etc/ultrakv/kv_cache.yaml, read_only: true}
    - ./docker/member:/etc/ultrakv/member:ro
    - certs:/certs:ro
    # Each node has its own folder in this volume.
    - data:/var/lib/ultrakv
  depends_on:
    certs: {condition: service_completed_successfully}
  stop_grace_period: 45s

services:
  # Builds the image, and issues or renews the certificates. Only this service sees the CA's key.
  certs:
    extends: {file: docker/node.yaml, service: certs}
    environment:
      CLUSTER: production
      NODES: >-
        integration-system content-redundancy bul gamma-app business-agents export-ia
        node-1 node-2 node-3 node-4 node-5 node-6 node-7 node-8 node-9 node-10 node-11 node-12 node-13 node-14 node-15 node-16

  integration-system:
    <<: *member
    command: [integration-system, --found]
    ports: ["127.0.0.1:${ULTRAKV_PORT_8000:-8000}:8000", "127.0.0.1:${ULTRAKV_ADMIN_PORT:-7801}:7801"]

  content-redundancy:
    <<: *member
    command: [content-redundancy]
    ports: ["127.0.0.1:${ULTRAKV_PORT_8001:-8001}:8001"]

  bul:
    <<: *member
    command: [bul]
    ports: ["127.0.0.1:${ULTRAKV_PORT_8002:-8002}:8002"]

  gamma-app:
    <<: *member
    command: [gamma-app]
    ports: ["127.0.0.1:${ULTRAKV_PORT_8003:-8003}:8003"]

  business-agents:
    <<: *member
    command: [business-agents]
    ports: ["127.0.0.1:${ULTRAKV_PORT_8004:-8004}:8004"]

  export-ia:
    <<: *member
    command: [export-ia]
    ports: ["127.0.0.1:${ULTRAKV_PORT_8005:-8005}:8005"]

  # docker compose up --detach --scale node=5
  node:
    <<: *member
    command:
      - node
      # Lets requests arrive that Nginx has already assigned to this replica.
      - --set=limits.shutdown_delay=2s
      # A replica publishes no port, so its clients come through Nginx.
      - --set=http.trusted_proxies=10.0.0.0/8,172.16.0.0/12,192.168.0.0/16
    deploy: {replicas: 3}

  nginx:
    <<: *restricted
    image: ${NGINX_IMAGE:-nginx:1.28.0}
    entrypoint: [nginx, -g, daemon off;]
    user: "101:101"
    stop_signal: SIGQUIT
    volumes: ["./deploy/nginx.conf:/etc/nginx/nginx.conf:ro"]
    ports: ["127.0.0.1:${ULTRAKV_HTTP_PORT:-7800}:7800"]

  prometheus:
    <<: *restricted
    profiles: [prometheus, grafana]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v2.55.1}
    entrypoint: [prometheus, --config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    secrets: [metrics-token]
    volumes: ["./deploy/prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]

  grafana:
    profiles: [grafana]
    image: grafana/grafana:11.3.0
    restart: unless-stopped
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/ultrakv.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    secrets: [grafana-password]
    volumes:
      - ./deploy/grafana/datasource.yml:/etc/grafana/provisioning/datasources/ultrakv.yml:ro
      - ./deploy/grafana/provider.yml:/etc/grafana/provisioning/dashboards/ultrakv.yml:ro
      - ./deploy/grafana/dashboard.json:/etc/grafana/dashboards/ultrakv.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]

  elasticsearch:
    profiles: [elk]
    image: docker.elastic.co/elasticsearch/elasticsearch:8.15.3
    restart: unless-stopped
    environment:
      discovery.type: single-node
      xpack.security.enabled: "false"
      ES_JAVA_OPTS: -Xms1g -Xmx1g
    volumes: ["elasticsearch:/usr/share/elasticsearch/data"]

  kibana:
    profiles: [elk]
    image: docker.elastic.co/kibana/kibana:8.15.3
    restart: unless-stopped
    environment:
      ELASTICSEARCH_HOSTS: http://elasticsearch:9200
      TELEMETRY_OPTIN: "false"
    ports: ["127.0.0.1:5601:5601"]

  filebeat:
    profiles: [elk]
    image: docker.elastic.co/beats/filebeat:8.15.3
    restart: unless-stopped
    # Only root can read Docker's log files. The configuration file belongs to the user of the checkout.
    user: root
    command: [filebeat, -e, --strict.perms=false]
    volumes:
      - ./deploy/filebeat.yml:/usr/share/filebeat/filebeat.yml:ro
      - /var/lib/docker/containers:/var/lib/docker/containers:ro
      - filebeat:/usr/share/filebeat/data

volumes:
  ca:
  certs:
  data:
  prometheus:
  grafana:
  elasticsearch:
  filebeat:

# scripts/setup_complete.sh creates these files.
secrets:
  tokens: {file: ./docker/secrets/tokens}
  metrics-token: {file: ./docker/secrets/metrics-token}
  grafana-password: {file: ./docker/secrets/grafana-password}
