"""Each node runs an embedded PostgreSQL without data of its own. It holds a copy of the schema, analyses statements,
and evaluates those that the shards cannot (docs/architecture/8-sql.md).

| file | what it does |
|---|---|
| `server.py`, `setup/` | start the server, and start it again if it dies |
| `confinement.py` | keeps the server from the node's files and from the network |
| `connection.py` | connects a worker process to a database of its own |
| `database.py` | creates the catalog's entries there when a statement needs them |
| `analysis.py`, `rewriting.py` | make the plan of a text |
| `loader.py`, `evaluation.py` | run a statement on gathered rows, and read what it changed |
| `spilled.py`, `temp_files.py` | do the same through temporary files, for any number of rows |
| `table_cache.py` | keeps copies of tables, and runs SELECTs on them |
| `ddl.py` | runs a schema change, and converts or checks existing rows for it |
| `worker.py` | holds what a worker process keeps between its tasks |
"""
