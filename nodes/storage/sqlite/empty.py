"""Provides empty tables in a per-thread in-memory database.

A table gets SQLite tables in the shard's file only with its first row (tables.py). Until then, snapshots read it
here, and new definitions are tried here. This avoids schema changes, which every connection would have to parse.
"""

from __future__ import annotations

import threading
import time

from nodes.sql.schema import Fragment
from nodes.storage.sqlite.connection import SqliteConnection, open_file
from nodes.storage.sqlite.layout import Layout, layout_of

MAX_TABLES = 50  # a full database is replaced, because its schema is parsed again whenever a table changes

_here = threading.local()


def connection_with(layout: Layout) -> SqliteConnection:
    """Returns this thread's connection with the table in it. Raises apsw.Error if SQLite refuses the definition."""
    held: dict[str, str] | None = getattr(_here, "held", None)
    if held is None or len(held) >= MAX_TABLES or held.get(layout.table.physical, layout.create) != layout.create:
        close()
        held = _here.held = {}
        _here.connection = open_file(None, time.thread_time)
    connection: SqliteConnection = _here.connection
    if layout.table.physical not in held:
        connection.execute(layout.create)
        connection.execute(layout.create_history)
        held[layout.table.physical] = layout.create
    return connection


def holder_of(fragment: Fragment, reader: SqliteConnection) -> SqliteConnection:
    """Returns `reader` if its local transaction sees the table laid out, or else a connection with an empty table."""
    for table, _ in fragment.tables:
        sql = "SELECT definition FROM engine_tables WHERE id = ? AND laid_out = 0"
        for (definition,) in list(reader.execute(sql, (table,))):
            return connection_with(layout_of(definition))
    return reader


def close() -> None:
    """Closes this thread's connection, if it has one."""
    if getattr(_here, "held", None) is not None:
        _here.held = None
        _here.connection.close()
