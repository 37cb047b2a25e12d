"""The TCP connections of a node, to other nodes and from clients."""
