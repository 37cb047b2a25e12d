"""Metrics: which there are, and how a node measures them. docs/reference/metrics.md lists them all."""
