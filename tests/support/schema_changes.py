"""Builds the schema changes with which tests set up a shard or a store."""

from __future__ import annotations

from nodes.sql.schema import Change, TableDef


def putting(table: TableDef) -> Change:
    """Returns the change that creates the table, or replaces its definition."""
    return Change(table.version, put=(table,))


def dropping(table_id: int, version: int) -> Change:
    """Returns the change that drops the table, and leads to this version of the catalog."""
    return Change(version, dropped=(table_id,))
