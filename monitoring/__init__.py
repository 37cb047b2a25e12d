"""Shows and checks the cluster's state (docs/architecture/servers.md#monitoring).

It reaches the nodes only through the store's client, like any other program.
"""
