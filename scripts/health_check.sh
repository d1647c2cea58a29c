#!/bin/sh
# Checks the six business services: those of docker-compose.yml with a replica through Nginx, or else those on this machine's ports.
# Exits with status 1 if any is unhealthy.
set -eu
cd "$(dirname "$0")/.."
export COMPOSE_FILE="${COMPOSE_FILE:-docker-compose.yml}"
# shellcheck source=docker/lib.sh
. docker/lib.sh
command -v curl >/dev/null || { echo "curl is missing" >&2 && exit 2; }

containers=
[ -n "$(docker_problem)" ] || containers=$(compose ps --quiet 2>/dev/null) || true
status=0
for target in integration-system:8000 content-redundancy:8001 bul:8002 gamma-app:8003 business-agents:8004 export-ia:8005 ${containers:+nginx:7800}; do
    printf '%s ' "${target%:*}"
    address=127.0.0.1:${target#*:}
    [ -z "$containers" ] || address=$(compose port "${target%:*}" "${target#*:}") || address=
    if [ -n "$address" ]; then
        docker/health "$address" || status=1
    else
        echo "is not running"
        status=1
    fi
done
exit $status
