"""Rebuilds a cluster from the nodes that are left after its majority is lost (docs/how-to/lost-majority.md)."""
