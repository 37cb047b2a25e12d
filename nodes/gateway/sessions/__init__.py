"""Runs the SQL sessions that SQL servers relay to this gateway (docs/architecture/sql.md#sessions).

A *session* is the state of one client's connection in PostgreSQL's protocol. The *SQL server*
(monitoring/server/pgwire/) logs the client in, and then only passes its bytes on. The *gateway* is the part of a node
that runs clients' requests.

Each layer imports only those below it.

| layer | what it does |
|---|---|
| `manager.py` | opens sessions, and hands them what arrives on the links |
| `handler.py` | answers the messages of the simple and the extended protocol |
| `short_path.py` | answers a simple statement that the node has seen before, straight from its plan |
| `statements/` | runs utility statements, such as SET, FETCH and COPY |
| `session.py` | holds a connection's settings, portals and notifications |
| `store/` | runs all other statements, and keeps the transaction block and the advisory locks |
| `base/` | frames messages, and shares time and memory among users |
"""
