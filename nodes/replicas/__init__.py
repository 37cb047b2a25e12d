"""Runs a node's replicas, and carries out what their state machines decide."""
