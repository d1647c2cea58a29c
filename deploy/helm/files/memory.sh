# shellcheck shell=sh
# Mounts a tmpfs on the machine, which outlasts this pod and which no other pod sees. The node's budget limits its use.
folder=/mnt/memory/$SUBFOLDER
mkdir -p "$folder"
if ! mountpoint -q "$folder"; then
    # The mount would hide these files, and their memory would stay allocated.
    rm -rf "$folder/node"
    options=size=100%,mode=700,nosuid,nodev,noexec
    # A kernel without huge pages refuses the option.
    [ ! -e /sys/kernel/mm/transparent_hugepage/shmem_enabled ] || options=$options,huge=always
    mount -t tmpfs -o "$options" ultrakv "$folder"
fi
