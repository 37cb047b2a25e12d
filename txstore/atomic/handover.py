"""Lets a block that gets a lock in one database see all that the former holder has written in the others.

The commit order (coordinator.py) cannot always ensure that: the store commits first, and only one database commits
last. But whoever releases a lock is already prepared everywhere. So before a block's first statement in one database
after a statement in another, the *source*, it waits for each branch there whose transaction has ended in the source.

- If the source is the store, these are the branches that have a decision.
- Otherwise *marks* tell them. A mark is an advisory lock that a prepared branch holds for each of its siblings. Its key
  names the sibling's database and transaction id, so the source's snapshot shows whether the sibling has ended.

The block polls, because a lock wait would occupy a pooler's session. The branches that it waits for need no further
lock and no further session (`commands.prepare`), so the wait cannot be part of a deadlock. Where the source cannot say
what has ended, the block also waits for undecided branches, and recovery ends those that are late.

*Left out*: statements that bypass Django's execute wrappers, as `callproc` and `copy` do.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from zlib import crc32

from django.db import OperationalError, connections
from psycopg import ServerCursor
from psycopg.errors import LockNotAvailable
from psycopg.pq import TransactionStatus

from txstore.atomic import commands, decisions
from txstore.atomic.databases import IDENTITY, is_backend, name_of
from txstore.conf import library_cluster
from txstore.transactions import TxnScope

STORE = ""  # stands for the store among the aliases of sources
XID_RANGE = 1 << 32  # a mark has room only for the lower half of a transaction id
TIMEOUT_S = 10.0
# The pause between two polls begins at PAUSE_S, and doubles up to MAX_PAUSE_S.
PAUSE_S = 0.0005
MAX_PAUSE_S = 0.05
# This returns a row if there are prepared branches: their names, and the marks, each as `DATABASE/XID`.
PREPARED = f"""SELECT string_agg(gid, ' '), (
        SELECT string_agg(classid || '/' || objid, ' ') FROM pg_lock_status()
        WHERE pid IS NULL AND locktype = 'advisory' AND objsubid = 2 AND database = dbid)
    FROM pg_prepared_xact() JOIN pg_database ON oid = dbid
    WHERE datname = current_database() AND gid ^@ '{decisions.GID_PREFIX}' AND NOT pg_is_in_recovery() GROUP BY dbid"""
# This returns a row if the transaction holds a lock: the database, and a snapshot unless that may predate the lock.
SOURCE = f"""SELECT {IDENTITY},
        CASE current_setting('transaction_isolation') WHEN 'read committed' THEN pg_current_snapshot()::text END
    WHERE pg_current_xact_id_if_assigned() IS NOT NULL OR EXISTS (SELECT FROM pg_lock_status()
        WHERE pid = pg_backend_pid() AND locktype IN ('advisory', 'relation') AND mode <> 'AccessShareLock')"""
# These commands take no snapshot, and a query of ours before them would. The group is set for the one that locks.
_WITHOUT_SNAPSHOT = re.compile(
    r"(?>\s|/\*.*?\*/)*+(?:SET\s+TRANSACTION\b.*|(?:(LOCK)|SET|RESET|SHOW|SAVEPOINT|RELEASE|ROLLBACK)\b[^;]*[;\s]*)",
    re.IGNORECASE | re.DOTALL,
)


def mark(branch: commands.Effects) -> tuple[int, int]:
    """Returns the key of the advisory lock that the siblings of this branch hold."""
    return _database_key(branch.database), branch.xid % XID_RANGE


def _database_key(identity: str) -> int:
    """Leaves out the server's run, because a branch outlasts it. Copies share the key, which at worst adds a wait."""
    return crc32("/".join(identity.split("/")[:2]).encode())


def has_ended(xid: int, snapshot: str) -> bool:
    """Returns whether a mark's transaction had ended at this snapshot, which has the form `xmin:xmax:running,…`."""
    _, xmax, running = snapshot.split(":")
    is_older = 0 < (int(xmax) - xid) % XID_RANGE <= XID_RANGE // 2
    return is_older and all(int(other) % XID_RANGE != xid for other in running.split(",") if other)


class Handover:
    """Follows one block's statements, and delays those that could miss a write of a lock's former holder.

    `aliases` are the PostgreSQL databases, and `label` names the transaction (statements.py).
    """

    def __init__(self, aliases: Sequence[str], scope: TxnScope, label: str) -> None:
        self._scope = scope
        self._label = label
        self._sources = {alias: set[str]() for alias in aliases}  # what was used since the last wait in each database
        self._fetching = set[str]()  # these have a server-side cursor, which may lock rows at any time
        self._queried = set[str]()  # these have run a statement that takes a snapshot
        self._store_calls = ("", 0)

    @contextmanager
    def watching(self, aliases: Sequence[str]) -> Iterator[None]:
        """Follows the statements that this thread sends to these databases, which may include the store."""
        with ExitStack() as wrappers:
            for alias in aliases:
                wrappers.enter_context(connections[alias].execute_wrapper(self._execute))
            yield

    def _execute(self, execute: Any, sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        connection = context["connection"]
        source = STORE if is_backend(connection.alias) else connection.alias
        command = _WITHOUT_SNAPSHOT.fullmatch(str(sql))
        if source != STORE and not (command and commands.is_used(connection)):
            self.wait(source, TIMEOUT_S)
        if not command:
            self._queried.add(source)
        if not command or command[1] or ";" in command[0]:
            self._add_source(source)
        if isinstance(context["cursor"].cursor, ServerCursor):
            self._fetching.add(source)
        return execute(sql, params, many, context)

    def _add_source(self, source: str) -> None:
        for sources in self._sources.values():
            sources.add(source)

    def wait(self, alias: str, timeout_s: float) -> None:
        """Waits until this database shows what was written under the block's locks. Raises OperationalError if late.

        Before the first statement there, it runs outside the transaction, whose snapshot thus follows the wait.
        """
        if self._scope.has_begun and (calls := (self._scope.txn.id, self._scope.txn.call_count)) != self._store_calls:
            self._store_calls = calls
            self._add_source(STORE)
        sources = (self._sources[alias] | self._fetching) - {alias}
        if not sources or _status(alias) not in (TransactionStatus.IDLE, TransactionStatus.INTRANS):
            return
        names, marks = self._prepared(alias)
        awaited = {mark for source in sources for mark in self._ended(source, names, marks)} if names else set()
        deadline = time.monotonic() + timeout_s
        pause_s = PAUSE_S
        while awaited:
            if time.monotonic() > deadline:
                message = (
                    f"a distributed transaction that may have held this one's locks is prepared in {name_of(alias)} and"
                    " not settled (see `manage.py settle_prepared`); the statement was not executed"
                )
                raise OperationalError(message) from LockNotAvailable(message)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
            awaited &= set().union(*self._prepared(alias))
        self._sources[alias].clear()

    def _prepared(self, alias: str) -> tuple[list[str], list[str]]:
        """Returns the names of the branches that are prepared in this database, and their marks."""
        names, marks = self._ask(alias, PREPARED) or ("", "")
        return names.split(), marks.split()

    def _ended(self, source: str, names: list[str], marks: list[str]) -> list[str]:
        """Returns the names or marks of the transactions that may have passed a lock in `source` to this block."""
        if source == STORE:
            return decisions.decided(library_cluster(), names)
        if source not in self._queried or _status(source) != TransactionStatus.INTRANS:
            return names  # a query would fail there, or take the transaction's snapshot too early
        if not (row := self._ask(source, SOURCE)):
            return []
        identity, snapshot = row
        prefix = f"{_database_key(identity)}/"
        siblings = [mark for mark in marks if mark.startswith(prefix)]
        return [mark for mark in siblings if not snapshot or has_ended(int(mark.removeprefix(prefix)), snapshot)]

    def _ask(self, alias: str, sql: str) -> list[str]:
        # deadlocks.py recognizes a session by the label in its latest statement.
        return commands.ask(connections[alias], f"/*txstore:{self._label}*/ {sql}")


def _status(alias: str) -> TransactionStatus:
    return TransactionStatus(connections[alias].connection.info.transaction_status)
