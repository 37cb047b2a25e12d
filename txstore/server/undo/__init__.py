"""Reverses the changes of one committed transaction (docs/architecture/23-undo.md). Start reading at reversal.py."""
