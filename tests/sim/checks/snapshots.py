"""Checks that snapshots are repeatable, by reading them again later and elsewhere.

A read is repeated at its timestamp through a random gateway, during and after the faults. By then the shard's leader
may have changed or restarted. At the end, the read also runs directly on every replica that has applied enough, and on
a copy of a store like those that lagging replicas receive.

*Invariant checked* (5 in docs/architecture/overview.md#invariants): the read returns the same rows, or SnapshotTooOld
if the horizon has passed it. The order of rows is not compared. A shard refuses a plan while a name that would change
it is prepared (`may_have_any`), and the gateway then tries again. Such a read must succeed at the end.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.dispatch.reads import LeaderRead, Rows
from nodes.replicas.driver import Driver
from nodes.replicas.group import Group
from nodes.sql.fragments import Fragment, ShardRows
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.workers.tasks import decode_rows
from tests.sim.checks.reference_model import SPLITS, ReferenceModel, require
from tests.sim.coverage import count
from tests.sim.env.cluster import SimCluster
from tests.sim.env.stores import LOST, SimStores
from tests.sim.env.timeline import MS, SECOND
from tests.sim.inspection import new_request_id
from tests.sim.tracing import formatting
from txstore.errors import SnapshotTooOld, StoreError, Unavailable

if TYPE_CHECKING:
    from tests.sim.env.cluster import SimProcess

REPEATABLE = "5 same snapshot"
MAX_DURING_RUN = 12  # reads that are repeated while the run goes on
MAX_AT_END = 10
TIMEOUT_MS = 2_000


@dataclass(eq=False)
class RecordedRead:
    """An answered snapshot read.

    `slots` has the slot that a replica of each shard must have applied to see the same data. `leaders` has each shard's
    leader at the time, as (epoch, node, boot).
    """

    ts: int
    parts: dict[str, list[Fragment]]
    rows: dict[str, list[ShardRows]]
    slots: dict[str, int]
    leaders: dict[str, tuple[int, int, int]]


class SnapshotChecker:
    """Records the reads of each process. Some are repeated at a random time, and others by `check_at_end`."""

    cluster: SimCluster  # set by the first `on_start`

    def __init__(self, model: ReferenceModel, rng: random.Random) -> None:
        self.model = model
        self.rng = rng
        self.reads: list[RecordedRead] = []
        self.answered = 0
        self._postponed: list[RecordedRead] = []
        self._is_at_end = False

    # -- recording reads

    def on_start(self, process: SimProcess) -> None:
        driver = process.driver
        self.cluster = process.node.cluster
        assert driver is not None, "a running node has a driver"
        read = driver.gateway.reads.read

        async def watched(parts: dict[str, list[Fragment]], *rest: Any, **options: Any) -> tuple[int, Rows]:
            ts, rows = await read(parts, *rest, **options)
            # A refresh reads no rows. It asks whether ranges are still unchanged, which any later commit may end.
            fragments = [fragment for part in parts.values() for fragment in part]
            is_refresh = any(fragment.unchanged_since for fragment in fragments)
            # The reads for statistics look only at current versions (nodes/sql/sampling.py), and change no answer.
            is_estimate = any(fragment.snapshot_sql and not fragment.sql for fragment in fragments)
            if not is_refresh and not is_estimate:
                self._record(ts, parts, rows)
            return ts, rows

        driver.gateway.reads.read = watched  # type: ignore[method-assign]

    def _record(self, ts: int, parts: dict[str, list[Fragment]], rows: Rows) -> None:
        slots = {name: len(self.model.logs.get(name, ())) for name in parts}
        leaders = {name: self._leader_of(name) for name in parts}
        found = {name: decode_rows(each) for name, each in rows.items()}
        read = RecordedRead(ts, parts, found, slots, leaders)
        self.reads.append(read)
        if len(self.reads) <= MAX_DURING_RUN:
            rng = self.cluster.rng_for(0)
            delay = int(rng.choice((0.05, rng.uniform(0.1, 2), rng.uniform(1, 8))) * SECOND)
            self.cluster.timeline.at(delay, lambda: self.repeat_read(read, rng.choice(self.cluster.members())))

    def _leader_of(self, name: str) -> tuple[int, int, int]:
        replicas = [
            (group.served_epoch, driver.node, driver.boot)
            for driver in self.cluster.drivers()
            for group in driver.groups.values()
            if group.group == name
        ]
        return max(replicas, default=(0, 0, 0))

    # -- repeating reads through a gateway

    def repeat_read(self, read: RecordedRead, node: int) -> None:
        process = self.cluster.nodes[node].process
        if process is None or process.driver is None:
            return
        driver = process.driver
        gateway = driver.gateway

        def begin() -> None:
            number = new_request_id(driver)
            deadline = driver.now + TIMEOUT_MS // TICK_MS

            def ended(ts: int, rows: Rows, error: StoreError | None, stale: int) -> None:
                gateway.reads.running.pop(number, None)
                self._on_answer(read, node, rows, error, stale)

            run = gateway.reads.running[number] = LeaderRead(driver, number, read.parts, deadline, AsOf(read.ts), ended)
            run.begin(read.ts)
            driver.wake()

        process.execute(begin)

    def _on_answer(self, read: RecordedRead, gateway: int, rows: Rows, error: StoreError | None, stale: int) -> None:
        if isinstance(error, Unavailable) or LOST in f"{error}":
            return
        if stale == 0 and not self._is_at_end and any(each.absent for part in read.parts.values() for each in part):
            self._postponed.append(read)
            return
        self.answered += 1
        response = formatting.answer(error) if error is not None else "answered"
        self.cluster.log_event(f"repeated snapshot at {formatting.timestamp(read.ts)}: {response}", gateway, "<")
        label = f"n{gateway}"
        if error is not None or stale >= 0:
            self._require_too_old(read, list(read.parts), label, error)
            return
        for name in read.parts:
            self._require_same(read, name, decode_rows(rows[name]), label)
            epoch, node, boot = self._leader_of(name)
            before = read.leaders[name]
            if node == before[1] and boot != before[2]:
                count("snapshot repeated after a restart")
            elif epoch != before[0]:
                count("snapshot repeated after a change of leaders")
            else:
                count("snapshot repeated at its leader")

    # -- repeating reads on the stores

    def check_at_end(self, run: Callable[[int], None]) -> None:
        """Repeats a sample of the reads after the faults. `run(duration)` advances the time."""
        for read in self.reads:
            for name in read.parts:
                is_late = 0 < self.model.shards[name].split_ts < read.ts
                require(not is_late, SPLITS, f"{name} was read at {read.ts}, which is after its split")
        sample = self.rng.sample(self.reads, min(MAX_AT_END, len(self.reads))) + self._postponed
        before = self.answered
        self._is_at_end = True
        for read in sample:
            self.repeat_read(read, self.rng.choice(self.cluster.members()))
        for _ in range(20):
            if self.answered - before >= len(sample):
                break
            run(100 * MS)
        require(self.answered - before >= len(sample), "8 progress", "a repeated snapshot got no answer")
        for driver in self.cluster.drivers():
            for group in driver.groups.values():
                self._check_replica(driver, group, sample)
        self._check_copies(sample)

    def _check_replica(self, driver: Driver, group: Group, sample: list[RecordedRead]) -> None:
        if not isinstance(group.store, SqliteEngine):
            return
        group.flush()
        for read in sample:
            if group.group in read.parts and group.applied_slot >= read.slots[group.group]:
                self._check_store(read, group.group, group.store, f"the store of n{driver.node}")
                count("snapshot read at a replica")
                if group.transfer.installed:
                    count("snapshot read in an installed store")

    def _check_copies(self, sample: list[RecordedRead]) -> None:
        """Copies one store of each shard, as for a lagging replica, and repeats the reads on the installed copy."""
        stores = SimStores(random.Random(0))
        replicas = [group for driver in self.cluster.drivers() for group in driver.groups.values()]
        for name in sorted({name for read in sample for name in read.parts} - self.model.deleted):
            group = self.rng.choice([replica for replica in replicas if replica.group == name])
            copy: Any = group.store.copy()
            incoming = stores.incoming(name)
            incoming.write(0, copy.read(0, copy.size))
            incoming.seal()
            copy.close()
            restored: Any = incoming.install()
            for read in sample:
                if name in read.parts and restored.applied >= read.slots[name]:
                    self._check_store(read, name, restored, f"a copy of the store of n{group.node}")
                    count("snapshot read in a copy")
        stores.close()

    def _check_store(self, read: RecordedRead, name: str, engine: SqliteEngine, label: str) -> None:
        """Runs the read directly on an engine, in the way that a leader does."""
        try:
            fits = all(
                engine.check_version(table, version, read.ts)
                for fragment in read.parts[name]
                for table, version in fragment.tables
            )
            rows = [engine.read(fragment, read.ts) for fragment in read.parts[name]] if fits else None
        except SnapshotTooOld as error:
            self._require_too_old(read, [name], label, error)
            return
        if rows is None:
            self._require_too_old(read, [name], label, None)
        else:
            self._require_same(read, name, rows, label)

    # -- checks

    def _require_same(self, read: RecordedRead, name: str, rows: list[ShardRows], label: str) -> None:
        before, now = (_comparable(each) for each in (read.rows[name], rows))
        require(before == now, REPEATABLE, f"{name} at {read.ts}: {before} before, {now} from {label}")

    def _require_too_old(self, read: RecordedRead, names: list[str], label: str, error: StoreError | None) -> None:
        """Checks that the horizon has passed a refused read. No `error` means that its table definition is gone."""
        is_valid = error is None or isinstance(error, SnapshotTooOld)
        horizon = max(self.model.shards[name].watermarks.horizon for name in names)
        message = f"{names} at {read.ts} was readable before, but {label} reports {error!r}; the horizon is {horizon}"
        require(is_valid and horizon > read.ts, REPEATABLE, message)
        count("snapshot too old to be repeated")


def _comparable(fragments: list[ShardRows]) -> list[tuple[int, list[str]]]:
    return [(each.row_count, sorted(repr(list(map(_unordered, row))) for row in each.rows)) for each in fragments]


def _unordered(value: Any) -> Any:
    """A gathered read packs all its rows into one value."""
    return sorted(map(repr, json.loads(value))) if isinstance(value, bytes) and value.startswith(b"[[") else value
