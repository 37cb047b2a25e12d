"""Copies the disks of nodes at random moments of a full simulation, and rebuilds the cluster from them.

The simulation goes on, so its reference model ends with the true history. A rebuilt shard must equal one that has
applied only the transactions of that history up to the recovery point, and was never rewound.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD, Constants
from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX
from nodes.core.txn.entries import decode_decision, decode_outcome, decode_shard_entry
from nodes.core.txn.messages import decode_key_record
from nodes.core.txn.participant import spilling
from nodes.core.txn.participant.state import ShardState
from nodes.messages import RecoveryPoint
from nodes.replicas.loader import create_system_tables
from nodes.replicas.recovery_points import RecoveryPoints
from nodes.sql import sequences
from nodes.sql.schema import EntryKind, SequenceState, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite import rewind
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.storage.sqlite.split import CopySlots
from tests.sim import coverage
from tests.sim.checks.reference_model import Violation, require
from tests.sim.env.cluster import SimCluster, recovery_point_in
from tests.sim.env.timeline import SECOND
from tests.sim.faults import FAULT_PHASE
from tests.sim.simulation import Simulation
from tests.sim.survivors import DiskCopy, Recovered, started_alone
from tests.sim.workloads import growth
from tests.sim.workloads.operations import ACCOUNTS, Operation, Steps, as_received
from txstore.protocol import ids
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow

PROFILES = ("mixed", "laggard", "network", "crash", "partition", "members", "turnover", "disk", "clocks", "shop")
COPIES = 40
SKIPPED = 1_000


class Disasters:
    """`seen` counts the situations that the recoveries have met."""

    def __init__(self, seed: int, profile: str) -> None:
        self.simulation = Simulation(seed, profile)
        self.rng = random.Random(seed)
        self.model, self.cluster = self.simulation.model, self.simulation.cluster
        self.copies: list[list[DiskCopy]] = []  # the survivors of each disaster
        self.seen = Counter[str]()
        for _ in range(COPIES):
            self.cluster.timeline.at(self.rng.randint(SECOND, FAULT_PHASE + 2 * SECOND), self._copy)
        for group in ("c1", *self.rng.choices(self.cluster.initial_groups(), k=2)):
            self.cluster.timeline.at(self.rng.randint(2 * SECOND, 6 * SECOND), partial(self._lag, group))
        with closing(self.cluster), coverage.counting():
            self.simulation.run()
            self.cluster.run(2 * SECOND)
            # Two nodes are lost. The others have each group between them, even if the cluster has grown.
            members = sorted(self.cluster.members())
            survivors = members[2:] or members[-1:]
            self.at_rest = [DiskCopy(self.cluster.nodes[number], self.rng) for number in survivors]

    def _lag(self, name: str) -> None:
        """For a while, one follower gets heartbeats but no entries."""
        timeline = self.cluster.timeline
        replicas = [driver.groups.get(ids.group_code(name)) for driver in self.cluster.drivers()]
        followers = [each for each in replicas if each is not None and not each.log.is_leader]
        if not followers or not self.simulation.setup_ts:
            return
        follower = self.rng.choice(followers)
        until = timeline.now + self.rng.randint(SECOND, 3 * SECOND)

        def receive_log(sender: int, message: Any, receive: Any = follower.receive_log) -> None:
            if timeline.now >= until or not hasattr(message, "entries"):
                receive(sender, message)

        follower.receive_log = receive_log

    def _copy(self) -> None:
        members = self.cluster.members()
        numbers = self.rng.sample(members, min(len(members), self.rng.choice((1, 2, 2))))
        nodes = [self.cluster.nodes[number] for number in numbers]
        if sound := [node for node in nodes if not node.disk.is_damaged and not node.stores.damaged]:
            self.copies.append([DiskCopy(node, self.rng) for node in sound])

    def check_copies(self, starts: int) -> None:
        """Also starts some of the rebuilt clusters that have lost transactions."""
        for copies in self.copies:
            rebuilt = Recovered(copies)
            with closing(rebuilt.stores):
                if rebuilt.rebuild.obstacle:
                    self.seen["refused"] += 1
                    continue
                self.seen["later together"] += rebuilt.ts > max(copy.point.ts for copy in copies)
                self._rewind(rebuilt)
                if rebuilt.lost and rebuilt.ts > self.simulation.setup_ts and self.seen["served"] < starts:
                    self._check_serves(rebuilt)

    def check(self) -> Counter[str]:
        self.check_copies(starts=2)
        rebuilt = self._rewind(Recovered(self.at_rest))
        assert not rebuilt.lost
        assert rebuilt.ts >= self.model.max_commit_ts
        self._check_serves(rebuilt)
        return self.seen

    def _rewind(self, rebuilt: Recovered) -> Recovered:
        stores = rebuilt.stores.live
        retired = rebuilt.rebuild._map.retired
        shards = {name: store for name, store in stores.items() if isinstance(store, SqliteEngine)}
        situations = {each for engine in shards.values() for each in _situations(engine, rebuilt.ts)}
        drawn = {name: _sequences(engine) for name, engine in shards.items()}
        largest_ts = max(each.watermarks.largest_ts for each in shards.values())
        rebuilt.rewind(SKIPPED)
        self.seen.update(["rebuilt", *situations])
        self.seen.update(["split undone" for name in shards if name not in stores and int(name[1:]) not in retired])
        self.seen.update(["split kept" if f"s{each}" in stores else "parent deleted" for each in retired])
        shards = {name: engine for name, engine in shards.items() if name in stores}
        kept = {txn for txn, ts in self.model.committed.items() if ts <= rebuilt.ts}
        for name, engine in shards.items():
            with closing(self._shard_with_only(name, kept)) as expected:
                require(_contents(engine) == _contents(expected), "prefix", f"{name} differs from the history")
                now = _sequences(engine)
                for table, state in (*drawn[name].items(), *_sequences(expected).items()):
                    assert (
                        table not in now
                        or ids.group_code(name) in retired
                        or sequences.is_ahead(table, now[table], state)
                    )
        self._check_outcomes(stores, kept, retired)
        assert kept.isdisjoint(txn for txn, ts in rebuilt.lost.items() if ts or not rebuilt.rebuild.forgotten)
        assert stores["c1"].watermarks().reserved > max(largest_ts, rebuilt.ts)
        return rebuilt

    def _shard_with_only(self, name: str, txns: set[bytes]) -> SqliteEngine:
        engine = SqliteEngine(None)
        if name == SYSTEM_SHARD:
            create_system_tables(engine)
        shards = ShardMap(self.simulation.shards)
        code = ids.group_code(name)
        if shards.parent_of(code):
            with closing(self._shard_with_only(f"s{shards.parent_of(code)}", txns)) as parent:
                slots = shards.slots_of(code)
                engine._main.db.deserialize("main", CopySlots("", slots.start, slots.stop).run(parent))
            engine._load()
        log = [each.data for each in self.model.logs[name] if each.data[:1] not in (b"", CONFIG_CHANGE_PREFIX)]
        chosen = [data for data in log if getattr(decode_shard_entry(data), "txn", None) in txns]
        state = ShardState(name, engine)
        state.apply([Entry(slot, 1, data) for slot, data in enumerate(chosen, engine.applied + 1)])
        state.flush()
        return engine

    def _check_outcomes(self, stores: dict[str, Any], kept: set[bytes], retired: tuple[int, ...]) -> None:
        """The status of a transaction, and its idempotency key, must agree with the rows."""
        for txn in self.model.committed:
            is_anchored = bool(ids.anchor_of(txn)) and txn not in self.model.decisions
            group = ids.anchor_of(txn) if is_anchored else ids.commit_group_of(txn)
            if (store := stores.get(group)) is None:
                require(txn not in kept or ids.group_code(group) in retired, "prefix", f"{group} is missing")
                continue
            if isinstance(store, SqliteEngine):
                record = store.outcome(txn, True)
                decode = decode_outcome
                watermarks = store.watermarks
            else:
                record = store.decision(txn)
                decode = decode_decision
                watermarks = store.watermarks()
            if record is not None or ids.time_of(txn) > watermarks.outcome_horizon:
                is_committed = record is not None and decode(record).commit
                require(is_committed == (txn in kept), "prefix", f"{txn.hex()} has the wrong status")
        for store in [store for name, store in stores.items() if name[0] == "c"]:
            bound = {decode_key_record(record).txn for (record,) in store._main.read("SELECT record FROM client_key")}
            assert bound <= {b"", *kept}

    def _check_serves(self, rebuilt: Recovered) -> None:
        """Starts the survivor alone, and writes to all accounts and to the catalog."""
        self.seen["served"] += 1
        with serving_alone(rebuilt, self.simulation) as run:
            for steps in ([("add", [each, 1]) for each in range(ACCOUNTS)], [("create", ["afterwards"])]):
                assert run(steps).commit_ts > max([rebuilt.ts, *rebuilt.lost.values()])


@contextmanager
def serving_alone(rebuilt: Recovered, old: Simulation) -> Iterator[Callable[[Steps], Reply]]:
    with started_alone(rebuilt, old.cluster) as cluster:

        def run(steps: Steps) -> Reply:
            request = Operation(0, steps, rebuilt.node, False, False, 8_000).request
            replies = list[Any]()
            cluster.drivers()[0].gateway.submit(request, 0, False, b"", lambda _: None, replies.append)
            while not replies:
                cluster.run(SECOND // 10)
            assert isinstance(replies[0], Reply), replies
            return as_received(replies[0])

        yield run


def _situations(engine: SqliteEngine, ts: int) -> Iterator[str]:
    lifetimes = engine.lifetimes()
    found = {
        "later commit": engine.watermarks.largest_ts > ts,
        "prepared": list(engine.prepared()),
        "spilled": engine.spilled(),
        "created": any(each.begin > ts for each in lifetimes),
        "dropped": any(each.begin <= ts < each.end for each in lifetimes),
        "altered": any(each.begin <= ts < engine.defined_at(each.table.id) for each in lifetimes),
        "index": any(each.table.is_stored_index for each in lifetimes),
        "sequence": _sequences(engine),
    }
    return (name for name, is_met in found.items() if is_met)


def _contents(engine: SqliteEngine) -> Any:
    rows = [rewind.current_rows(engine, each) for each in engine.tables() if each.kind != EntryKind.SEQUENCE]
    return engine.tables(), rows, list(engine.prepared()), list(engine.spilled())


def _sequences(engine: SqliteEngine) -> dict[TableDef, SequenceState]:
    found = [each for each in engine.tables() if each.kind == EntryKind.SEQUENCE]
    return {each: sequences.from_row(row[2:]) for each in found for row in rewind.current_rows(engine, each)}


@pytest.fixture(autouse=True)
def _record_recovery_points(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimCluster, "records_recovery_points", True)


@pytest.mark.fuzz
def test_any_survivor_gives_a_prefix_of_the_history(seed: int) -> None:
    Disasters(seed, PROFILES[seed % len(PROFILES)]).check()


@pytest.mark.long
def test_recoveries_meet_every_situation_under_every_kind_of_fault() -> None:
    seen = sum((Disasters(seed, profile).check() for seed, profile in enumerate(PROFILES, 1_002)), Counter[str]())
    assert seen.keys() >= {"later commit", "prepared", "spilled", "created", "dropped", "altered", "index", "sequence"}
    assert seen["later together"]
    assert seen["rebuilt"] > 2 * seen["refused"] > 0


@pytest.mark.long
@pytest.mark.fuzz
def test_any_survivor_gives_a_prefix_while_shards_split_and_move(seed: int) -> None:
    Disasters(growth.SEEDS[seed % len(growth.SEEDS)], PROFILES[seed % len(PROFILES)]).check_copies(starts=2)


@pytest.mark.long
def test_recoveries_meet_splits_under_every_kind_of_fault() -> None:
    seen = Counter[str]()
    for seed, profile in zip(growth.SEEDS[1:], PROFILES, strict=False):
        (disasters := Disasters(seed, profile)).check_copies(starts=2)
        seen += disasters.seen
    assert seen.keys() >= {"split undone", "split kept", "served"}


BEFORE = (
    "CREATE TABLE notes (id SERIAL PRIMARY KEY, n INT, word TEXT UNIQUE)",
    "INSERT INTO notes (n, word) VALUES (NULL, 'a'), (-2, 'b'), (3, 'c')",
    "CREATE TABLE dropped (id INT PRIMARY KEY)",
    "INSERT INTO dropped VALUES (1), (2)",
)
AFTER = (
    "ALTER TABLE notes ADD lost INT DEFAULT 7",
    "UPDATE notes SET n = 5, word = word || '!'",
    "ALTER TABLE notes ALTER n SET NOT NULL, ADD CHECK (n > 0)",
    "CREATE INDEX by_n ON notes (n)",
    "SELECT setval('notes_id_seq', 50000)",
    "ALTER TABLE notes ALTER n TYPE BIGINT",
    "DROP TABLE dropped",
    "ALTER TABLE notes RENAME TO dropped",
)


def _lagging(constants: Constants, later: tuple[str, ...]) -> tuple[Simulation, Recovered]:
    """n1 gets the `later` statements in all shards, but has stopped receiving the log of c3."""
    simulation = Simulation(0, "calm", constants=constants)
    with closing(simulation.cluster) as cluster:
        for statements in (BEFORE, later):
            for sql in statements:
                simulation.until_committed([("schema", [sql])], node=2)
            cluster.run(3 * SECOND)
            cluster.network_faults.cut_logs = {(other, 1, ids.group_code("c3")) for other in (2, 3)}
            cluster.run(3 * SECOND)
        copy = DiskCopy(cluster.nodes[1], random.Random(0))
    return simulation, Recovered([copy])


@pytest.mark.long
def test_later_schema_changes_leave_no_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "MAX_BUFFERED_ROWS", 0)
    monkeypatch.setattr(spilling, "SPILL_ROWS", 0)
    simulation, rebuilt = _lagging(Constants(), AFTER)
    with serving_alone(rebuilt.rewind(SKIPPED), simulation) as run:
        for sql, rows in {
            "ALTER TABLE notes ADD fresh INT DEFAULT 8": [],
            "CREATE INDEX by_n ON notes (n)": [],
            "SELECT * FROM notes ORDER BY id": [[1, None, "a", 8], [2, -2, "b", 8], [3, 3, "c", 8]],
            "SELECT id FROM notes WHERE word = 'b'": [[2]],
            "INSERT INTO notes (n, word) VALUES (-1, 'a!') RETURNING id": [[50_001 + SKIPPED]],
            "SELECT * FROM dropped ORDER BY id": [[1], [2]],
        }.items():
            assert run([("schema", [sql])]).results[0].rows == rows


def test_a_point_whose_history_is_gone_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node holds no history here. Otherwise the timing would decide whether it does so in time."""
    initialize = RecoveryPoints.__init__
    monkeypatch.setattr(
        RecoveryPoints, "__init__", lambda self, driver, hold: initialize(self, driver, lambda *_: None)
    )
    _, rebuilt = _lagging(Constants(history_kept_ms=1_000, watermark_every_ms=300), ("DELETE FROM notes",))
    with closing(rebuilt.stores):
        assert "keeps no history that old" in rebuilt.rebuild.obstacle


def _newest_commits(copy: DiskCopy) -> list[int]:
    return [copy.stores.open(name).watermarks.largest_ts for name in copy.stores.durable if name > SYSTEM_SHARD]


def _point_at(ts: int, copy: DiskCopy) -> RecoveryPoint:
    """Returns a point that takes every store for complete up to `ts`, without its log."""
    return RecoveryPoint(ts, dict.fromkeys(copy.stores.durable, 0))


def _ignore_coordinators(self: RecoveryPoints, message: Any, on_closed: Any = RecoveryPoints.on_closed) -> None:
    on_closed(self, replace(message, slot=0) if message.shard[0] == "c" else message)


NAIVE = {
    "it keeps all that the replicas have": (
        DiskCopy,
        "choose_point",
        lambda copy: _point_at(max(_newest_commits(copy), default=0), copy),
    ),
    "it takes the last commit of the slowest shard": (
        DiskCopy,
        "choose_point",
        lambda copy: _point_at(min(_newest_commits(copy), default=0), copy),
    ),
    "it trusts the stores without their logs": (
        DiskCopy,
        "choose_point",
        lambda copy: _point_at(recovery_point_in(copy.records).ts, copy),
    ),
    "it does not wait for the decisions": (RecoveryPoints, "on_closed", _ignore_coordinators),
}


@pytest.mark.long
@pytest.mark.parametrize("way", NAIVE)
def test_a_naive_choice_of_the_point_fails(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*NAIVE[way])
    with pytest.raises(Violation, match="prefix"):
        [Disasters(seed, "calm").check_copies(starts=0) for seed in range(10)]
