"""Pushdown: translates simple statements over one table to the SQL of the shards (docs/architecture/8-sql.md)."""
