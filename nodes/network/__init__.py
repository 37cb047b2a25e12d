"""This package manages a node's TCP connections to other nodes and from clients."""
