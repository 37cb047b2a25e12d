"""A simulated node's stores: in-memory databases that can revert to any commit since their last sync.

Each store has its durable content, its current content, and one uniformly drawn commit in between. A crash leaves any
of the three. Three more faults can hit a running node:
- A store is lost, and the next `open` finds an older commit. The replica gets an error at its next step ("broken", as
  when a database server restarts). If it does not serve, it may instead silently see the older content ("reverted").
- The disk is full, and commits fail until there is room again.
- A store is damaged. Some pages fail their checksums, so some statements fail until the store is set aside.

*Invariant*: synced content and installed copies survive any crash.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import apsw

from nodes.core.engine import Store, StoreBlocked
from nodes.sql.fragments import Fragment, ShardRows
from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded
from nodes.storage.sqlite.child import ChildEngine
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.store import SqliteStore, StoreCopy
from tests.sim.checks.reference_model import require
from tests.sim.coverage import count
from txstore.errors import StoreDamaged

LOST = "the store is lost"  # the error for a replica that has the store open
DAMAGED = "counterfeit damage"


def stopped_clock() -> float:
    return 0.0


LOOP_BUDGET.clock = stopped_clock  # the choice between inline work and a worker must not depend on this machine's speed


class SimStores:
    """Implements `StoreManager` of nodes/core/engine.py, and survives restarts."""

    def __init__(self, rng: random.Random, has_space: Callable[[], bool] = lambda: True) -> None:
        self.has_space = has_space
        self.has_room_for_copies = True
        self.live: dict[str, SqliteStore] = {}
        self.durable: dict[str, bytes] = {}
        self.lost: dict[str, SqliteStore] = {}  # stores lost since the current process started
        self.damaged: dict[str, bool] = {}  # group -> whether it was set aside; kept until a new store is synced
        self._corruption_seen: set[str] = set()  # groups in which a statement hit the damage, which stops the replica
        self._commits: dict[str, int] = {}  # the number of commits since the last sync
        self._sampled_commit: dict[str, bytes] = {}  # the content after one of those commits
        self._after_reopen: dict[str, bytes] = {}  # the content that the next `open` of a lost store finds
        self._rng = rng

    def open(self, group: str) -> Store:
        if self.damaged.get(group) is False:
            count("damage found at the start")
            raise StoreDamaged(DAMAGED)
        if group not in self.live:
            self.live[group] = self._build(group, self._after_reopen.pop(group, None) or self.durable.get(group))
        return self.live[group]

    def _build(self, group: str, content: bytes | None) -> SqliteStore:
        store: SqliteStore = SimDecisionStore(self, group) if group[0] == "c" else SimEngine(self, group)
        if content is not None:
            store._main.db.deserialize("main", content)
            store._load()
        return store

    def incoming(self, group: str) -> SimIncoming:
        return SimIncoming(self, group)

    def child(self, parent: str, group: str, slots: range) -> SimChild:
        return SimChild(self, group, slots)

    def install(self, group: str, content: bytes) -> Store:
        self._durable_now(group, content)
        self.live[group] = self._build(group, content)
        return self.live[group]

    def retire(self, group: str, store: Store) -> None:
        store.close()

    def quarantine(self, group: str) -> None:
        self.drop(group, None)
        self.damaged[group] = True

    def drop(self, group: str, store: Store | None) -> None:
        self.damaged.pop(group, None)
        self._corruption_seen.discard(group)
        for stores in (self.live, self.lost):
            if (opened := stores.pop(group, None)) is not None:
                opened.close()
        for contents in (self.durable, self._sampled_commit, self._after_reopen):
            contents.pop(group, None)
        self._commits.pop(group, None)

    def sync(self, group: str, store: SqliteStore) -> bool:
        """Syncs the group's store, unless it was or will be replaced. Returns whether it did."""
        is_current = self.live.get(group) is store
        if is_current:
            if self.damaged.get(group):
                del self.damaged[group]
            self._durable_now(group, store._main.db.serialize("main"))
        return is_current

    def _durable_now(self, group: str, content: bytes) -> None:
        self.durable[group] = content
        self._commits[group] = 0
        self._sampled_commit.pop(group, None)
        self._after_reopen.pop(group, None)

    def committed(self, group: str, store: SqliteStore) -> None:
        """Keeps one of the commits since the last sync, by reservoir sampling."""
        if self.live.get(group) is store:
            self._commits[group] = self._commits.get(group, 0) + 1
            if self._rng.random() * self._commits[group] < 1:
                self._sampled_commit[group] = store._main.db.serialize("main")

    # -- faults

    def crash(self) -> None:
        """Handles a crash, in which each store may independently lose its latest commits."""
        for group, store in self.lost.items():
            if group not in self.live and not isinstance(store._main.execute, _FailingExecute):
                self._after_reopen[group] = store._main.db.serialize("main")  # this includes writes after the loss
            store.close()
        self.lost.clear()
        for group in sorted(self.live):
            if group in self.damaged:
                self.live.pop(group).close()
            elif self._rng.random() < 0.5:
                self.live.pop(group).close()
                self._revert(group)

    def _revert(self, group: str) -> bytes | None:
        if group in self._sampled_commit and self._rng.random() < 0.7:
            count("engine back to a commit since its last sync")
            self._after_reopen[group] = self._sampled_commit[group]
        return self._after_reopen.get(group) or self.durable.get(group)

    def lose(self, group: str, raises_error: bool) -> bool:
        """Loses a running node's store. With `raises_error` the replica gets an error, and otherwise just older
        content."""
        store = self.live.get(group)
        if store is None or group not in self.durable:
            return False
        self.lost[group] = self.live.pop(group)
        content = self._revert(group)
        if raises_error:
            error = self._rng.choice((apsw.IOError, apsw.FullError, apsw.CantOpenError))
            store._main.execute = _FailingExecute(error)
            count("engine lost while the node lives")
        else:
            store._roll_back()  # SQLite cannot deserialize while the evaluations' transaction is open
            store._main.db.deserialize("main", content)
            count("engine reverted while the node lives")
        return True

    def damage(self, group: str) -> bool:
        """Damages a store, whether the node is running or not. Returns whether that was possible."""
        if group in self.lost or group in self.damaged or (group not in self.live and group not in self.durable):
            return False
        count("store damaged")
        self.damaged[group] = False
        if group in self.live:
            connection = self.live[group]._main
            connection.execute = _CorruptExecute(
                connection.execute, self._rng, lambda: self._corruption_seen.add(group)
            )
        return True

    def repair(self) -> None:
        """Repairs damage that no statement has hit yet."""
        for group in [
            group
            for group, quarantined in self.damaged.items()
            if not quarantined and group not in self._corruption_seen
        ]:
            del self.damaged[group]
            if group in self.live:
                connection = self.live[group]._main
                connection.execute = connection.cursor.execute

    def close(self) -> None:
        for store in (*self.live.values(), *self.lost.values()):
            store.close()


class _FailingExecute:
    """Replaces a connection's `execute` and always fails."""

    def __init__(self, error: type[Exception]) -> None:
        self.error = error

    def __call__(self, *arguments: Any, **kwargs: Any) -> Any:
        raise self.error(LOST)


class _CorruptExecute:
    """Replaces a connection's `execute`, so that some statements hit a damaged page."""

    def __init__(self, execute: Any, rng: random.Random, on_corruption: Callable[[], None]) -> None:
        self._execute = execute
        self._rng = rng
        self._on_corruption = on_corruption

    def __call__(self, sql: str, *arguments: Any, **kwargs: Any) -> Any:
        if sql.startswith("ROLLBACK") or self._rng.random() < 0.7:
            return self._execute(sql, *arguments, **kwargs)
        count("corruption detected")
        self._on_corruption()
        error = apsw.IOError(DAMAGED)
        error.extendedresult = apsw.SQLITE_IOERR_DATA
        raise error


class _SimStore(SqliteStore):
    """The base of both simulated stores. It lives in memory and reports each commit."""

    def __init__(self, stores: SimStores, group: str) -> None:
        self._stores = stores
        self._group = group
        super().__init__(None, clock=stopped_clock)  # type: ignore[call-arg]

    def _apply(self, sql: str, params: Sequence[Any] = ()) -> None:
        if sql == "COMMIT" and not self._stores.has_space():
            count("store not written for lack of space")
            raise self._fail(apsw.FullError("database or disk is full"))
        super()._apply(sql, params)
        if not self._main.db.in_transaction:  # the statement ended a transaction or ran in autocommit
            self._stores.committed(self._group, self)

    def commit(self) -> None:
        moves = self._pending_slot != self._applied  # a commit that only forgets does not check the file's slot
        super().commit()
        if not moves:
            return
        ((slot,),) = self._main.cursor.execute("SELECT applied FROM engine_state")
        require(slot == self.applied, "10 applied slot", f"{self._group} applied {self.applied} to a file at {slot}")

    def has_room_for_copy(self) -> bool:
        return self._stores.has_room_for_copies

    def copy(self) -> StoreCopy:
        if not self.has_room_for_copy():
            raise StoreBlocked("the disk has no room for a copy")
        return super().copy()

    def sync(self) -> int:
        return self.applied if self._stores.sync(self._group, self) else 0


class SimEngine(_SimStore, SqliteEngine):
    """Without `has_quick_scans`, each scan exceeds its budget, so that small tables meet the delays of workers too."""

    has_quick_scans = False

    def read(self, fragment: Fragment, ts: int, budget_ms: float = 0) -> ShardRows:
        if budget_ms and not (fragment.point or fragment.is_narrow or self.has_quick_scans):
            raise BudgetExceeded
        return super().read(fragment, ts, budget_ms)


class SimDecisionStore(_SimStore, SqliteDecisions):
    pass


class SimIncoming:
    """Implements `Incoming` of nodes/core/engine.py."""

    def __init__(self, stores: SimStores, group: str) -> None:
        self._stores = stores
        self._group = group
        self._content = bytearray()

    def write(self, offset: int, data: bytes) -> None:
        assert offset == len(self._content), "a copy is written in order"
        self._content += data

    def seal(self) -> None:
        """Does nothing, because the copy becomes durable when it is installed."""

    def install(self) -> Store:
        return self._stores.install(self._group, bytes(self._content))

    def discard(self) -> None:
        self._content.clear()


class SimChild:
    """Implements `ChildStore` of nodes/core/engine.py."""

    def __init__(self, stores: SimStores, group: str, slots: range) -> None:
        self.path = ""
        self.slots = slots
        self._stores = stores
        self._group = group
        self._engine = ChildEngine(None, slots)

    def open(self, content: bytes) -> ChildEngine:
        self._engine._main.db.deserialize("main", content)
        self._engine._load()
        return self._engine

    def seal(self) -> None:
        if not self._stores.has_space():
            raise OSError("no space is left")
        self._engine.rebase()

    def install(self) -> Store:
        return self._stores.install(self._group, self._engine._main.db.serialize("main"))

    def discard(self) -> None:
        self._engine.close()
