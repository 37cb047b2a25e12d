"""Moves a database in from a running PostgreSQL, and keeps a way back (docs/architecture/24-moving.md)."""
