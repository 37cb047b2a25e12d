"""Mirrors the store's catalog in the embedded PostgreSQL: its databases, objects, roles and privileges."""
