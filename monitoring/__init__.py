"""Holds what Django runs: the servers in front of the nodes (`server/`), and below them the app that shows and checks
the cluster's state (docs/architecture/servers.md).

Both reach the nodes only through the store's client, like any other program.
"""
