"""Shows and checks the cluster's state, using only its client (docs/architecture/13-monitoring.md)."""
