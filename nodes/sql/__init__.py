"""The SQL layer: the catalog, plans, types and keys. It does no I/O (docs/architecture/8-sql.md).

Terms that all its modules use:

- The *engine* is the SQLite database in which a shard stores its rows.
- The *embedded database* is a database without rows in the node's own PostgreSQL. It analyses statements, and runs
  those that the shards cannot.
- An *entry* of the catalog is one schema object, such as a table, an index or a view (schema.py).
- A *fragment* is one shard's part of a statement: SQL for the engine, its parameters and its locks.
- A statement is *pushed down* if the shards run it themselves. It is *gathered* if the gateway reads the rows that it
  needs, and PostgreSQL evaluates it over them.
"""
