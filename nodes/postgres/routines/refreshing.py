"""Lets a trigger refresh a materialized view, or truncate a table.

Elsewhere that is a schema change, which the transaction replays (replay.py). That would be too slow for each write. So
PostgreSQL refreshes the view within the run (`txstore_refresh` in setup/40-routines.sql), and the difference is written
like that of any table. The statement locks the whole view, so that two refreshes cannot mix their
rows. A truncated table is rewritten in the same way (`txstore_truncate`).
"""

from __future__ import annotations

from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import Result, cells
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.planning.permission_checks import refuse_unauthorized
from nodes.sql.gather.changes import Deltas, TableDelta
from nodes.sql.gather.rows import Row
from nodes.sql.plans.gathered import IndexedTable
from txstore.errors import BadRequest


def refuse_unauthorized_refresh(database: EmbeddedDatabase, roles: set[int], delta: TableDelta) -> None:
    """Raises BadRequest unless one of the roles owns the view, or may truncate the table and one may fill it again. It
    does not rely on the embedded PostgreSQL.
    """
    table = database.entries.by_name[delta.table.name]
    if table.is_materialized_view:
        owner = database.roles.effective(table.privileges).owner
        if not any(database.roles.is_member(role, owner) for role in roles):
            raise BadRequest(f"permission denied for materialized view {table.short_name}", sqlstate="42501")
    elif any(database.roles.may_write(role, ("TRUNCATE",), table, database.entries.database) for role in roles):
        refuse_unauthorized(database, roles, TableDelta(table, added=delta.added))
    else:
        refuse_unauthorized(database, roles, delta)


def compare_refreshed(
    database: EmbeddedDatabase, stored: IndexedTable, gathered: list[Row], before: Result, after: Result, seed: bytes
) -> Deltas:
    """Returns the changes of a rewritten table and its indexes. It matches rows by their values, because they
    have new ctids. `seed` begins the hidden keys of new rows.
    """
    table = stored.table
    places: dict[tuple[bytes | None, ...], list[bytes | None]] = {}
    width = len(table.visible)  # the keys of indexes follow
    for ctid, *values in cells(before):
        places.setdefault(tuple(values[:width]), []).append(ctid)
    kept_before = set[bytes | None]()
    kept_after = set[bytes | None]()
    for ctid, *values in cells(after):
        if equal := places.get(tuple(values[:width])):
            kept_before.add(equal.pop())
            kept_after.add(ctid)
    removed = loader.parse_rows(before, table, stored.indexes, kept_before)
    added = loader.parse_rows(after, table, stored.indexes, kept_after)
    entries = database.entries
    loader.refuse_new_names(entries, table, [new.row for new in added], loader.named_in(entries, table, gathered))
    loader.refuse_unreadable(database.connection, table)
    if table.has_hidden_key:
        loader.restore_hidden_keys(table, removed, gathered)
        loader.assign_hidden_keys(table, added, seed)
    return as_changes(stored, removed, added)
