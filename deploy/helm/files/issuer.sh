# shellcheck shell=sh
# The kubelet opens files in volumes to fsGroup, and the issuer wants the CA's key private.
mkdir -p /run/ultrakv/ca
install -m 600 /etc/ultrakv/ca/ca.pem /etc/ultrakv/ca/ca.key /run/ultrakv/ca
exec ultrakv certs serve --ca /run/ultrakv/ca --out /run/ultrakv/own "$@"
