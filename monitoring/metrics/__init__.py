"""Collects the metrics of the nodes and the other programs, and compares them over time."""
