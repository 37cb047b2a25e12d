"""Reads the source's rows from a snapshot.

TRUNCATE and an ALTER TABLE that rewrites a table ignore snapshots: an older snapshot then sees an empty table. That is
not harmless even for the copy, because the stream may update the missing rows before it truncates them. So a table is
locked before it is read, and is refused if it no longer has the file that it had in the snapshot.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager

from psycopg.errors import InvalidSchemaName, UndefinedColumn, UndefinedTable
from psycopg.sql import SQL, Identifier, Literal

from monitoring.server.moving.changes import Table
from monitoring.server.moving.errors import SchemaChanged, SourceUnavailable
from monitoring.server.moving.source.address import Connection, Source, source_errors
from monitoring.server.moving.source.owners import run_as_owner

FETCHED_ROWS = 200

# The query reads pg_class from the snapshot, while the function and the cast see the present.
_REPLACED = """SELECT name FROM unnest(%s::oid[], %s::text[]) AS wanted (oid, name) LEFT JOIN pg_class USING (oid)
    WHERE relfilenode IS DISTINCT FROM pg_relation_filenode(name::regclass)"""
_HAS_GENERATED = "SELECT FROM pg_attribute WHERE attrelid = %s AND attname = ANY(%s) AND attgenerated <> ''"


class SnapshotOutdated(SourceUnavailable):
    """A table was truncated or rewritten after the snapshot was taken. Another attempt needs a new snapshot."""


@contextmanager
def open_snapshot(source: Source, exported_name: str = "") -> Iterator[Connection]:
    """Yields a new connection that reads from the exported snapshot, or else from one that is taken now."""
    with closing(source.connect()) as snapshot:
        with source_errors():
            snapshot.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            if exported_name:
                snapshot.execute(SQL("SET TRANSACTION SNAPSHOT {}").format(Literal(exported_name)))
            else:
                snapshot.execute("SELECT 1")  # the first query takes the snapshot
        yield snapshot


def lock_tables(snapshot: Connection, tables: Sequence[Table]) -> None:
    """Makes TRUNCATE and DDL wait until the snapshot is closed. Raises SnapshotOutdated if it comes too late."""
    if not tables:
        return
    names = [table.sql_name for table in tables]
    with source_errors(), _missing_objects():
        snapshot.execute(f"LOCK ONLY {', ONLY '.join(names)} IN ACCESS SHARE MODE")
        replaced = [name for (name,) in snapshot.execute(_REPLACED, [[table.oid for table in tables], names])]
    if replaced:
        raise SnapshotOutdated(
            f"the source has truncated or rewritten {', '.join(replaced)} since the snapshot, so a new one is needed"
        )


def copy_rows(snapshot: Connection, table: Table) -> Generator[list[str | None]]:
    """Yields the values of `table.columns` for each row. Raises SnapshotOutdated before the first row, if at all."""
    # The rollback to the savepoint releases the lock, so the application's TRUNCATE waits only for this table's copy.
    with source_errors(), _missing_objects(), snapshot.transaction(force_rollback=True):
        lock_tables(snapshot, [table])
        if table.columns and not snapshot.execute(_HAS_GENERATED, [table.oid, list(table.columns)]).rowcount:
            columns = SQL(", ").join(map(Identifier, table.columns)).as_string()
            with snapshot.cursor().copy(f"COPY {table.sql_name} ({columns}) TO STDOUT") as copy:
                copy.set_types(["text"] * len(table.columns))
                yield from map(list, copy.rows())
        else:
            yield from selected_rows(snapshot, table)


def selected_rows(snapshot: Connection, table: Table) -> Iterator[list[str | None]]:
    """Reads what the COPY of a table cannot: generated columns, or no column at all. A query needs the owner."""
    text = SQL("CASE num_nulls({0}) WHEN 0 THEN concat({0}) END")
    texts = SQL(", ").join(text.format(Identifier(column)) for column in table.columns).as_string()
    query = f"SELECT ARRAY[{texts}]::text[] FROM ONLY {table.sql_name}"
    run_as_owner(snapshot, table.oid, f"DECLARE txstore_rows NO SCROLL CURSOR FOR {query}")
    while rows := run_as_owner(snapshot, table.oid, query=f"FETCH {FETCHED_ROWS} FROM txstore_rows"):
        yield from (values for (values,) in rows)


@contextmanager
def _missing_objects() -> Iterator[None]:
    try:
        yield
    except (InvalidSchemaName, UndefinedTable, UndefinedColumn) as error:
        raise SchemaChanged(
            f"the source's schema has changed ({error.diag.message_primary}): "
            "undo that change, or run `txstore move abandon` and start again"
        ) from None
