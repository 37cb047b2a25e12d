"""Decides where replicas and leaders go, and which shards split (docs/architecture/22-balancer.md)."""
