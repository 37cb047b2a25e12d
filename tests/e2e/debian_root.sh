#!/bin/sh
# `debian_root.sh ROOT [PACKAGE,...]` creates a Debian root with these packages, and with micromamba to install Python.
#
# It copies only this machine's settings for the package mirrors. It needs root, debootstrap and .venv.
set -eu

if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
    echo "This needs root, and debootstrap:  apt-get install debootstrap" >&2
    exit 2
fi
root=$1
log=$(mktemp)
trap 'rm -f "$log"' EXIT

debootstrap --variant=minbase ${2:+--include="$2"} bookworm "$root" >"$log" 2>&1 || {
    tail "$log" >&2
    exit 1
}
echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/no-sync"  # as in the image debian:bookworm-slim
programs=$(cd "$(dirname "$0")/../.." &&
    .venv/bin/python -c 'from tests.support.programs import installed; print(installed("micromamba", "micromamba"))')
install "$programs/micromamba" "$root/usr/local/bin"
cp /etc/resolv.conf "$root/etc/resolv.conf"
rm -f "$root"/var/cache/apt/archives/*.deb
# A mirror may have a private authority. The package ca-certificates takes it from the second folder.
for folder in etc/ssl/certs usr/local/share/ca-certificates; do
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/$folder/ca-certificates.crt"
done
rm "$root/etc/apt/sources.list"
for settings in /etc/pip.conf /etc/apt/sources.list /etc/apt/sources.list.d /etc/apt/apt.conf.d; do
    [ ! -e "$settings" ] || cp -r "$settings" "$root$(dirname "$settings")/"
done
