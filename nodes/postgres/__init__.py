"""Each node runs a private PostgreSQL that stores no rows. It holds a mirror of the schema, analyses statements, and
evaluates those that the shards cannot (docs/architecture/8-sql.md).

| file | what it does |
|---|---|
| `server.py`, `setup.sql` | start the server, and start it again if it dies |
| `connection.py` | connects a helper process to a database of its own |
| `mirror.py` | creates the catalog's entries there when a statement needs them |
| `analysis.py` | makes the plan of a text |
| `filling.py`, `evaluation.py` | run a statement on gathered rows, and read what it changed |
| `damage.py` | reports a stored row that PostgreSQL cannot take |
| `definitions.py`, `conversion.py` | run a schema change, and convert or check existing rows for it |
| `work.py` | lists what a gateway can ask of a helper |
"""
