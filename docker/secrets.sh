#!/bin/sh
# Creates the secrets of compose.yaml. Existing files are kept.
#
#   secrets.sh [FOLDER]                 default: `secrets` beside this script
#   secrets.sh renew [FOLDER]           gives node-secret, cluster-secret and operator-secret new keys and certificates
#
# Only the owner can open the folder. The files in it are world-readable, because Docker mounts them into containers
# that run with other user ids.
set -eu
cd "$(dirname "$0")"
random() { od -An -N32 -tx1 /dev/urandom | tr -d ' \n'; }

renew=
[ "${1:-}" != renew ] || { renew=yes; shift; }
folder=${1:-secrets}
mkdir -p "$folder"
chmod 0700 "$folder"

make() {
    # `make NAME TEXT` creates the file atomically.
    [ -e "$folder/$1" ] || {
        printf '%s\n' "$2" >"$folder/$1.new"
        chmod 0444 "$folder/$1.new"
        mv "$folder/$1.new" "$folder/$1"
    }
}

certificate() {
    # Prints a new key and its certificate. This needs OpenSSL 3.
    key=$(openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256) || return
    printf '%s\n' "$key"
    printf '%s\n' "$key" | openssl req -config /dev/null -new -x509 -key /dev/stdin "$@"
}

issue() {
    # `issue NAME ROLE USAGE` creates a credential.
    if [ -z "$renew" ] && grep -qs CERTIFICATE "$folder/$1"; then return; fi
    bundle=$(certificate -CA "$folder/authority.pem" -days 365 -subj "/OU=$2/CN=docker" -addext "extendedKeyUsage=$3" &&
        openssl x509 -in "$folder/authority.pem")
    make "$1" "$bundle"
    # Write in place, because containers would not see a file that replaces the mounted one.
    chmod u+w "$folder/$1"
    printf '%s\n' "$bundle" >"$folder/$1"
    chmod u-w "$folder/$1"
}

authority=$(certificate -days 3650 -subj "/CN=txstore authority $(random | cut -c 1-12)" \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign)
make authority.pem "$authority"
issue node-secret node serverAuth,clientAuth
issue cluster-secret client clientAuth
issue operator-secret operator clientAuth

for name in api-token admin-password django-secret-key redis-password \
    alertmanager-password grafana-password; do
    make "$name" "$(random)"
done
make broker-url "redis://:$(cat "$folder/redis-password")@redis:6379/0"
# Redis writes nothing to disk, because a lost message is only a check that is due again in seconds.
make redis.conf "requirepass $(cat "$folder/redis-password")
save \"\"
appendonly no
maxmemory 256mb"
