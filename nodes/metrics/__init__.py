"""Defines the metrics, and serves them in the format of Prometheus. docs/reference/metrics.md lists them all.

nodes/reports/metrics.py collects the samples of a node.
"""
