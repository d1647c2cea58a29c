# shellcheck shell=sh
# Starts the node, with the flags that only a running pod can know.

is_enough() { # is_enough size|avail FOLDER
    bytes=$(df --type=tmpfs --block-size=1 --output="$1" "$2" 2>/dev/null | sed 1d)
    [ "${bytes:-0}" -ge "$MEMORY_BYTES" ]
}

# Prints the memory folder that is in use, unless the limit has outgrown it, or else the first that has enough space.
memory_folder() {
    for folder in /mnt/ultrakv/memory-*; do
        if [ -e "$folder/node/memory-0" ] && is_enough size "$folder"; then echo "$folder/node" && return; fi
        rm -rf "$folder/node"
    done
    for folder in /mnt/ultrakv/memory-*; do
        if is_enough avail "$folder"; then echo "$folder/node" && return; fi
    done
    echo "no folder of blocks.memoryFolders is a tmpfs with $MEMORY_BYTES bytes free, so the blocks in memory will end with this pod" >&2
}

# The kubelet opens files in volumes to fsGroup, and a node wants its key private.
chmod 600 /run/ultrakv/node/certs/node.key

case $POD_IP in
    *:*) any=:: listen="[::]" host="[$POD_IP]" ;;
    *) any=0.0.0.0 listen=0.0.0.0 host=$POD_IP ;;
esac
set -- "$@" "--http=$listen:$PORT_HTTP" "--admin=$listen:$PORT_ADMIN"
set -- "$@" "--set=cluster.bind=$listen:$PORT_CLUSTER" "--set=cluster.bulk_bind=$listen:$PORT_BULK"
[ "${HAS_SERVICES-}" != true ] || set -- "$@" --services "--set=service_doors.host=$any"
zone=$(printf %s "${POD_ZONE-}" | tr '[:upper:]' '[:lower:]')
[ -z "$zone" ] || export ULTRAKV_CLUSTER__ZONE="${ULTRAKV_CLUSTER__ZONE:-$zone}"

if [ "$ROLE" = blocks ]; then
    name=$(printf %s "${MACHINE%%.*}" | cut -c-63)
    set -- "$@" "--set=node.name=$name" "--address=$host:$PORT_CLUSTER" "--join=$SEEDS"
    # One certificate for all pods cannot name their addresses, but it can name what the cluster's DNS makes of those.
    [ "$SHARES_CERTIFICATE" != true ] || set -- "$@" "--set=binary.advertise=$(printf %s "$POD_IP" | tr .: --).$DOMAIN:$PORT_HTTP"
    if [ "$KEEP_MEMORY" = true ]; then
        folder=$(memory_folder)
        [ -z "$folder" ] || set -- "$@" "--set=cache.memory_path=$folder"
    else
        rm -rf /mnt/ultrakv/memory-*/node
    fi
else
    address=$POD.$DOMAIN:$PORT_CLUSTER
    set -- "$@" "--set=node.name=$POD" "--address=$address"
    [ "$SEEDS" = "$address" ] || set -- "$@" "--join=$SEEDS"
    case $POD in *-0) set -- "$@" --found ;; esac
    # Only once, however often the pod starts while the value is set.
    forced=/var/lib/ultrakv/forced-new-cluster
    if [ "$FORCE_NEW_CLUSTER" != "$POD" ]; then
        rm -f $forced
    elif [ ! -e $forced ]; then
        ultrakv storage force-new-cluster "$@"
        touch $forced
    fi
fi
exec ultrakv start "$@"
