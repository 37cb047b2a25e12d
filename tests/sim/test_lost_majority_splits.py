"""Rebuilds a cluster from n1 before, during and after splits (docs/architecture/cluster.md#lost-majority)."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from nodes.core.snapshot_transfer import SnapshotChunk
from nodes.recovery.rebuild import Rebuild
from nodes.replicas.recovery_points import RecoveryPoints
from tests.sim.env.cluster import SimCluster
from tests.sim.env.stores import SimStores
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.splitting import ROWS, SUM, TABLE, TOTAL, forget_splits, ids_on, rows
from tests.sim.survivors import DiskCopy, Recovered, started_alone
from txstore.protocol import ids
from txstore.protocol.placement import ChangeSettings
from txstore.protocol.requests import TxnState

UNSPLIT = ["s1"]
SPLIT = ["s2", "s3"]


class History:
    """`txns` has the ids of the writes, each of which adds 1 to one row. `drawn` is the sequence's last value."""

    def __init__(self, cluster: LockstepCluster) -> None:
        self.cluster = cluster
        self.client = Client(cluster, 2)
        self.txns: list[str] = []
        self.drawn = 0

    def write(self) -> None:
        self.client.rounds(f"UPDATE t SET n = n + 1 WHERE id = {len(self.txns)}")
        self.txns.append(self.client.response.id)
        self.drawn += 1_000
        self.client.rounds("SELECT setval('s', $1)", self.drawn)
        self.cluster.run(2 * SECOND)

    def ignore_answers(self, group: str) -> None:
        """Holds back the point of n1, as if its replica of only this group lagged."""
        points: Any = self.cluster.drivers()[0].recovery_points
        points.on_closed = lambda message: message.shard == group or RecoveryPoints.on_closed(points, message)

    def recover(self) -> Recovered:
        return Recovered([DiskCopy(self.cluster.nodes[1], random.Random(0))]).rewind()

    def check(self, kept: int, shards: list[str], states: list[str], has_all_logs: bool = True) -> None:
        """The first `kept` writes survive, and the first ones have these `states`."""
        rebuilt = self.recover()
        with started_alone(rebuilt, self.cluster) as cluster:
            client = Client(cluster, 1)
            assert rows(client, TOTAL) == [[ROWS, SUM + kept]]
            assert client.driver.shards.names == shards
            groups = client.driver.placement.all_members()
            assert [name for name in groups if name > "s0" and not groups[name].split] == shards
            for txn, state in zip(self.txns, states, strict=False):
                client.rounds_of(partial(client.driver.gateway.rpc.txn_status, txn, True, 10_000))
                assert client.response.state == state
            if has_all_logs:
                assert [txn for txn in self.txns if ids.from_text(txn) in rebuilt.lost] == self.txns[kept:]
                assert rows(client, "SELECT nextval('s')") == [[self.drawn + 1]]
            client.rounds("UPDATE t SET n = n + 1")
            cluster.split(shards[0])
            assert rows(client, TOTAL) == [[ROWS, SUM + kept + ROWS]]


@pytest.fixture
def history(monkeypatch: pytest.MonkeyPatch) -> Iterator[History]:
    monkeypatch.setattr(SimCluster, "records_recovery_points", True)
    with lockstep(*TABLE, "CREATE SEQUENCE s", shards=1) as cluster:
        (history := History(cluster)).write()
        yield history


def test_the_point_moves_on_to_the_children(history: History) -> None:
    history.cluster.split("s1")
    history.write()
    history.check(2, SPLIT, [TxnState.COMMITTED, TxnState.COMMITTED])


def test_splits_after_the_point_are_undone(history: History) -> None:
    history.ignore_answers("c3")
    for shard in ("s1", "s2"):
        history.write()
        history.cluster.split(shard)
    history.write()
    history.check(1, UNSPLIT, [TxnState.COMMITTED, TxnState.ABORTED, TxnState.ABORTED, TxnState.ABORTED])


def test_a_node_that_has_missed_a_split_does_not_take_it_for_undone() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.split("s1")
        client = Client(cluster, 1)
        client.rounds(f"UPDATE t SET n = 0 WHERE id = {ids_on(3)[0]}")
        forget_splits(client)
        client.rounds_of(partial(client.driver.gateway.rpc.txn_status, client.response.id, True, 10_000))
        assert client.response.state == TxnState.COMMITTED


@pytest.mark.long
def test_a_node_that_has_not_built_the_children_keeps_the_parent(history: History) -> None:
    cluster: Any = history.cluster
    cluster.drivers()[0].groups[1].splitter.tick = lambda: None
    cluster.dropped = (SnapshotChunk,)
    cluster.request_split("s1")
    cluster.run_until(lambda: all(map(cluster.leader_of, SPLIT)))
    history.write()
    history.check(1, UNSPLIT, [TxnState.COMMITTED], has_all_logs=False)


@pytest.mark.long
def test_children_are_rewound_to_before_their_split(history: History) -> None:
    history.write()
    history.ignore_answers("s0")
    history.write()
    history.cluster.split("s1")
    history.write()
    history.cluster.delete("s1")
    history.check(2, SPLIT, [TxnState.EXPIRED, TxnState.EXPIRED, TxnState.EXPIRED, TxnState.ABORTED], False)


@pytest.mark.long
def test_a_parent_may_be_deleted_after_the_point_or_before_it(history: History) -> None:
    history.cluster.split("s1")
    history.write()
    history.cluster.delete("s1")
    history.check(2, SPLIT, [TxnState.EXPIRED, TxnState.COMMITTED])
    history.write()
    history.check(3, SPLIT, [TxnState.EXPIRED, TxnState.COMMITTED, TxnState.COMMITTED])


@pytest.mark.long
def test_the_balancer_keeps_its_settings(history: History) -> None:
    history.client.rounds_of(
        partial(history.client.driver.gateway.rpc.placement, ChangeSettings({"split_bytes": 0}), 500)
    )
    history.write()
    with started_alone(history.recover(), history.cluster) as cluster:
        assert cluster.drivers()[0].placement.membership.settings.split_bytes == 0


def _without_split(self: Rebuild, group: str, members: Any = Rebuild._members) -> Any:
    return replace(members(self, group), split=None)


MUTANTS: dict[str, Any] = {
    "the point stays with the parent": (
        (RecoveryPoints, "_local_groups", lambda self: list(self._driver.placement.initial_configs)),
        test_the_point_moves_on_to_the_children,
    ),
    "a retired shard serves again": ((Rebuild, "_members", _without_split), test_the_point_moves_on_to_the_children),
    "the stores of an undone split stay": (
        (SimStores, "drop", lambda *_: None),
        test_splits_after_the_point_are_undone,
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTANTS)
def test_a_mutant_is_found(bug: str, history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    edit, test = MUTANTS[bug]
    monkeypatch.setattr(*edit)
    with pytest.raises(AssertionError):
        test(history)
