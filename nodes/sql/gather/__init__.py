"""Gathered statements: which rows PostgreSQL needs, and how its changes return (docs/architecture/8-sql.md)."""
