"""Keeps users, tokens, rules and the other shared models in the store (docs/architecture/20-shared-state.md).

This package is also Django's database backend: SQLite, whose commits of shared models go through the store first.
"""
