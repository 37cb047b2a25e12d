"""Labels and checks the statements that a function sends to its databases within `distributed_atomic`.

Each statement gets a leading comment that names its transaction, `/*txstore:…*/`. So PostgreSQL's log and its list of
sessions show what belongs together, and deadlocks.py finds who waits for whom across databases.

A COMMIT or ROLLBACK would end the transaction of one database alone, so such a statement is refused before it runs. One
that hides among several commands in a text is detected only afterwards, and the other databases are rolled back.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import OperationalError, connections, transaction
from psycopg import Cursor
from psycopg.errors import DeadlockDetected
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from txstore.protocol.classifier import is_transaction_boundary

# These cannot end a transaction, so they are not parsed.
_ORDINARY = ("SELECT ", "INSERT ", "UPDATE ", "DELETE ", "SET ")
DEADLOCK = (
    "deadlock detected between databases: this transaction was the youngest and was aborted; nothing happened."
    " Run it again, as the decorator does by itself"
)


class StatementTracker:
    """Tracks the statements of one distributed transaction, in all its databases.

    `label` names the transaction and sorts by age. `since` is the time.monotonic() at which the running statement
    began, or None between statements. deadlocks.py sets `is_victim` when it cancels that statement to end a deadlock.
    The keys of `used` are the aliases of the databases, in the order in which they were first read or written.
    """

    def __init__(self, label: str) -> None:
        self.label = label
        self.since: float | None = None
        self.is_victim = False
        self.used: dict[str, None] = {}

    def execute(self, execute: Any, sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        """Runs a statement with its label, as an `execute_wrapper` of Django's connections."""
        if isinstance(sql, Composable):
            sql = sql.as_string(context["connection"].connection)
        # Django's own savepoints go through the same cursors.
        if not sql.startswith(_ORDINARY) and is_transaction_boundary(sql):
            message = f"{sql.strip()!r} is not allowed within distributed_atomic, which commits all databases together"
            raise transaction.TransactionManagementError(f"{message}; the statement was not executed")
        if not sql.startswith(("SAVEPOINT ", "SET ")):
            self.used[context["connection"].alias] = None
        self.since = time.monotonic()
        try:
            result = execute(f"/*txstore:{self.label}*/ {sql}", params, many, context)
        except OperationalError as error:
            if self.is_victim:
                # The cause gives the error the sqlstate of a deadlock, by which callers decide to retry.
                raise OperationalError(DEADLOCK) from DeadlockDetected(str(error))
            raise
        finally:
            self.since = None
        is_idle = context["connection"].connection.info.transaction_status == TransactionStatus.IDLE
        if is_idle or _has_restarted(context["cursor"].cursor, sql):
            message = f"a command within {sql.strip()!r} has ended the transaction of the database"
            reason = f"{message} {context['connection'].alias}; the other databases are rolled back"
            raise transaction.TransactionManagementError(reason)
        return result


def _has_restarted(cursor: Any, sql: str) -> bool:
    """Returns whether a text with several commands has ended the transaction and begun another."""
    if ";" not in sql or not isinstance(cursor, Cursor) or not cursor.nextset():
        return False
    tags = {result.statusmessage for result in cursor.results()}
    # The caller still expects the cursor to be at its first result.
    cursor.set_result(0)
    # A rollback to a savepoint has the tag ROLLBACK too, so that tag counts only if the text may say AND CHAIN.
    return bool(tags & {"COMMIT", "BEGIN", "START TRANSACTION"}) or ("ROLLBACK" in tags and "CHAIN" in sql.upper())


active_trackers: set[StatementTracker] = set()  # one entry for each open transaction of this process


def new_label() -> str:
    """Returns a unique label for a transaction. It begins with the time, so a younger transaction has a greater one."""
    return f"{time.time_ns():016x}-{secrets.token_hex(4)}"


@contextmanager
def track_statements(aliases: Sequence[str], label: str) -> Iterator[StatementTracker]:
    """Labels and checks all statements that this thread sends to these databases."""
    tracker = StatementTracker(label)
    with ExitStack() as wrappers:
        for alias in aliases:
            wrappers.enter_context(connections[alias].execute_wrapper(tracker.execute))
        active_trackers.add(tracker)
        try:
            yield tracker
        finally:
            active_trackers.discard(tracker)
