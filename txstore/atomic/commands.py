"""Sends the commands of two-phase commit on Django's connections.

They go to libpq as plain text, because a psycopg cursor takes several times the CPU time for each. Django still
translates their errors and calls its execute wrappers. An argument `connection: Any` is Django's wrapper, and its
attribute `connection` is that of psycopg.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from django.db import Error
from psycopg import Connection, errors, generators
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.sql import quote

from txstore.atomic.databases import IDENTITY, sqlstate
from txstore.atomic.snapshot import LOCK_SHARED

# This checks the deferred constraints before any database has prepared. If PREPARE checked them, deadlocks.py would
# not see their lock waits, and recovery could meanwhile abort the branches that are already prepared.
CURRENT_XID = "SET CONSTRAINTS ALL IMMEDIATE; SELECT pg_current_xact_id_if_assigned()"
# With these sqlstates, PostgreSQL says that a prepared transaction is gone, or that another session is finishing it.
UNDEFINED_OBJECT = "42704"
OBJECT_BUSY = "55000"

_identities = WeakKeyDictionary[Connection[Any], str]()


def has_written(connection: Any) -> bool:
    """Returns whether PostgreSQL has assigned the transaction an id, which it does at the first write or row lock.

    This also checks the deferred constraints, and raises their errors.
    """
    # psycopg begins the transaction only with its first statement.
    is_unused = connection.connection.info.transaction_status == TransactionStatus.IDLE
    return not is_unused and bool(_run(connection, CURRENT_XID))


def identity(connection: Any) -> str:
    """Returns the text that names this database for all programs. Each session is asked once."""
    if connection.connection not in _identities:
        _identities[connection.connection] = _run(connection, IDENTITY)
    return _identities[connection.connection]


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
    """Runs COMMIT or ROLLBACK for a prepared branch. Returns False if another process was quicker."""
    try:
        _run(connection, f"{command} PREPARED '{name}'")
    except Error as error:
        if sqlstate(error) in (UNDEFINED_OBJECT, OBJECT_BUSY):
            return False
        raise
    return True


def _run(connection: Any, sql: str) -> str:
    """Runs one or several commands, and returns the first value of the last one, or "" if there is none."""
    if connection.connection is None:
        connection.ensure_connection()
    cursor = _TextCursor(connection.connection)
    connection.make_cursor(cursor).execute(sql)
    return cursor.value


class _TextCursor:
    """A minimal cursor for Django to wrap. It sends plain text, and keeps only the first `value` of the last result."""

    # Execute wrappers may read these attributes.
    rowcount = -1
    description = None

    def __init__(self, connection: Connection[Any]) -> None:
        self.connection = connection
        self.value = ""

    def execute(self, sql: str) -> None:
        connection = self.connection
        encoding = self.connection.info.encoding
        with connection.lock:
            connection.pgconn.send_query(sql.encode(encoding))
            results = connection.wait(generators.execute(connection.pgconn))
        for result in results:
            if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
                raise errors.error_from_result(result, encoding)
        last = results[-1]
        first_value = last.get_value(0, 0) if last.ntuples else None
        self.value = (first_value or b"").decode()
