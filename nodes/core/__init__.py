"""Holds the protocols as state machines without I/O, clocks or threads."""
