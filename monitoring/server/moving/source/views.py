"""Reads the rows of the source's materialized views, which PostgreSQL neither publishes nor lets anybody LOCK."""

from __future__ import annotations

from collections.abc import Generator

from psycopg.errors import ObjectNotInPrerequisiteState

from monitoring.server.moving.changes import Table
from monitoring.server.moving.errors import WriteFenceBlocked
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.owners import run_as_owner
from monitoring.server.moving.source.snapshots import SnapshotOutdated, selected_rows

# The query reads pg_class from the snapshot, while the function sees the present.
_IS_REPLACED = "SELECT FROM pg_class WHERE oid = %s AND relfilenode <> pg_relation_filenode(oid)"
_BEING_REFRESHED = """SELECT relation::regclass::text FROM pg_locks JOIN pg_class ON oid = relation
    WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND relkind = 'm' AND mode IN ('ExclusiveLock', 'AccessExclusiveLock')"""


def read_rows(snapshot: Connection, view: Table) -> Generator[list[str | None]]:
    """Works like `snapshots.copy_rows`. A REFRESH ignores snapshots as TRUNCATE does, unless it is concurrent."""
    outdated = SnapshotOutdated(f"the source has refreshed {view} since the snapshot, so a new one is needed")
    with source_errors(), snapshot.transaction(force_rollback=True):
        try:
            run_as_owner(snapshot, view.oid, f"SELECT FROM {view.sql_name} LIMIT 0")  # this keeps a lock
        except ObjectNotInPrerequisiteState:
            raise outdated from None
        if snapshot.execute(_IS_REPLACED, [view.oid]).rowcount:
            raise outdated
        yield from selected_rows(snapshot, view)


@source_errors()
def refuse_running_refresh(conn: Connection) -> None:
    """Raises WriteFenceBlocked while a view is being refreshed. The write fence does not wait for that as for other
    writers."""
    for (view,) in conn.execute(_BEING_REFRESHED):
        raise WriteFenceBlocked(f"the source is refreshing {view}: try again when that has ended")
