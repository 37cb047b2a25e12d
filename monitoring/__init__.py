"""Shows and checks the cluster's state (docs/architecture/13-monitoring.md).

It reaches the nodes only through the store's client, like any other program.
"""
