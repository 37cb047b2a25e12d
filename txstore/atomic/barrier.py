"""Lets a block that gets a lock in one database see all that the former holder has written in the others.

The commit order (coordinator.py) cannot always ensure that: the store commits first, and only one database commits
last. But whoever releases a lock is already prepared everywhere. So before a block's first statement in one database
after a statement in another, the *source*, it waits for each branch there whose transaction has ended in the source.

- If the source is the store, these are the branches that have a decision.
- If it is a named lock, these are all branches, because a decision may arrive after the end of a lease.
- Otherwise *marks* tell them. A mark is an advisory lock that a prepared branch holds for each of its siblings. Its key
  names the sibling's database and transaction id, so the source's snapshot shows whether the sibling has ended.

The block polls, because a lock wait would occupy a pooler's session. The branches that it waits for need no further
lock and no further session (`commands.prepare`), so the wait cannot be part of a deadlock. Where the source cannot say
what has ended, the block also waits for undecided branches, and recovery ends those that are late.

Django's execute wrappers show the text of most statements. The others, such as those of `callproc`, `copy` and a
server-side cursor's fetches, show only when psycopg takes the connection's mutex.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from zlib import crc32

from django.db import OperationalError, connections
from psycopg.errors import LockNotAvailable
from psycopg.pq import TransactionStatus

from txstore.atomic import commands, decisions
from txstore.atomic.databases import IDENTITY, is_backend, name_of
from txstore.client.blocking import acquired_locks
from txstore.conf import library_cluster
from txstore.transactions import TxnScope

STORE = ""  # stands for the store among the aliases of sources
NAMED_LOCKS = " "  # and this stands for its named locks
XID_RANGE = 1 << 32  # a mark has room only for the lower half of a transaction id
TIMEOUT_S = 10.0
# The pause between two polls begins at PAUSE_S, and doubles up to MAX_PAUSE_S.
PAUSE_S = 0.0005
MAX_PAUSE_S = 0.05
_THIS_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())"
# This returns the names of the prepared branches. It runs at each change of the database, so it is quick to plan.
NAMES = f"""SELECT string_agg(gid, ' ') FROM pg_prepared_xact()
    WHERE dbid = {_THIS_DATABASE} AND gid ^@ '{decisions.GID_PREFIX}' AND NOT pg_is_in_recovery()"""
# This returns their marks, each as `DATABASE/XID`.
MARKS = f"""SELECT string_agg(concat(classid, '/', objid), ' ') FROM pg_lock_status()
    WHERE pid IS NULL AND locktype = 'advisory' AND objsubid = 2 AND database = {_THIS_DATABASE}"""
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


class _ObservedMutex:
    """Stands in for the mutex of a psycopg connection, and calls `before` whenever a command is about to take it."""

    def __init__(self, mutex: Any, before: Callable[[], None]) -> None:
        self._mutex = mutex
        self._before = before
        self.locked = mutex.locked

    def __enter__(self) -> None:
        self._before()
        self._mutex.acquire()

    def __exit__(self, *_: object) -> None:
        self._mutex.release()


class ReadBarrier:
    """Follows one block's statements, and delays those that could miss a write of a lock's former holder.

    `aliases` are the PostgreSQL databases, and `label` names the transaction (statements.py).
    """

    def __init__(self, aliases: Sequence[str], scope: TxnScope, label: str) -> None:
        self._scope = scope
        self._label = label
        self._sources = {alias: set[str]() for alias in aliases}  # what was used since the last wait in each database
        self._connections: dict[str, Any] = {}  # Django's connection of each source
        self._followed = set[str]()  # the commands that these sources now run are known already
        self._queried = set[str]()  # these are known to have run a statement that takes a snapshot
        self._store_calls = ("", 0)
        self._named_locks: tuple[object, ...] = ()

    @contextmanager
    def watching(self, aliases: Sequence[str]) -> Iterator[None]:
        """Follows the statements that this thread sends to these databases, which may include the store."""
        with ExitStack() as hooks:
            for alias in aliases:
                source = STORE if is_backend(alias) else alias
                self._connections[source] = connections[alias]
                hooks.enter_context(connections[alias].execute_wrapper(partial(self._execute, source)))
                driver = connections[alias].connection
                hooks.callback(setattr, driver, "lock", driver.lock)
                driver.lock = _ObservedMutex(driver.lock, partial(self._on_command, source))
            yield

    def _execute(self, source: str, execute: Any, sql: Any, *arguments: Any) -> Any:
        command = _WITHOUT_SNAPSHOT.fullmatch(str(sql))
        if source != STORE and not (command and commands.is_used(self._connections[source])):
            self.wait(source, TIMEOUT_S)
        if not command:
            self._queried.add(source)
        if not command or command[1] or ";" in command[0]:
            self._add_source(source)
        with self._following(source):
            return execute(sql, *arguments)

    def _on_command(self, source: str) -> None:
        """Runs before psycopg uses the connection. A command whose text is unknown may both read and lock."""
        if source in self._followed:
            return
        if source != STORE:
            self.wait(source, TIMEOUT_S)
        self._add_source(source)

    @contextmanager
    def _following(self, source: str) -> Iterator[None]:
        self._followed.add(source)
        try:
            yield
        finally:
            self._followed.discard(source)

    def _add_source(self, source: str) -> None:
        for alias, sources in self._sources.items():
            if alias != source:
                sources.add(source)

    def _add_client_sources(self) -> None:
        """Notes what the block has done through the store's Python client since the last call."""
        if self._scope.has_begun and (calls := (self._scope.txn.id, self._scope.txn.call_count)) != self._store_calls:
            self._store_calls = calls
            self._add_source(STORE)
        if (locks := acquired_locks.get()) is not self._named_locks:
            self._named_locks = locks
            if any(lock.is_held for lock in locks):
                self._add_source(NAMED_LOCKS)

    def wait(self, alias: str, timeout_s: float) -> None:
        """Waits until this database shows what was written under the block's locks. Raises OperationalError if late.

        Before the first statement there, it runs outside the transaction, whose snapshot thus follows the wait.
        """
        self._add_client_sources()
        sources = self._sources[alias]
        if not sources or self._status(alias) not in (TransactionStatus.IDLE, TransactionStatus.INTRANS):
            return
        awaited: dict[str, set[str]] = {NAMES: set(), MARKS: set()}  # by the query that lists them
        if names := self._list(alias, NAMES):
            for source in sources:
                query, ended = self._ended(source, alias, names)
                awaited[query].update(ended)
        deadline = time.monotonic() + timeout_s
        pause_s = PAUSE_S
        for query, remaining in awaited.items():
            while remaining:
                if time.monotonic() > deadline:
                    message = (
                        "a distributed transaction that may have held this one's locks is prepared in"
                        f" {name_of(alias)} and not settled (see `manage.py settle_prepared`); the statement was not"
                        " executed"
                    )
                    raise OperationalError(message) from LockNotAvailable(message)
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
                remaining.intersection_update(self._list(alias, query))
        # A statement that is still running, such as a stream, may take further locks.
        self._sources[alias] = {source for source in sources if self._status(source) == TransactionStatus.ACTIVE}

    def _ended(self, source: str, alias: str, names: list[str]) -> tuple[str, list[str]]:
        """Finds those of the branches `names` in `alias` that may have passed a lock in `source` to this block.

        Returns NAMES and their names, or MARKS and their marks.
        """
        if source == STORE:
            return NAMES, decisions.decided(library_cluster(), names)
        if source not in self._queried or self._status(source) != TransactionStatus.INTRANS:
            return NAMES, names  # a query would fail there, or take the transaction's snapshot too early
        if not (row := self._ask(source, SOURCE)):
            return NAMES, []
        identity, snapshot = row
        prefix = f"{_database_key(identity)}/"
        siblings = [mark for mark in self._list(alias, MARKS) if mark.startswith(prefix)]
        return MARKS, [mark for mark in siblings if not snapshot or has_ended(int(mark.removeprefix(prefix)), snapshot)]

    def _list(self, alias: str, query: str) -> list[str]:
        """Returns the items that the query NAMES or MARKS finds in this database."""
        return " ".join(self._ask(alias, query)).split()

    def _ask(self, alias: str, sql: str) -> list[str]:
        with self._following(alias):
            # deadlocks.py recognizes a session by the label in its latest statement.
            return commands.ask(self._connections[alias], f"/*txstore:{self._label}*/ {sql}")

    def _status(self, source: str) -> TransactionStatus:
        """Returns the state of the source's connection. It is ACTIVE all through an `executemany`."""
        if source not in self._connections:
            return TransactionStatus.UNKNOWN
        driver = self._connections[source].connection
        return TransactionStatus.ACTIVE if driver.lock.locked() else TransactionStatus(driver.info.transaction_status)
