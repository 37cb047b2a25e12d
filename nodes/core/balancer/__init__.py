"""Decides where replicas and leaders go, and which shards split (docs/architecture/cluster.md#balancer)."""
