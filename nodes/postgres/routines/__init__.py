"""Runs statements that call functions or fire triggers, whose reads are not known beforehand.

See docs/architecture/sql.md#functions-and-triggers.
"""
