"""Runs utility statements, which need no plan: transaction control, SET, cursors and COPY."""
