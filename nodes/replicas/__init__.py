"""Runs a node's replicas, and carries out what their state machines decide.

Start with `driver.py` and `group.py`. Most other modules are background jobs that the driver or one of its replicas
owns, and calls on each tick (50 ms).
"""
