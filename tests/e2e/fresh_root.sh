#!/bin/sh
# Tests the installation in a new Debian root that has only make and micromamba. Each missing package must be named, with exit code 2
# and no changes. Once they are installed, `make up`, the tour and `make test` must work for an ordinary user.
#
#   fresh_root.sh [TARGET...]    make targets to run at the end instead of `test`
set -eu

checkout=$(cd "$(dirname "$0")/../.." && pwd)
root=$(mktemp -d)
chmod 755 "$root"
output=$root/output

leave() {
    # Stop this root's cluster, however the script ends.
    [ ! -e "$root/srv/txstore/var/up.pid" ] || kill "$(cat "$root/srv/txstore/var/up.pid")" 2>/dev/null || true
    rm -rf --one-file-system "$root"
}
trap leave EXIT

# `inside COMMAND` runs a command in the root, with only this machine's settings for the mirrors. The mounts
# disappear when the command ends.
inside() {
    unshare --mount sh -euc '
        mount --bind "$0" "$0"
        mount -t proc proc "$0/proc"
        mount -t tmpfs tmpfs "$0/dev/shm"
        cd "$0"
        mkdir -p .outside
        pivot_root . .outside
        umount -l /.outside
        exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 sh -c "cd /srv/txstore && $1"' "$root" "$1"
}

as_user() { inside "exec setpriv --reuid ada --regid ada --clear-groups --reset-env env SYSTEM_PYTHON=${python:-} $1"; }

step() { printf '\n== %s\n' "$1"; }

# `refuses COMMAND MESSAGE` checks that the command exits with 2, prints the message, and creates no .venv.
refuses() {
    step "$1 names: $2"
    status=0
    as_user "$1" >"$output" 2>&1 || status=$?
    cat "$output"
    [ "$status" = 2 ] && grep -qF -- "$2" "$output" && [ ! -e "$root/srv/txstore/.venv" ] || {
        echo "FAILED: exit $status" >&2
        exit 1
    }
}

step "debootstrap"
sh "$checkout/tests/e2e/debian_root.sh" "$root" make
echo "127.0.0.1 localhost" >"$root/etc/hosts"  # Debian's installer writes this, and debootstrap does not
mkdir -p "$root/dev/shm" "$root/srv/txstore"
tar -C "$checkout" --exclude=./.venv --exclude=./var --exclude=./.git --exclude=./build --exclude=__pycache__ \
    --exclude='.*_cache' -cf - . | tar -C "$root/srv/txstore" --no-same-owner -xf -
inside "useradd --create-home ada && chown -R ada: ."

version=$(cat "$checkout/.python-version")
get_python="micromamba create -y -p ~/python$version -c conda-forge python=$version"
refuses "make up" "$get_python"
refuses "make test" "$get_python"
step "Debian's own Python is too old"
inside "apt-get update -qq && apt-get install -y -qq --no-install-recommends python3-venv" >/dev/null 2>&1
refuses "make up" "$get_python"
step "$get_python"
as_user "sh -c '$get_python'" >/dev/null
python=$(inside "echo ~ada")/python$version/bin/python
refuses "make test-system" "sudo apt-get install --no-install-recommends"

step "make up"
as_user "make up" >"$output" 2>&1 &
while kill -0 $! && ! grep -q "txstore is ready" "$output"; do sleep 1; done
cat "$output"
step "the tour, pgcrypto and migrate"
as_user ".venv/bin/python -m tests.e2e.fresh_tour"
kill -INT "$(cat "$root/srv/txstore/var/up.pid")" || true
wait
# Another process may soon reuse the pid.
rm -f "$root/srv/txstore/var/up.pid"
grep -q "txstore has ended" "$output"

for target in "${@:-test}"; do
    step "make $target"
    as_user "make $target"
done
step "All of it works in a fresh Debian root."
