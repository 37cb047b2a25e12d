"""Runs a cluster on several hosts (docs/how-to/production.md, docs/architecture/cluster.md#hosts)."""
