"""Keeps users, tokens, rules and the other shared models in the store (docs/architecture/servers.md#shared-state).

This package is also Django's database backend: SQLite, whose commits of shared models go through the store first.
"""
