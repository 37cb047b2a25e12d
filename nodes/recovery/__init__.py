"""Rebuilds a cluster from one node after its majority is lost for good (docs/how-to/lost-majority.md)."""
