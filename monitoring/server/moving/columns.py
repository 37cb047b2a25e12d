"""Describes the columns of tables with one query that both the source and the store answer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.moving.changes import Table
from monitoring.server.moving.reading import Name
from monitoring.server.moving.source.address import Connection
from txstore.client import Cluster

# `format_type` would name a type as the search path allows, which differs between the two sides.
_COLUMNS = """
SELECT of_table.nspname, relname, attname, of_type.nspname, typname, atttypmod, attgenerated <> ''
FROM pg_catalog.pg_class AS class
JOIN pg_catalog.pg_namespace AS of_table ON of_table.oid = relnamespace
JOIN pg_catalog.pg_attribute ON attrelid = class.oid AND attnum > 0 AND NOT attisdropped
JOIN pg_catalog.pg_type AS type ON type.oid = atttypid
JOIN pg_catalog.pg_namespace AS of_type ON of_type.oid = typnamespace
WHERE {} ORDER BY attrelid, attnum"""
_OF_USERS = "relkind = 'r' AND of_table.nspname NOT IN ('pg_catalog', 'information_schema')"


class Column(NamedTuple):
    """A column of a table. `modifier` is PostgreSQL's code for the length or the precision of its type."""

    name: str
    type: Name
    modifier: int
    is_generated: bool


def source_columns(conn: Connection, tables: Iterable[Table]) -> dict[Name, list[Column]]:
    """Returns the columns of these tables, in their order. It leaves out a table that has none, or is gone."""
    oids = [table.oid for table in tables]
    return _by_table(conn.execute(_COLUMNS.format("class.oid = ANY(%s::pg_catalog.oid[])"), [oids]).fetchall())


def store_columns(cluster: Cluster, database: str, ts: int) -> dict[Name, list[Column]]:
    """Returns the same for all tables that the database has at `ts`."""
    return _by_table(cluster.in_database(database).stream(_COLUMNS.format(_OF_USERS), timeout=TIMEOUT_S, as_of=ts))


def _by_table(rows: Iterable[Sequence[Any]]) -> dict[Name, list[Column]]:
    columns: dict[Name, list[Column]] = {}
    for schema, table, name, type_schema, type_name, modifier, is_generated in rows:
        columns.setdefault((schema, table), []).append(Column(name, (type_schema, type_name), modifier, is_generated))
    return columns
