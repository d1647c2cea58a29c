# shellcheck shell=sh
# Issues the pod's certificate, with an id that follows from MEMBER.
install -m 600 /etc/ultrakv/ca/ca.pem /etc/ultrakv/ca/ca.key /run/ultrakv/ca
id=$(printf %s "$MEMBER" | sha256sum | cut -c-32)
ultrakv certs node --ca /run/ultrakv/ca --out /run/ultrakv/node/certs --id "$id" --force
