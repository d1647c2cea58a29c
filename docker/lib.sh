# shellcheck shell=sh
# Shared by docker/setup and scripts/. COMPOSE_FILE selects the project.

if docker compose version >/dev/null 2>&1; then
    compose() { docker compose "$@"; }
else
    compose() { docker-compose "$@"; }
fi

# Prints what keeps Compose from running here, if anything.
docker_problem() {
    if ! docker info >/dev/null 2>&1; then
        echo "no Docker engine is running"
    elif ! compose version >/dev/null 2>&1; then
        echo "Docker has no Compose"
    fi
}

token() { od -An -N24 -tx1 /dev/urandom | tr -d ' \n'; }

# Waits up to five minutes until every container is healthy, or runs if it has no health check.
wait_healthy() {
    format='{{.State.Status}} {{.State.ExitCode}} {{if .State.Health}}{{.State.Health.Status}}{{else}}healthy{{end}}'
    seconds=0
    for container in $(compose ps --quiet); do
        while :; do
            state=$(docker inspect --format "$format" "$container")
            case $state in
            # The certificate container exits when it is done.
            "running 0 healthy" | "exited 0 "*) break ;;
            running*) [ $seconds -lt 300 ] && seconds=$((seconds + 1)) && sleep 1 && continue ;;
            esac
            docker logs --tail 20 "$container" >&2
            echo "$(docker inspect --format '{{.Name}}' "$container") is not healthy; the end of its log is above" >&2
            return 1
        done
    done
    echo "the services are healthy"
}
