#!/bin/sh
# Checks the six business services of docker-compose.yml, and a replica through Nginx. Exits with status 1 if any is unhealthy.
set -eu
cd "$(dirname "$0")/.."
export COMPOSE_FILE="${COMPOSE_FILE:-docker-compose.yml}"
# shellcheck source=docker/lib.sh
. docker/lib.sh

status=0
for target in integration-system:8000 content-redundancy:8001 bul:8002 gamma-app:8003 business-agents:8004 export-ia:8005 nginx:7800; do
    printf '%s ' "${target%:*}"
    if address=$(compose port "${target%:*}" "${target#*:}") && [ -n "$address" ]; then
        docker/health "$address" || status=1
    else
        echo "is not running"
        status=1
    fi
done
exit $status
