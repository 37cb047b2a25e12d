"""Installs the embedded PostgreSQL, runs it beside a node, and confines it."""
