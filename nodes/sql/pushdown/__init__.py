"""Pushdown: translates simple statements over one table to the SQL of the shards.

See docs/architecture/sql.md#pushdown.
"""
