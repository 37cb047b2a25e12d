"""Consumers follow a table through changing nodes, in small pages, while transactions spill and nodes fail.

*Invariant*: replaying a consumer's pages gives what a snapshot sees, at every timestamp that they have resolved.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
import pytest

import nodes.storage.sqlite.feed
from nodes.constants import Constants
from nodes.core.entry import Entry
from nodes.core.txn.participant import spilling
from nodes.core.txn.participant.watches import Watches
from nodes.replicas.group import Group
from nodes.sql import feed
from nodes.storage.sqlite.visibility import TableSpills
from tests.sim.actors import TIMEOUT_MS, Actor, ActorRunner
from tests.sim.checks.reference_model import Violation
from tests.sim.env.timeline import MS
from tests.sim.simulation import Simulation
from tests.sim.workloads import growth
from tests.sim.workloads.operations import as_received
from tests.support.feeds import Replay
from txstore.errors import StoreError
from txstore.protocol.feed import Changes
from txstore.protocol.messages import ChangesRequest
from txstore.protocol.requests import Reply, Request, Statement

ITEMS = "CREATE TABLE items (id BIGINT PRIMARY KEY, n BIGINT NOT NULL)"
REPLACEMENTS = (
    "TRUNCATE items",
    "ALTER TABLE items ALTER n TYPE BIGINT USING n + 1",
    "ALTER TABLE items DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (id) DEFERRABLE",  # this needs a hidden key
)
KEYS = 12
WAIT_MS = 700
PROFILES = ("calm", "pause", "crash", "partition", "network")


class FeedRun(ActorRunner):
    """`snapshots` maps timestamps to rows. `delays` has the times from an acknowledgement to its first delivery."""

    def __init__(self, seed: int, profile: str, alters: bool = False) -> None:
        super().__init__(Simulation(seed, profile, constants=Constants()))
        self.replays = [Replay("id"), Replay("id")]
        self.snapshots: dict[int, dict[Any, Any]] = {}
        self.acknowledged: dict[int, int] = {}
        self.delays: list[int] = []
        self.split = 0
        self.altered: dict[int, str] = {}
        other = self._alter() if alters else self._write()
        self.run_actors([ITEMS], [self._write(), other, self._read_snapshots(), *map(self._follow, self.replays)])

    def check(self) -> None:
        for replay in self.replays:
            seen = {change.commit_ts for change in replay.changes}
            assert {ts for ts in self.acknowledged if ts <= replay.resolved} <= seen
            for ts, rows in self.snapshots.items():
                assert ts > replay.resolved or replay.rows_at(ts) == rows

    def _write(self) -> Actor:
        rng = self.rng
        timeline = self.simulation.cluster.timeline
        while True:
            yield rng.randint(0, 600 * MS)
            statements = [each for _ in range(rng.randint(1, 4)) for each in self._change(rng.randrange(KEYS))]
            statements += self._put(rng.randrange(KEYS))
            in_steps = [Statement("SELECT 1")] * rng.randint(0, 1)  # only steps spill
            if isinstance(reply := (yield Request(statements, TIMEOUT_MS, conditions=in_steps)), Reply):
                self.acknowledged[reply.commit_ts] = timeline.now

    def _alter(self) -> Actor:
        while True:
            yield self.rng.randint(0, 1_000 * MS)
            sql = self.rng.choice(REPLACEMENTS)
            if isinstance(reply := (yield Request([Statement(sql)], TIMEOUT_MS)), Reply):
                self.altered[reply.commit_ts] = sql

    def _change(self, key: int) -> list[Statement]:
        return self.rng.choice(
            (
                self._put(key),
                [Statement("DELETE FROM items WHERE id = $1", [key])],
                [Statement("UPDATE items SET n = n + 1 WHERE id >= $1", [key])],
            )
        )

    def _put(self, key: int) -> list[Statement]:
        insert = Statement("INSERT INTO items VALUES ($1, $2)", [key, self.rng.getrandbits(40)])
        return [Statement("DELETE FROM items WHERE id = $1", [key]), insert]

    def _read_snapshots(self) -> Actor:
        while True:
            yield self.rng.randint(0, 400 * MS)
            if isinstance(reply := (yield Request([Statement("SELECT id, n FROM items")], TIMEOUT_MS)), Reply):
                self.snapshots[reply.ts] = {id: {"id": id, "n": n} for id, n in as_received(reply).results[0].rows}

    def _follow(self, replay: Replay) -> Actor:
        rng = self.rng
        timeline = self.simulation.cluster.timeline
        position = str(self.simulation.max_acknowledged_ts)
        is_eager = replay is self.replays[0]
        while True:
            limit, wait_ms = (100, WAIT_MS) if is_eager else (rng.choice((1, 2, 5, 100)), 0)
            answer = yield ChangesRequest(0, "items", position, "", limit, wait_ms, TIMEOUT_MS)
            if answer is None or isinstance(answer, StoreError):
                assert answer is None or answer.info.retryable, answer
                yield 50 * MS
                continue
            page = msgspec.msgpack.decode(answer, type=Changes)
            replay.add(page)
            position = page.position
            self.split = self.split + (page.position.count("_") > 1)
            if is_eager:
                self.delays += [timeline.now - self.acknowledged.get(it.commit_ts, timeline.now) for it in page.changes]
            elif not page.has_more:
                yield rng.randint(0, 300 * MS)


@pytest.fixture(autouse=True)
def _spill_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "MAX_BUFFERED_ROWS", 0)
    monkeypatch.setattr(spilling, "SPILL_ROWS", 1)


@pytest.mark.parametrize(
    "profile", [each if each == "crash" else pytest.param(each, marks=pytest.mark.long) for each in PROFILES]
)
def test_no_change_is_missing_or_out_of_order(profile: str) -> None:
    changes = split = 0
    for seed in range(20):
        (run := FeedRun(seed, profile)).check()
        changes = changes + min(len(each.changes) for each in run.replays)
        split = split + run.split
        if changes >= 100 and split >= 5:
            return
    pytest.fail(f"it has seen only {changes} changes, and {split} pages that end within a transaction")


@pytest.mark.long
@pytest.mark.parametrize("profile", ["crash", "network"])
def test_no_change_is_missing_while_the_table_is_replaced(profile: str) -> None:
    followed: list[str] = []
    for seed in range(20):
        (run := FeedRun(seed, profile, alters=True)).check()
        followed += [sql for ts, sql in run.altered.items() if all(ts <= each.resolved for each in run.replays)]
        if all(followed.count(sql) >= 2 for sql in REPLACEMENTS):
            return
    pytest.fail(f"the consumers have passed only {followed}")


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("profile", PROFILES)
def test_the_feed_matches_the_snapshots_with_any_seed(seed: int, profile: str) -> None:
    for each in (seed, growth.SEEDS[seed % len(growth.SEEDS)]):
        FeedRun(each, profile, alters=seed % 2 == 1).check()


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("profile", PROFILES)
def test_the_feed_matches_the_snapshots_while_shards_split(seed: int, profile: str) -> None:
    (run := FeedRun(growth.SEEDS[seed % len(growth.SEEDS)], profile, alters=seed % 2 == 1)).check()
    assert seed or run.simulation.model.first_states, "no shard has split"


def is_prompt(run: FeedRun) -> bool:
    return sum(delay > WAIT_MS * MS / 3 for delay in run.delays) <= len(run.delays) / 10


@pytest.mark.long
def test_a_waiting_consumer_is_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    assert any(is_prompt(FeedRun(seed, "calm")) for seed in range(10))
    monkeypatch.setattr(Watches, "add", lambda *_: None)
    assert not all(is_prompt(FeedRun(seed, "calm")) for seed in range(10))


MUTANTS = {
    "it does not wait for commits in flight": (
        feed,
        "Lock",
        lambda table, key, mode, lock=feed.Lock: lock(0, key, mode),
    ),
    "it shows spills": (nodes.storage.sqlite.feed, "spills_after", lambda *_: TableSpills()),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTANTS)
def test_a_mutant_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[bug])
    with pytest.raises((AssertionError, Violation)):  # the simulator also repeats each read, and may notice first
        [FeedRun(seed, "network").check() for seed in range(40)]


@pytest.mark.long
def test_the_followers_of_a_node_apply_one_large_entry_in_a_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    applied = Counter[object]()
    apply = Group._apply

    def counting(self: Group, entries: list[Entry]) -> None:
        if not self.log.is_leader and self.group != "s0":
            applied[self.driver, self.driver.now] += sum(len(each.data) > 100 for each in entries)
        apply(self, entries)

    monkeypatch.setattr("nodes.replicas.group.LARGE_ENTRY_BYTES", 100)
    monkeypatch.setattr(Group, "_apply", counting)
    FeedRun(0, "partition").check()
    assert max(applied.values()) == 1
