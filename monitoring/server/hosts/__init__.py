"""Runs a cluster on several hosts (docs/how-to/install.md, docs/architecture/cluster.md#hosts)."""
