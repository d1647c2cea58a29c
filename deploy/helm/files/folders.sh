# shellcheck shell=sh
# The kubelet creates a machine's folders for root alone, so this opens them to the node's group.
open() { # open MODE FOLDER
    mkdir -p "$2" && chgrp "$(stat -c %g /run/ultrakv/node)" "$2" && chmod "$1" "$2"
}

open 775 /run/ultrakv/host/sockets
open 770 /var/lib/ultrakv
for folder in /mnt/ultrakv/*; do
    case $folder in
        */memory-*) open 770 "$folder" ;;
        # The node runs without a disk that fails.
        */disk-*) open 770 "$folder/$SUBFOLDER" || true ;;
    esac
done
