"""Reverses the changes of one committed transaction. Start reading at reversal.py.

See docs/architecture/features.md#undo.
"""
