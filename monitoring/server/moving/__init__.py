"""Moves a database in from a running PostgreSQL, and keeps a way back (docs/architecture/features.md#moves)."""
