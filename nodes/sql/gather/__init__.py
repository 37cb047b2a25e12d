"""Gathered statements: which rows PostgreSQL needs, and how its changes return.

See docs/architecture/sql.md#gathered-statements.
"""
