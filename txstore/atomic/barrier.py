"""Lets a block that gets a lock in one database see all that the former holder has written in the others.

The commit order (coordinator.py) cannot always ensure that: the store commits first, and only one database commits
last. But whoever releases a lock is already prepared everywhere. So before a block's first statement in one database
after a statement in another, the *source*, it waits for each branch there whose transaction has ended in the source.

- If the source is the store, these are the branches that have a decision.
- Otherwise *sibling locks* tell them. Each is an advisory lock that a prepared branch holds for each of its siblings.
  Its key names the sibling's database and transaction id, so the source's snapshot shows whether the sibling has ended.

An *outside lock* belongs to none of the block's transactions: a named lock, a session's advisory lock, or any lock in a
further database (sessions.py). A crash releases it at any step, even while the decision is on its way. So a block that
holds one waits for all branches. Its own branches get a special sibling lock, for which the holder of any lock waits.

The block polls, because a lock wait would occupy a pooler's session. The branches that it waits for need no further
lock and no further session (`commands.prepare`), so the wait cannot be part of a deadlock. Where the source cannot say
what has ended, the block also waits for undecided branches, and recovery ends those that are late.

Django's execute wrappers show the text of most statements. The others, such as those of `callproc`, `copy` and a
server-side cursor's fetches, show only when psycopg takes the connection's mutex.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from zlib import crc32

from django.db import OperationalError, connections
from psycopg.errors import LockNotAvailable
from psycopg.pq import TransactionStatus

from txstore.atomic import commands, decisions, sessions
from txstore.atomic.databases import IDENTITY, is_backend, name_of
from txstore.client.blocking import acquired_locks
from txstore.conf import library_cluster
from txstore.protocol.timing import ExponentialDelay
from txstore.transactions import TxnScope

STORE = ""  # stands for the store among the aliases of sources
OUTSIDE = " "  # and this stands for the outside locks
OUTSIDE_KEY = 0  # takes the place of the database in the special sibling lock
XID_RANGE = 1 << 32  # a sibling lock has room only for the lower half of a transaction id
TIMEOUT_S = 10.0
# The pause between two polls begins at PAUSE_S, and doubles up to MAX_PAUSE_S.
PAUSE_S = 0.0005
MAX_PAUSE_S = 0.05
# This returns the names of the prepared branches, and their sibling locks, each as `DATABASE/XID`. It runs at each
# change of the database, so it is quick to plan, and reads the locks only if there is a branch.
BRANCHES = f"""SELECT string_agg(gid, ' '), (SELECT string_agg(concat(classid, '/', objid), ' ') FROM pg_lock_status()
        WHERE pid IS NULL AND objsubid = 2 AND locktype = 'advisory' AND database = dbid)
    FROM pg_prepared_xact() WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND gid ^@ '{decisions.GID_PREFIX}' AND NOT pg_is_in_recovery() GROUP BY dbid"""
# This returns a row if the transaction holds a lock: the database, and a snapshot unless that may predate the lock.
SOURCE = f"""SELECT {IDENTITY},
        CASE current_setting('transaction_isolation') WHEN 'read committed' THEN pg_current_snapshot()::text END
    WHERE {sessions.HOLDS_LOCKS}"""
# This finds the calls that take an advisory lock. The group is set if that belongs to the transaction.
_ADVISORY_LOCK = re.compile(r"advisory(_xact)?_lock")
# These commands take no snapshot, and a query of ours before them would. The group is set for the one that locks.
_WITHOUT_SNAPSHOT = re.compile(
    r"(?>\s|/\*.*?\*/)*+(?:SET\s+TRANSACTION\b.*|(?:(LOCK)|SET|RESET|SHOW|SAVEPOINT|RELEASE|ROLLBACK)\b[^;]*[;\s]*)",
    re.IGNORECASE | re.DOTALL,
)


def sibling_key(branch: commands.Effects) -> tuple[int, int]:
    """Returns the key of the advisory lock that the siblings of this branch hold."""
    return _database_key(branch.database), branch.xid % XID_RANGE


def _database_key(identity: str) -> int:
    """Leaves out the server's run, because a branch outlasts it. Copies share the key, which at worst adds a wait."""
    return crc32("/".join(identity.split("/")[:2]).encode())


def has_ended(xid: int, snapshot: str) -> bool:
    """Returns whether a sibling lock's transaction had ended at this snapshot, which has the form
    `xmin:xmax:running,…`."""
    _, xmax, running = snapshot.split(":")
    is_older = 0 < (int(xmax) - xid) % XID_RANGE <= XID_RANGE // 2
    return is_older and all(int(other) % XID_RANGE != xid for other in running.split(",") if other)


class ReadBarrier:
    """Follows one block's statements, and delays those that could miss a write of a lock's former holder.

    `aliases` are the PostgreSQL databases, and `label` names the transaction (statements.py). It must be
    created before the transactions begin. Only if it `asks_sessions` does it know of the outside locks in databases.
    """

    def __init__(self, aliases: Sequence[str], scope: TxnScope, label: str, asks_sessions: bool) -> None:
        self._scope = scope
        self._label = label
        self._sources = {alias: set[str]() for alias in aliases}  # what was used since the last wait in each database
        self._connections: dict[str, Any] = {}  # Django's connection of each source
        self._followed = set[str]()  # the commands that these sources now run are known already
        self._queried = set[str]()  # these are known to have run a statement that takes a snapshot
        self._store_calls = ("", 0)
        self._named_locks: tuple[object, ...] = ()
        self._asks_sessions = asks_sessions
        self._has_outside_locks = False
        # For each source, this says whether the locks that its statements name all belong to the transaction.
        self._names_only_own_locks: dict[str, bool] = {}
        for connection in sessions.open_connections() if asks_sessions else ():
            if sessions.holds_locks(connection):
                self._add_source(OUTSIDE)

    @contextmanager
    def watching(self, aliases: Sequence[str]) -> Iterator[None]:
        """Follows the statements that this thread sends to these databases, which may include the store."""
        with ExitStack() as hooks:
            for alias in aliases:
                source = STORE if is_backend(alias) else alias
                self._connections[source] = connections[alias]
                hooks.enter_context(connections[alias].execute_wrapper(partial(self._execute, source)))
                mutex = sessions.observed(connections[alias])
                hooks.callback(setattr, mutex, "before", None)
                mutex.before = partial(self._on_command, source)
            yield

    def sibling_keys(self, effects: Mapping[str, commands.Effects]) -> dict[str, list[tuple[int, int]]]:
        """Returns the sibling locks that each branch must hold, by its alias. All `effects` must have a transaction
        id."""
        self._add_client_sources()
        # PostgreSQL does not show whether an advisory lock belongs to the session, so only a statement's text tells.
        named = [alias for alias, done in effects.items() if done.locks == commands.Locks.NAMED]
        is_outside = self._has_outside_locks or not all(map(self._names_only_own_locks.get, named))
        sibling_keys = {
            alias: [sibling_key(done) for other, done in effects.items() if other != alias] for alias in effects
        }
        if is_outside:
            for alias, done in effects.items():
                sibling_keys[alias].append((OUTSIDE_KEY, done.xid % XID_RANGE))
        return sibling_keys

    def note_unlocked(self, effects: Mapping[str, commands.Effects]) -> None:
        """Spares the next block its questions to those sessions that this one, which has ended, leaves unlocked."""
        for alias in self._sources:
            done = effects.get(alias)
            is_unlocked = done is None or (done.database and done.locks != commands.Locks.NAMED)
            if is_unlocked and not self._has_outside_locks and connections[alias].connection:
                sessions.observed(connections[alias]).holds_locks = False

    def _execute(self, source: str, execute: Any, sql: Any, *arguments: Any) -> Any:
        text = str(sql)
        command = _WITHOUT_SNAPSHOT.fullmatch(text)
        if source != STORE and not (command and commands.is_used(self._connections[source])):
            self.wait(source, TIMEOUT_S)
        if not command:
            self._queried.add(source)
        if not command or command[1] or ";" in command[0]:
            self._add_source(source)
        if command and command[1]:
            self._names_only_own_locks.setdefault(source, True)
        if source != STORE and (calls := _ADVISORY_LOCK.findall(text.lower())):
            self._names_only_own_locks[source] = all(calls) and self._names_only_own_locks.get(source, True)
            self._sources[source].add(source)  # a session's lock also passes on within its own database
        with self._following(source):
            return execute(sql, *arguments)

    def _on_command(self, source: str) -> None:
        """Runs before psycopg uses the connection. A command whose text is unknown may both read and lock."""
        if source in self._followed:
            return
        if source != STORE:
            self.wait(source, TIMEOUT_S)
            self._sources[source].add(source)
        self._add_source(source)

    @contextmanager
    def _following(self, source: str) -> Iterator[None]:
        self._followed.add(source)
        try:
            yield
        finally:
            self._followed.discard(source)

    def _add_source(self, source: str) -> None:
        self._has_outside_locks |= source == OUTSIDE
        for alias, sources in self._sources.items():
            if alias != source:
                sources.add(source)

    def _add_client_sources(self) -> None:
        """Notes what the block has done since the last call, through the store's client or in further databases."""
        if self._scope.has_begun and (calls := (self._scope.txn.id, self._scope.txn.call_count)) != self._store_calls:
            self._store_calls = calls
            self._add_source(STORE)
        if (locks := acquired_locks.get()) is not self._named_locks:
            self._named_locks = locks
            if any(lock.is_held for lock in locks):
                self._add_source(OUTSIDE)
        for connection in sessions.open_connections() if self._asks_sessions else ():
            is_further = connection not in self._connections.values()
            if is_further and sessions.observed(connection).holds_locks is None and sessions.holds_locks(connection):
                self._add_source(OUTSIDE)

    def wait(self, alias: str, timeout_s: float) -> None:
        """Waits until this database shows what was written under the block's locks. Raises OperationalError if late.

        Before the first statement there, it runs outside the transaction, whose snapshot thus follows the wait.
        """
        self._add_client_sources()
        sources = self._sources[alias]
        if not sources or self._status(alias) not in (TransactionStatus.IDLE, TransactionStatus.INTRANS):
            return
        names, sibling_keys = self._branches(alias)
        awaited = {item for source in sources if names for item in self._ended(source, alias, names, sibling_keys)}
        deadline = time.monotonic() + timeout_s
        pause = ExponentialDelay(PAUSE_S, MAX_PAUSE_S)
        while awaited:
            if time.monotonic() > deadline:
                message = (
                    f"a distributed transaction that may have held this one's locks is prepared in {name_of(alias)}"
                    " and not settled (see `manage.py settle_prepared`); the statement was not executed"
                )
                raise OperationalError(message) from LockNotAvailable(message)
            time.sleep(pause.seconds)
            pause.double()
            names, sibling_keys = self._branches(alias)
            awaited.intersection_update([*names, *sibling_keys])
        # A statement that is still running, such as a stream, may take further locks.
        self._sources[alias] = {source for source in sources if self._status(source) == TransactionStatus.ACTIVE}

    def _ended(self, source: str, alias: str, names: list[str], sibling_keys: list[str]) -> list[str]:
        """Returns the names or sibling locks of the branches in `alias` that may have passed on a lock in `source`."""
        outside = [key for key in sibling_keys if key.startswith(f"{OUTSIDE_KEY}/")]
        if source == alias:
            return outside
        if source == STORE:
            return outside + decisions.decided(library_cluster(), names)
        if source not in self._queried or self._status(source) != TransactionStatus.INTRANS:
            return names  # a query would fail there, or take the transaction's snapshot too early
        if not sibling_keys or not (row := self._ask(source, SOURCE)):
            return []
        identity, snapshot = row
        prefix = f"{_database_key(identity)}/"
        siblings = [key for key in sibling_keys if key.startswith(prefix)]
        ended = [key for key in siblings if not snapshot or has_ended(int(key.removeprefix(prefix)), snapshot)]
        return outside + ended

    def _branches(self, alias: str) -> tuple[list[str], list[str]]:
        """Returns the names and the sibling locks of the branches that are prepared in this database."""
        names, sibling_keys = self._ask(alias, BRANCHES) or ("", "")
        return names.split(), sibling_keys.split()

    def _ask(self, alias: str, sql: str) -> list[str]:
        with self._following(alias):
            # deadlocks.py recognizes a session by the label in its latest statement.
            return commands.ask(self._connections[alias], f"/*txstore:{self._label}*/ {sql}")

    def _status(self, source: str) -> TransactionStatus:
        connection = self._connections.get(source)
        return TransactionStatus.UNKNOWN if connection is None else sessions.status(connection)
