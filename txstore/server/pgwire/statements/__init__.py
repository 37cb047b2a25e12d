"""Runs utility statements, which the nodes do not know: transaction control, SET, cursors and COPY."""
