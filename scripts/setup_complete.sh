#!/bin/sh
# Builds the image, starts docker-compose.yml and waits until it is healthy. Creates the credentials on the first run.
# Arguments go to `docker compose up`, such as `--scale node=5`.
set -eu
cd "$(dirname "$0")/.."
export COMPOSE_FILE="${COMPOSE_FILE:-docker-compose.yml}"
# shellcheck source=docker/lib.sh
. docker/lib.sh

need() { # need FILE TEMPLATE
    [ -f "$1" ] || { echo "$1 is missing; run: cp config/templates/$2 $1" >&2 && exit 2; }
}
need .env production.env.template
need config/kv_cache.yaml kv_cache_production.yaml

secrets=docker/secrets
if [ ! -e $secrets/tokens ]; then
    # The folder keeps other users of the host out. The files are readable, because containers mount them as other users.
    install -d -m 700 $secrets
    umask 022
    token >$secrets/metrics-token
    token >$secrets/grafana-password
    printf '*:write %s\nadmin %s\nadmin:read %s\n' "$(token)" "$(token)" "$(cat $secrets/metrics-token)" >$secrets/tokens
    echo "created the credentials in $secrets"
fi

compose build certs
compose up --detach "$@"
wait_healthy
