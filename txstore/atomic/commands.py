"""Sends the commands of two-phase commit on Django's connections.

They go to libpq as plain text, because a psycopg cursor takes several times the CPU time for each. Django still
translates their errors and calls its execute wrappers. An argument `connection: Any` is Django's wrapper, and its
attribute `connection` is that of psycopg.
"""

from __future__ import annotations

import time
from enum import IntEnum
from typing import Any, NamedTuple

from django.db import Error
from psycopg import Connection, errors, generators
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.sql import quote

from txstore.atomic.databases import IDENTITY, sqlstate
from txstore.atomic.snapshot import LOCK_SHARED

# This checks the deferred constraints before any database has prepared. If PREPARE checked them, deadlocks.py would
# not see their lock waits, and recovery could meanwhile abort the branches that are already prepared.
CHECK_CONSTRAINTS = "SET CONSTRAINTS ALL IMMEDIATE"
# This returns the fields of `Effects`. PostgreSQL assigns a transaction id at the first write or row lock. Every read
# and write takes one of the two weak locks, and a standby can prepare nothing. The constraints are checked afterwards,
# so that the row locks of foreign keys do not count.
EFFECTS = f"""SELECT {IDENTITY}, pg_current_xact_id_if_assigned() IS NOT NULL,
        coalesce(max(CASE mode WHEN 'RowShareLock' THEN 1 ELSE 2 END), 0)
    FROM pg_lock_status() WHERE pid = pg_backend_pid() AND locktype IN ('advisory', 'relation')
        AND mode NOT IN ('AccessShareLock', 'RowExclusiveLock') AND NOT pg_is_in_recovery(); {CHECK_CONSTRAINTS}"""
# These can write without a transaction id: a foreign table, and a cursor WITH HOLD, whose query runs at the commit.
WRITES_WITHOUT_ID = """SELECT NOT pg_is_in_recovery() AND (
    EXISTS (SELECT FROM pg_cursor() WHERE is_holdable AND creation_time >= now())
    OR EXISTS (SELECT FROM pg_lock_status() JOIN pg_foreign_table ON ftrelid = relation
        WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock'))"""
# With these sqlstates, PostgreSQL says that a prepared transaction is gone, or that another session is finishing it.
UNDEFINED_OBJECT = "42704"
OBJECT_BUSY = "55000"
BUSY_PAUSE_S = 0.01


class Locks(IntEnum):
    """Ranks a transaction's explicit locks by how likely it is that they guard its work in other databases."""

    NONE = 0
    ROWS = 1  # SELECT … FOR UPDATE and its relatives, which foreign keys use too
    NAMED = 2  # advisory locks and LOCK TABLE


class Effects(NamedTuple):
    """Says what an open transaction has done in its database. `database` is that database's IDENTITY."""

    database: str = ""
    has_written: bool = False
    locks: Locks = Locks.NONE


def is_used(connection: Any) -> bool:
    """Returns whether the transaction has begun, which psycopg does only with its first statement."""
    return bool(connection.connection.info.transaction_status != TransactionStatus.IDLE)


def check_constraints(connection: Any) -> None:
    """Checks the deferred constraints of the connection's transaction, and raises their errors."""
    _run(connection, CHECK_CONSTRAINTS)


def effects(connection: Any) -> Effects:
    """Returns what the connection's transaction has done. It also does what `check_constraints` does."""
    database, has_id, locks = _run(connection, EFFECTS)
    has_written = has_id == "t" or _run(connection, WRITES_WITHOUT_ID) == ["t"]
    return Effects(database, has_written, Locks(int(locks)))


def prepare(connection: Any, name: str) -> None:
    """Prepares the connection's transaction under this name, after taking the shared lock of snapshot.py.

    It first returns to the role that a new session has, because recovery can finish the branch only if that role owns
    it.
    """
    role = connection.settings_dict["OPTIONS"].get("assume_role")
    _run(
        connection,
        f"SET LOCAL ROLE {quote(role) if role else 'NONE'}; SELECT {LOCK_SHARED}; PREPARE TRANSACTION '{name}'",
    )


def finish(connection: Any, command: str, name: str) -> bool:
    """Runs COMMIT or ROLLBACK for a prepared branch. Returns False if another process has finished it.

    It waits for a process that is just doing so, because the caller may release locks that guard the branch.
    """
    while True:
        try:
            _run(connection, f"{command} PREPARED '{name}'")
        except Error as error:
            if sqlstate(error) == UNDEFINED_OBJECT:
                return False
            if sqlstate(error) != OBJECT_BUSY:
                raise
            time.sleep(BUSY_PAUSE_S)
        else:
            return True


def _run(connection: Any, sql: str) -> list[str]:
    """Runs one or several commands, and returns the first row of the first one, or [] if there is none."""
    if connection.connection is None:
        connection.ensure_connection()
    cursor = _TextCursor(connection.connection)
    connection.make_cursor(cursor).execute(sql)
    return cursor.row


class _TextCursor:
    """A minimal cursor for Django to wrap. It sends plain text, and keeps only the first `row` of the first result."""

    # Execute wrappers may read these attributes.
    rowcount = -1
    description = None

    def __init__(self, connection: Connection[Any]) -> None:
        self.connection = connection
        self.row: list[str] = []

    def execute(self, sql: str) -> None:
        connection = self.connection
        encoding = self.connection.info.encoding
        with connection.lock:
            connection.pgconn.send_query(sql.encode(encoding))
            results = connection.wait(generators.execute(connection.pgconn))
        for result in results:
            if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
                raise errors.error_from_result(result, encoding)
        first = results[0]
        if first.ntuples:
            self.row = [(first.get_value(0, column) or b"").decode() for column in range(first.nfields)]
