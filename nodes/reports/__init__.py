"""Builds the reports that operators and monitoring ask a node for: status, metrics, running work and traces.

fan_out.py collects them from all nodes. No state machine reads a report.
"""
