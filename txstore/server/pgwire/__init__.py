"""Serves PostgreSQL's wire protocol, as a client of the nodes (docs/architecture/15-postgresql-protocol.md).

Each layer imports only those below it.

| layer | what it does |
|---|---|
| `server.py` | accepts connections |
| `handler.py` | answers the messages of the simple and the extended protocol |
| `statements/` | runs utility statements, such as SET, FETCH and COPY |
| `session.py` | holds a connection's settings, portals and notifications |
| `store/` | runs all other statements on the nodes, and keeps the transaction block and advisory locks |
| `wire/` | frames messages, authenticates clients, and converts values |
"""
