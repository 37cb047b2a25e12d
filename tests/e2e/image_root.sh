#!/bin/sh
# Builds docker/Dockerfile in a Debian root, and runs the compose services in the result. It needs root and debootstrap,
# but not Docker.
set -eu

checkout=$(cd "$(dirname "$0")/../.." && pwd)
roots=$(mktemp -d)
trap 'rm -rf --one-file-system "$roots"' EXIT
chmod 755 "$roots"

cd "$checkout"
.venv/bin/python -m tests.support.image "$roots"
image=$roots/txstore
du -sh "$image"
TXSTORE_IMAGE=$image .venv/bin/python -m pytest tests/e2e/deployment/test_docker.py
