"""Runs the clients of the failover test as threads: a load on all shards, and probes of the victim's groups.

`shard` and `transfer` probes use only the surviving nodes. The first kind writes a row on a shard that the victim
leads. The second writes that shard and another, with a key whose commit group the victim leads. `keyed` and `unkeyed`
probes write the same shard through all nodes, with and without a key.

*Invariant*: no write is repeated. An unanswered one is fenced until its status is known. Every row's value is therefore
known exactly, except for writes that never got an id (`indeterminate`).
"""

from __future__ import annotations

import time
import uuid
from collections import Counter
from dataclasses import dataclass, field
from multiprocessing.context import SpawnContext
from typing import NamedTuple

from tests.e2e.faults.clients import RESOLVE_S, ClientGroup, ClientThread
from tests.e2e.faults.observer import Collector
from tests.e2e.faults.shared_state import SharedState
from tests.support import bank
from txstore.client import Cluster
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.requests import Request, Statement, TxnState

LOAD = "load"
SHARD = "shard"
TRANSFER = "transfer"
KEYED = "keyed"
UNKEYED = "unkeyed"
PROBES = {SHARD: 4, TRANSFER: 4, KEYED: 3, UNKEYED: 3}
ROWS = 8  # per table and shard; with so few, writers run into the lost node's locks
START_BALANCE = 1_000_000_000
TABLES = (
    "CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))",
    "CREATE TABLE counters (id INT PRIMARY KEY, value BIGINT NOT NULL)",
)


class FailoverTarget(NamedTuple):
    """`victim` leads `shard` and `coordinator`, and another node leads the shard `other`. Round 0 has no target."""

    round: int = 0
    victim: int = 0
    shard: int = 0
    coordinator: int = 0
    other: int = 0


class FailoverState(SharedState):
    """`rate` is the writes per second of one load client. Above 100,000 it is effectively unlimited."""

    def __init__(self, context: SpawnContext, workers: int, shards: int) -> None:
        super().__init__(context, 1, workers, shards)
        self._target = context.Array("i", list(FailoverTarget()))
        self.rate = context.Value("d", 1.0, lock=False)

    @property
    def target(self) -> FailoverTarget:
        with self._target.get_lock():
            return FailoverTarget(*self._target)

    @target.setter
    def target(self, target: FailoverTarget) -> None:
        with self._target.get_lock():
            self._target[:] = list(target)


class Write(NamedTuple):
    """Records a finished write of the client at `worker_id`. `outcome` is as in txstore.errors, and `answered` means
    that no fence was needed. `changes` lists its effects as (table, row, amount)."""

    kind: str
    worker_id: int
    begun: float
    ended: float
    outcome: str
    answered: bool
    id: str
    changes: list[tuple[str, int, int]]
    reason: str


@dataclass
class WriterGroup(ClientGroup):
    """One process runs `load` clients, and also the probes if `probing` is set."""

    load: int = 0
    probing: bool = False
    rows: dict[int, list[int]] = field(default_factory=dict)


def rows_of(shards: int) -> dict[int, list[int]]:
    """Returns the row ids on each shard, which are the same in both tables."""
    found: dict[int, list[int]] = {shard: [] for shard in range(1, shards + 1)}
    row = 0
    while any(len(row_ids) < ROWS for row_ids in found.values()):
        row += 1
        row_ids = found[bank.account_shard(row, shards)]
        if len(row_ids) < ROWS:
            row_ids.append(row)
    return found


def create(cluster: Cluster, rows: dict[int, list[int]]) -> None:
    """Creates the tables and their rows."""
    all_ids = sorted(row for row_ids in rows.values() for row in row_ids)
    for table in TABLES:
        cluster.execute(table)
    cluster.execute(
        f"INSERT INTO accounts (id, balance) VALUES {', '.join(f'({r}, {START_BALANCE})' for r in all_ids)}"
    )
    cluster.execute(f"INSERT INTO counters (id, value) VALUES {', '.join(f'({row}, 0)' for row in all_ids)}")


class Writer(ClientThread):
    """Writes rows. `client_avoiding(victim)` returns a client that avoids that node."""

    kind = LOAD

    def __init__(self, writer_group: WriterGroup, shared: FailoverState, worker_id: int) -> None:
        super().__init__(writer_group, shared, worker_id)
        self.writer_group = writer_group
        self.failover_state = shared
        self._clusters: dict[int, Cluster] = {}

    def client_avoiding(self, victim: int) -> Cluster:
        if victim not in self._clusters:
            self._clusters[victim] = self.writer_group.client(
                *(node for node in self.writer_group.addresses if node != victim)
            )
        return self._clusters[victim]

    def random_key(self) -> uuid.UUID:
        return uuid.UUID(int=self.rng.getrandbits(128), version=4)

    def increment(self, victim: int, shard: int, key: str = "") -> None:
        row = self.rng.choice(self.writer_group.rows[shard])
        request = Request([Statement(bank.INCREMENT, [row], 1)], key=key)
        self._write(self.client_avoiding(victim), request, [("counters", row, 1)])

    def transfer(self, victim: int, shards: tuple[int, int], key: str) -> None:
        amount = self.rng.randint(1, bank.MAX_AMOUNT)
        source, target = (self.rng.choice(self.writer_group.rows[shard]) for shard in shards)
        debit, credit, _ = bank.Transfer(0, source, target, amount).statements()
        changes = [("accounts", source, -amount), ("accounts", target, amount)]
        self._write(self.client_avoiding(victim), Request([debit, credit], key=key), changes)

    def _write(self, cluster: Cluster, request: Request, changes: list[tuple[str, int, int]]) -> None:
        begun = time.monotonic()
        outcome = TxnOutcome.HAPPENED
        id = ""
        reason = ""
        try:
            reply = cluster.submit(request)
            id = reply.id
            self.shared.record_commit(reply.commit_ts)
        except StoreError as error:
            id = request.key or error.info.transaction
            outcome = error.info.outcome
            reason = f"{error.code}: {error}"
        ended = time.monotonic()
        answered = outcome != TxnOutcome.UNKNOWN
        if not answered and id:
            outcome = self._resolve_outcome(cluster, id)
        self.shared.report(
            "write", Write(self.kind, self.worker_id, begun, ended, outcome, answered, id, changes, reason)
        )

    def _resolve_outcome(self, cluster: Cluster, id: str) -> str:
        """Fences the id until the outcome is final, or reports a violation."""
        deadline = time.monotonic() + RESOLVE_S
        reason = ""
        while time.monotonic() < deadline:
            try:
                reason = cluster.fence(id, timeout=5).state
            except StoreError as error:
                reason = str(error)
            if reason in (TxnState.COMMITTED, TxnState.ABORTED):
                return TxnOutcome.HAPPENED if reason == TxnState.COMMITTED else TxnOutcome.DID_NOT_HAPPEN
            time.sleep(0.1)
        self.shared.violation(f"the status of {id} was still unknown after {RESOLVE_S} s: {reason}")
        return TxnOutcome.UNKNOWN


class LoadWriter(Writer):
    """Writes anywhere, through any node."""

    def interval(self) -> float:
        return self.rng.uniform(0.5, 1.5) / self.failover_state.rate.value

    def step(self) -> None:
        shards = self.rng.sample(sorted(self.writer_group.rows), 2)
        if self.rng.random() < 0.5:
            self.increment(0, shards[0])
        else:
            self.transfer(0, (shards[0], shards[1]), str(self.random_key()))


class FailoverProbe(Writer):
    """Writes to the round's target. It does so rapidly during a fault, to measure the recovery time."""

    def __init__(self, writer_group: WriterGroup, shared: FailoverState, worker_id: int, kind: str) -> None:
        super().__init__(writer_group, shared, worker_id)
        self.kind = kind

    def interval(self) -> float:
        return 0.02 if self.shared.fast_probing.value else 0.2

    def step(self) -> None:
        target = self.failover_state.target
        if not target.round:
            return
        if self.kind == TRANSFER:
            pair = (target.shard, target.other) if self.rng.random() < 0.5 else (target.other, target.shard)
            self.transfer(target.victim, pair, self._key(target.coordinator))
        else:
            key = str(self.random_key()) if self.kind == KEYED else ""
            self.increment(target.victim if self.kind == SHARD else 0, target.shard, key)

    def _key(self, coordinator: int) -> str:
        """Returns a new key whose commit group is that coordinator group."""
        while True:
            key = self.random_key()
            if ids.commit_group_of_key(key.bytes, min(3, len(self.writer_group.addresses))) == f"c{coordinator}":
                return str(key)


def run(writer_group: WriterGroup, shared: FailoverState) -> None:
    """Runs a client process until the test ends."""
    kinds = [LOAD] * writer_group.load
    if writer_group.probing:
        kinds += [kind for kind, count in PROBES.items() for _ in range(count)]
    workers: list[Writer] = []
    for worker_id, kind in enumerate(kinds, writer_group.first_worker):
        workers.append(
            LoadWriter(writer_group, shared, worker_id)
            if kind == LOAD
            else FailoverProbe(writer_group, shared, worker_id, kind)
        )
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()


class WriteCollector(Collector):
    """Collects the writers' results: when writes were acknowledged, and the expected value of every row."""

    def __init__(self, shared: FailoverState) -> None:
        super().__init__(shared)
        self.acknowledged: list[Write] = []  # of probes, since `reset`
        self.sums: Counter[tuple[str, int]] = Counter()  # the certain change of each (table, row)
        self.indeterminate: Counter[tuple[str, int]] = Counter()  # the possible additional change
        self.committed = 0  # writes of all kinds, since `reset`
        self.refused: Counter[str] = Counter()  # counts failed and unanswered writes by kind and reason

    def reset(self) -> None:
        self.acknowledged = []
        self.committed = 0

    def _on_write(self, write: Write) -> None:
        self.counts[f"{write.kind}, {write.outcome}"] += 1
        self.committed += write.outcome == TxnOutcome.HAPPENED
        if write.reason:
            self.refused[f"{write.kind}, {write.reason[:90]}"] += 1
        if write.kind != LOAD and write.answered and write.outcome == TxnOutcome.HAPPENED:
            self.acknowledged.append(write)
        if write.outcome in (TxnOutcome.HAPPENED, TxnOutcome.UNKNOWN):
            sums = self.sums if write.outcome == TxnOutcome.HAPPENED else self.indeterminate
            for table, row, change in write.changes:
                sums[table, row] += change

    def first(self, kind: str, since: float) -> Write | None:
        """Returns the first acknowledged write of this kind that began after `since`."""
        after = [write for write in list(self.acknowledged) if write.kind == kind and write.begun >= since]
        return min(after, key=lambda write: write.ended, default=None)

    def slowest(self, kind: str, since: float) -> Write | None:
        """Returns the latest of the clients' first such writes, or None while a client has none."""
        first: dict[int, Write] = {}
        for write in list(self.acknowledged):  # each client's writes are in order
            if write.kind == kind and write.begun >= since:
                first.setdefault(write.worker_id, write)
        return max(first.values(), key=lambda write: write.ended) if len(first) == PROBES[kind] else None

    def verify(self, table: str, values: dict[int, int], start: int) -> list[str]:
        """Describes each row with an impossible value. Unnamed writes have no key, and can only increase a value."""
        violations = []
        for row, value in values.items():
            expected = start + self.sums[table, row]
            extra = self.indeterminate[table, row]
            if not expected <= value <= expected + extra:
                violations.append(f"{table} {row} is {value}, {expected} was acknowledged, {extra} more are unknown")
        return violations
