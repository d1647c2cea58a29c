#!/bin/sh
# Builds the image, starts docker-compose.yml and waits until it is healthy. Creates the credentials on the first run.
# Arguments go to `docker compose up`, such as `--scale node=5`.
# Without Docker, starts one node in the background instead. Arguments then go to `ultrakv start`, such as `--model NAME`.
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

problem=$(docker_problem)
if [ -n "$problem" ]; then
    command -v ultrakv >/dev/null || { echo "$problem, and ultrakv is not installed; run: pip install ." >&2 && exit 2; }
    run=$(mktemp -d)
    nohup ultrakv start --services --config config/kv_cache.yaml --env-file .env --announce "$run/ready" "$@" >"$run/log" 2>&1 &
    # It may have a model to download.
    echo "$problem, so one node starts on this machine; its log is $run/log"
    until [ -e "$run/ready" ]; do
        kill -0 $! 2>/dev/null || { tail -n 5 "$run/log" >&2 && exit 1; }
        sleep 1
    done
    echo "the services are healthy; stop them with: kill $!"
    exit
fi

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
