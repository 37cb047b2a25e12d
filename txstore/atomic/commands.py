"""Sends the commands of two-phase commit on Django's connections.

They go to libpq as plain text, because a psycopg cursor takes several times the CPU time for each. Django still
translates their errors and calls its execute wrappers. An argument `connection: Any` is Django's wrapper, and its
attribute `connection` is that of psycopg.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from enum import IntEnum
from typing import Any, NamedTuple

from django.db import Error
from psycopg import Connection, errors, generators
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.sql import quote

from txstore.atomic.databases import IDENTITY, sqlstate
from txstore.atomic.snapshot import LOCK_SHARED

# This checks the deferred constraints before any database has prepared. If PREPARE checked them, deadlocks.py would
# not see their lock waits, and recovery could meanwhile abort the branches that are already prepared.
CHECK_CONSTRAINTS = "SET CONSTRAINTS ALL IMMEDIATE"
# This returns the fields of `Effects`. PostgreSQL assigns a transaction id at the first write or row lock. Every read
# and write takes one of the two weak locks, and a standby can prepare nothing. The constraints are checked afterwards,
# so that the row locks of foreign keys do not count.
EFFECTS = f"""SELECT {IDENTITY}, pg_current_xact_id_if_assigned(),
        coalesce(max(CASE mode WHEN 'RowShareLock' THEN 1 ELSE 2 END), 0)
    FROM pg_lock_status() WHERE pid = pg_backend_pid() AND locktype IN ('advisory', 'relation')
        AND mode NOT IN ('AccessShareLock', 'RowExclusiveLock') AND NOT pg_is_in_recovery(); {CHECK_CONSTRAINTS}"""
# These can write without a transaction id: a foreign table, and a cursor WITH HOLD, whose query runs at the commit.
WRITES_WITHOUT_ID = """SELECT NOT pg_is_in_recovery() AND (
    EXISTS (SELECT FROM pg_cursor() WHERE is_holdable AND creation_time >= now())
    OR EXISTS (SELECT FROM pg_lock_status() JOIN pg_foreign_table ON ftrelid = relation
        WHERE pid = pg_backend_pid() AND mode <> 'AccessShareLock'))"""
SIBLING_LOCK = "pg_advisory_xact_lock_shared({}::oid::int, {}::oid::int)"  # the casts make the two keys signed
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
    """Says what an open transaction has done in its database.

    `database` is that database's IDENTITY, and `xid` is the transaction's id there, or 0 if it has none yet.
    """

    database: str = ""
    has_written: bool = False
    locks: Locks = Locks.NONE
    xid: int = 0


def is_used(connection: Any) -> bool:
    """Returns whether the transaction has begun, which psycopg does only with its first statement."""
    return bool(connection.connection.info.transaction_status != TransactionStatus.IDLE)


def check_constraints(connection: Any) -> None:
    """Checks the deferred constraints of the connection's transaction, and raises their errors."""
    _run(connection, CHECK_CONSTRAINTS)


def effects(connection: Any) -> Effects:
    """Returns what the connection's transaction has done. It also does what `check_constraints` does."""
    database, xid, locks = _run(connection, EFFECTS)
    has_written = bool(xid) or _run(connection, WRITES_WITHOUT_ID) == ["t"]
    return Effects(database, has_written, Locks(int(locks)), int(xid or 0))


def with_xid(connection: Any, done: Effects) -> Effects:
    """Returns these effects with the id of the connection's transaction, which gets one now if it has none."""
    return done if done.xid else done._replace(xid=int(_run(connection, "SELECT pg_current_xact_id()")[0]))


def prepare(connection: Any, name: str, sibling_keys: Iterable[tuple[int, int]]) -> None:
    """Prepares the connection's transaction under this name, with the lock of snapshot.py and the sibling locks of
    barrier.py.

    It first returns to the role that a new session has, because recovery can finish the branch only if that role owns
    it. Afterwards an empty transaction stays open until `finish`. Otherwise a pooler could give all its sessions to
    clients that wait for this branch.
    """
    role = connection.settings_dict["OPTIONS"].get("assume_role")
    locks = ", ".join([LOCK_SHARED, *(SIBLING_LOCK.format(*key) for key in sibling_keys)])
    _run(
        connection,
        f"SET LOCAL ROLE {quote(role) if role else 'NONE'}; SELECT {locks}; PREPARE TRANSACTION '{name}'; BEGIN",
    )


def finish(connection: Any, command: str, name: str) -> bool:
    """Runs COMMIT or ROLLBACK for a prepared branch. Returns False if another process has finished it.

    It waits for a process that is just doing so, because the caller may release locks that guard the branch.
    """
    while True:
        try:
            _run(connection, f"{command} PREPARED '{name}'", ends_transaction=True)
        except Error as error:
            if sqlstate(error) == UNDEFINED_OBJECT:
                return False
            if sqlstate(error) != OBJECT_BUSY:
                raise
            time.sleep(BUSY_PAUSE_S)
        else:
            return True


def ask(connection: Any, sql: str) -> list[str]:
    """Returns a query's first row, or [] if there is none. It calls no execute wrapper, and begins no transaction."""
    with connection.wrap_database_errors:
        if connection.connection.pgconn.pipeline_status:  # the program's own pipeline takes no plain text
            return [value or "" for value in connection.connection.execute(sql).fetchone() or ()]
        cursor = _TextCursor(connection.connection)
        cursor.execute(sql)
    return cursor.row


def _run(connection: Any, sql: str, ends_transaction: bool = False) -> list[str]:
    """Runs one or several commands, and returns the first row of the first one, or [] if there is none.

    With `ends_transaction`, `sql` is one command, and an open transaction is committed before it.
    """
    if connection.connection is None:
        connection.ensure_connection()
    cursor = _TextCursor(connection.connection, ends_transaction and is_used(connection))
    connection.make_cursor(cursor).execute(sql)
    return cursor.row


class _TextCursor:
    """A minimal cursor for Django to wrap. It sends plain text, and keeps only the first `row` of the first result."""

    # Execute wrappers may read these attributes.
    rowcount = -1
    description = None

    def __init__(self, connection: Connection[Any], commits_first: bool = False) -> None:
        self.connection = connection
        self._commits_first = commits_first
        self.row: list[str] = []

    def execute(self, sql: str) -> None:
        connection = self.connection
        encoding = self.connection.info.encoding
        with connection.lock:
            if self._commits_first:
                results = self._after_commit(sql.encode(encoding))
            else:
                connection.pgconn.send_query(sql.encode(encoding))
                results = connection.wait(generators.execute(connection.pgconn))
        for result in results:
            if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
                raise errors.error_from_result(result, encoding)
        first = results[0]
        if first.ntuples:
            self.row = [(first.get_value(0, column) or b"").decode() for column in range(first.nfields)]

    def _after_commit(self, command: bytes) -> list[PGresult]:
        """Sends COMMIT and the command in one pipeline, so that a pooler keeps the session between them.

        In one text they would form a transaction block, in which PostgreSQL finishes no prepared transaction.
        """
        pgconn = self.connection.pgconn
        try:
            pgconn.enter_pipeline_mode()
            pgconn.send_query_params(b"COMMIT", None)
            pgconn.send_query_params(command, None)
            pgconn.pipeline_sync()
            results: list[PGresult] = self.connection.wait(generators.execute(pgconn))
            results += self.connection.wait(generators.fetch_many(pgconn))
            self.connection.wait(generators.fetch_many(pgconn))  # the end of the pipeline
            pgconn.exit_pipeline_mode()
        except BaseException:
            pgconn.finish()  # nobody else could use a connection that is left within a pipeline
            raise
        return results
