"""Each node runs an embedded PostgreSQL without data of its own. It holds a copy of the schema, analyses statements,
and evaluates those that the shards cannot (docs/architecture/sql.md).

The code in these folders runs in worker processes, except for `server/`. A *task* is a struct that the node sends to a
worker, which calls its `run`. An *entry* is an object of the store's catalog, such as a table, an index or a view.
Docstrings name a file in another folder relative to this package. A part imports only those below it in this table.

| part | what it does |
|---|---|
| `routines/` | runs statements with functions and triggers, until they have all the rows that they need |
| `ddl/` | tries a schema change, and converts or checks existing rows for it |
| `execution/` | runs a statement on gathered rows, and reads what it changed |
| `worker.py` | holds what a worker process keeps between its tasks |
| `planning/` | makes the plan of a text |
| `session/` | shows a statement its session, and collects its effects on it |
| `loader.py` | moves rows into the embedded tables, and reads them back |
| `catalog/` | creates the catalog's entries there when a statement needs them |
| `server/` | installs the server, starts it with the SQL of `setup/`, and starts it again if it dies |
| `client/` | connects a worker process to a database of its own |
"""
