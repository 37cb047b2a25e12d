"""Provides a fake host for one state machine. Proposed entries wait until the test applies them."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Any, TypeVar

from nodes.constants import Constants
from nodes.core.entry import Entry
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.entries import decode_coordinator_entry, decode_shard_entry
from nodes.core.txn.messages import Execute, Finish
from nodes.core.txn.participant.state_machine import Shard
from nodes.core.work import Work, WorkCallback
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from nodes.storage.sqlite.decisions import SqliteDecisions
from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.storage.bank import ROWS_AT, stopped_clock, with_accounts
from txstore.errors import ErrorInfo, StoreError
from txstore.protocol import ids

CLUSTER = b"cluster"
GATEWAY_NODE = 7
INCARNATION = (1 << 32) + 1  # the first incarnation under a leader of epoch 1
T = TypeVar("T")


class FakeHost:
    """Records all calls. The `answer_*` methods answer the oldest open request."""

    def __init__(self, group: str, node: int = 1) -> None:
        self.group = group
        self.node = node
        self.now = 0
        self.clock_ms = 100_000
        self.leader = 0
        self.refusal: ErrorInfo | None = None
        self.shortage: ErrorInfo | None = None
        self.constants = Constants()
        self.proposed: list[bytes] = []
        self.confirms: list[Callable[[bool], None]] = []
        self.timestamp_waiters: list[Callable[[int], None]] = []
        self.sent: list[tuple[int, str, Any]] = []
        self.to_leaders: list[tuple[str, Any]] = []
        self.jobs: list[Callable[[], None]] = []
        self.queued_work: list[Callable[[], None]] = []
        self.is_slow = False
        self.store: Any = None
        self.traced: list[tuple[str, bytes, Any]] = []

    def propose(self, data: bytes) -> bool:
        self.proposed.append(data)
        return True

    def read_index(self, callback: Callable[[bool], None], is_read: bool = True) -> None:
        self.confirms.append(callback)

    def is_confirmed_by(self, node: int, epoch: int) -> bool:
        return False

    def new_txn_id(self, ts: int) -> bytes:
        return new_id(ts, self.group)

    def timestamp(self, callback: Callable[[int], None]) -> None:
        self.timestamp_waiters.append(callback)

    def send(self, node: int, target: str, message: Any) -> None:
        self.sent.append((node, target, message))

    def to_leader(self, group: str, message: Any) -> None:
        self.to_leaders.append((group, message))

    def has_heard_from(self, node: int, ticks: int) -> bool:
        return False

    def in_thread(self, job: Callable[[], Any], callback: Callable[[Any, BaseException | None], None]) -> None:
        def run() -> None:
            try:
                found = job()
            except StoreError as error:
                callback(None, error)
            else:
                callback(found, None)

        self.jobs.append(run)

    def work(self, work: Work, user: int, timeout_ms: int, callback: WorkCallback) -> Callable[[], None]:
        """Queues the work. It runs as soon as the machine has handled the current event, unless `is_slow` is set."""
        cancelled: list[bool] = []

        def run() -> None:
            if not cancelled:
                try:
                    found = work.run(self.store)
                except StoreError as error:
                    callback(None, error)
                else:
                    callback(found, None)

        self.queued_work.append(run)
        return lambda: cancelled.append(True)

    def trace_event(self, step: str, txn: bytes, detail: Any = None) -> None:
        self.traced.append((step, txn, detail))

    # -- the test's side

    def answer_confirm(self, confirmed: bool = True) -> None:
        self.confirms.pop(0)(confirmed)
        self.settle()

    def answer_timestamp(self, ts: int) -> None:
        self.timestamp_waiters.pop(0)(ts)
        self.settle()

    def run_jobs(self) -> None:
        while self.jobs:
            self.jobs.pop(0)()

    def run_queued_work(self) -> None:
        """Runs all work that waits for a worker."""
        while self.queued_work:
            self.queued_work.pop(0)()

    def settle(self) -> None:
        if not self.is_slow:
            self.run_queued_work()

    def take_sent(self, kind: type[T]) -> list[T]:
        """Removes and returns the sent messages of this type."""
        found = [m for _, _, m in self.sent if isinstance(m, kind)]
        found += [m for _, m in self.to_leaders if isinstance(m, kind)]
        self.sent = [item for item in self.sent if not isinstance(item[2], kind)]
        self.to_leaders = [item for item in self.to_leaders if not isinstance(item[1], kind)]
        return found

    @property
    def is_silent(self) -> bool:
        return not self.sent and not self.to_leaders


class Replica:
    """Combines a state machine, its host and its log."""

    def __init__(self, machine: Any, host: FakeHost, decode: Callable[[bytes], Any], slot: int) -> None:
        self.machine = machine
        self.host = host
        self.decode = decode
        self.slot = slot
        self.log: list[Entry] = []

    def become_leader(self) -> None:
        """Applies a new leader's no-op, and starts serving."""
        self.append(b"")
        self.machine.become_leader()

    def append(self, *entries: bytes) -> None:
        """Applies these entries as chosen, in one batch."""
        batch = [Entry(self.slot + at, 1, data) for at, data in enumerate(entries, start=1)]
        self.slot += len(batch)
        self.log += batch
        self.machine.apply(batch)
        self.host.settle()

    def apply(self) -> list[Any]:
        """Applies all proposals, including those that they cause, and returns them decoded."""
        applied = []
        while self.host.proposed:
            data = self.host.proposed
            self.host.proposed = []
            self.append(*data)
            applied += [self.decode(one) for one in data]
        return applied

    @property
    def proposals(self) -> list[Any]:
        return [self.decode(data) for data in self.host.proposed]

    def receive(self, *messages: Any) -> None:
        for message in messages:
            self.machine.receive(GATEWAY_NODE, message)
            self.host.settle()

    def advance(self, count: int) -> None:
        for _ in range(count):
            self.host.now += 1
            self.machine.tick()
            self.host.settle()


class ShardReplica(Replica):
    """Holds s1 with the bank's accounts 1 and 2. `restarted` reopens the same store and replays the rest of the log."""

    machine: Shard

    def __init__(
        self, engine: SqliteEngine | None = None, node: int = 1, become_leader: bool = True, log: Sequence[Entry] = ()
    ) -> None:
        self.engine = engine or with_accounts(SqliteEngine(None, clock=stopped_clock), (1, 100), (2, 200))
        host = FakeHost("s1", node)
        host.store = self.engine
        super().__init__(Shard(self.engine, host), host, decode_shard_entry, self.engine.applied)
        for entry in [entry for entry in log if entry.slot > self.engine.applied]:
            self.append(entry.data)
        if become_leader:
            self.become_leader()

    def restarted(self, become_leader: bool = True) -> ShardReplica:
        return ShardReplica(self.engine, self.host.node, become_leader, self.log)

    @property
    def locks(self) -> Any:
        assert self.machine.leadership is not None
        return self.machine.leadership.participant.locks

    def balance(self, account: int) -> int:
        found = self.machine.state.evaluate([select(account)], [], 0)
        return int(found.rows[0].rows[0][1])


class CoordinatorReplica(Replica):
    machine: Coordinator

    def __init__(self, group: str = "c2", has_oracle: bool = False, log: list[Entry] | None = None) -> None:
        host = FakeHost(group)
        store = SqliteDecisions(None)
        super().__init__(Coordinator(store, host, has_oracle), host, decode_coordinator_entry, 0)
        for entry in log or []:
            self.append(entry.data)
        self.become_leader()

    def successor(self) -> CoordinatorReplica:
        """Returns a new leader that has only the chosen entries."""
        return CoordinatorReplica(self.host.group, self.machine.has_oracle, self.log)


class FakeSender:
    """Records all calls: (group or target, message) in `sent`, and (step, group) in `traced`."""

    def __init__(self, **leaders: int) -> None:
        self.node = GATEWAY_NODE
        self.now = 0
        self.leaders = leaders
        self.sent: list[tuple[str, Any]] = []
        self.traced: list[tuple[str, str]] = []

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        return self.now >= deadline

    def to_leader(self, group: str, message: Any) -> int:
        self.sent.append((group, message))
        return self.leaders[group]

    def leader_of(self, group: str) -> int:
        return self.leaders[group]

    def send(self, node: int, target: str, message: Any) -> None:
        self.sent.append((target, message))

    def trace_event(self, step: str, txn: bytes, group: str, detail: Any = None) -> None:
        self.traced.append((step, group))


# -- names and statements


def new_id(counter: int, commit_group: str = "c2") -> bytes:
    """Returns an id. A smaller counter makes an older transaction."""
    return ids.new_txn_id(5, GATEWAY_NODE, 1, counter, commit_group, CLUSTER)


def row(account: int) -> bytes:
    return keys.encode(["BIGINT"], [account])


def update(account: int, amount: int, version: int = 1) -> Fragment:
    sql = "UPDATE t2_1 SET balance = balance + ?2 WHERE id = ?1"
    locks = [Lock(2, b"", "IX"), Lock(2, row(account), "X")]
    return Fragment(0, sql, [account, amount], [(2, version)], locks, True, point=True)


def select(account: int, version: int = 1) -> Fragment:
    locks = [Lock(2, b"", "IS"), Lock(2, row(account), "S")]
    sql = "SELECT id, balance FROM t2_1 WHERE id = ?1"
    at = f"SELECT id, balance FROM ({ROWS_AT.replace('?1', '?2')}) WHERE id = ?1"
    return Fragment(0, sql, [account], [(2, version)], locks, False, at, point=True)


def execute(
    txn: bytes, *fragments: Fragment, finish: int = Finish.PREPARE, priority: bytes = b"", timeout_ms: int = 10_000
) -> Any:
    return Execute(txn, priority or ids.priority_of(txn), GATEWAY_NODE, finish, list(fragments), timeout_ms)


def one_shard(txn: bytes, *fragments: Fragment, timeout_ms: int = 10_000) -> Any:
    return execute(txn, *fragments, finish=Finish.COMMIT, timeout_ms=timeout_ms)


def step_of(
    txn: bytes,
    number: int,
    *fragments: Fragment,
    keep: int = -1,
    incarnation: int = INCARNATION,
    finish: int = Finish.KEEP_OPEN,
    saved: tuple[int, ...] = (),
) -> Execute:
    """Returns a step of an interactive transaction. By default it keeps the previous step."""
    keep = number - 1 if keep < 0 else keep
    incarnation = 0 if number == 1 else incarnation
    return Execute(
        txn, ids.priority_of(txn), GATEWAY_NODE, finish, list(fragments), 10_000, number, keep, incarnation, saved
    )
