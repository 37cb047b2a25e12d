"""The SQL layer: the catalog, plans, types and keys. It does no I/O (docs/architecture/sql.md).

Terms that all its modules use:

- The *engine* is the SQLite database in which a shard stores its rows.
- The *embedded database* is a database without rows in the node's own PostgreSQL. It analyses statements, and runs
  those that the shards cannot.
- An *entry* of the catalog is one schema object, such as a table, an index or a view (schema.py).
- A *fragment* is one shard's part of a statement: SQL for the engine, its parameters and its locks (fragments.py).
- A statement is *pushed down* if the shards run it themselves. It is *gathered* if the gateway reads the rows that it
  needs, and PostgreSQL evaluates it over them.
- The *engine's form* of a value is the one that SQLite stores, such as microseconds for a time (values/types.py).
- The *event loop* is the node's main thread, which must stay responsive. A *worker* is a process of the node that does
  the long work, and talks to PostgreSQL (time_budget.py).
- `s0` is the system shard, which keeps the catalog. The *user shards* hold the rows.
"""
