#!/bin/sh
# Creates the secrets of compose.yaml. Existing files are kept.
#
#   secrets.sh [FOLDER]                 default: `secrets` beside this script
#   secrets.sh rotate NAME [FOLDER]     adds a new node-secret, cluster-secret or operator-secret; the old one stays valid
#   secrets.sh end NAME [FOLDER]        removes the old one
#
# Only the owner can open the folder. The files in it are world-readable, because Docker mounts them into containers
# that run with other user ids.
set -eu
cd "$(dirname "$0")"
random() { od -An -N32 -tx1 /dev/urandom | tr -d ' \n'; }

case ${1:-} in
rotate | end)
    file=${3:-secrets}/$2
    present=$(head -n 1 "$file")
    [ "$1" = end ] || present="$(random)
$present"
    # Write in place, because containers would not see a file that replaces the mounted one.
    chmod u+w "$file"
    printf '%s\n' "$present" >"$file"
    chmod u-w "$file"
    exit
    ;;
esac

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

for name in api-token admin-password node-secret cluster-secret operator-secret django-secret-key postgres-password \
    redis-password alertmanager-password grafana-password; do
    make "$name" "$(random)"
done
make database-url "postgres://txstore:$(cat "$folder/postgres-password")@postgres:5432/txstore"
make broker-url "redis://:$(cat "$folder/redis-password")@redis:6379/0"
# Redis writes nothing to disk, because a lost message is only a check that is due again in seconds.
make redis.conf "requirepass $(cat "$folder/redis-password")
save \"\"
appendonly no
maxmemory 256mb"
