"""Serves PostgreSQL's wire protocol, as a client of the nodes (docs/architecture/15-postgresql-protocol.md).

server ── startup ── conversation ── session ── transactions ── nodes.client.aio
accepts   logs in    reads messages  runs commands  keeps the open block
"""
