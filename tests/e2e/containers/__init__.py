"""Builds the image, and runs docker/compose.yaml with Docker Compose on podman (docs/how-to/install.md)."""
