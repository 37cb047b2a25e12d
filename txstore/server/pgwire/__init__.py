"""Serves PostgreSQL's wire protocol, as a client of the nodes (docs/architecture/15-postgresql-protocol.md).

server ── startup ── conversation ── session ── transactions ── txstore.client.aio
accepts   logs in    reads messages  runs commands  keeps the open block

| folder | what it does |
|---|---|
| `wire/` | frames messages, logs clients in, and converts values |
| `statements/` | runs what concerns only the session, such as SET, cursors, COPY, LISTEN and advisory locks |
| `store/` | runs all other statements on the nodes, and keeps the transaction block |
"""
