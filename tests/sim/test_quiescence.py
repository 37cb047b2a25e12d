"""Idle shards get no ticks and send no messages, and yet react to faults as fast as busy ones. n2 leads `s1`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import DEFAULT, Mock, patch

import pytest

from nodes.core.raft.messages import Heartbeat, TimeoutNow
from nodes.core.replicated_log import TICK_MS, Timing
from nodes.messages import NodeHeartbeat, SplitRequest
from nodes.replicas import quiescence
from nodes.replicas.group import Group
from nodes.replicas.splitter import RETRY_TICKS
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.simulation import simulate

pytestmark = pytest.mark.slow

S1 = 1
TICK = TICK_MS * MS
TIMING = Timing()
TABLE = "CREATE TABLE t (id int PRIMARY KEY)"


@contextmanager
def at_rest(*setup: str, shards: int = 1) -> Iterator[LockstepCluster]:
    with lockstep(*setup, shards=shards) as cluster:
        cluster.run(MS)  # all nodes tick together, so from now on no message is under way between two steps
        settle(cluster)
        yield cluster


def settle(cluster: LockstepCluster) -> None:
    within(cluster, lambda: not any(S1 in driver.quiescence.awake for driver in cluster.drivers()), 60)


def within(cluster: LockstepCluster, condition: Callable[[], Any], limit: int) -> None:
    for _ in range(limit):
        cluster.run(TICK)
        if condition():
            return
    raise AssertionError(f"it has not happened within {limit} ticks")


def replica(cluster: LockstepCluster, node: int) -> Group:
    return next(driver.groups[S1] for driver in cluster.drivers() if driver.node == node)


def served_epoch(cluster: LockstepCluster) -> int:
    return max(driver.groups[S1].served_epoch for driver in cluster.drivers())


def test_idle_shards_get_few_ticks_and_share_their_heartbeats() -> None:
    shards = range(1, 25)
    with at_rest(shards=len(shards)) as cluster:
        cluster.run(11 * SECOND)
        cluster.sent.clear()
        with patch.object(Group, "tick", autospec=True, side_effect=Group.tick) as tick:
            cluster.run(10 * SECOND)
        ticks = sum(call.args[0].code in shards for call in tick.call_args_list)
        messages = sum(count for (code, _), count in cluster.sent.items() if code in shards)
        assert ticks <= 15 * len(shards)  # 600 without quiescence
        assert messages <= 10 * len(shards)  # 400 without it
        assert cluster.sent[0, NodeHeartbeat] == 6 * 100
        assert replica(cluster, 2).log.is_caught_up(3)


def restart_unnoticed(cluster: LockstepCluster, node: int) -> None:
    cluster.nodes[node].crash(power=True)
    cluster.start(node)


def lose_connections(cluster: LockstepCluster) -> None:
    cluster.nodes[2].crash(power=False)
    for driver in cluster.drivers():
        driver.on_peer_lost(2)


# Each fault has the ticks after which an election begins at the latest, with or without quiescence.
FAULTS: dict[str, tuple[int, Callable[[LockstepCluster], None]]] = {
    "killed": (4, lose_connections),
    "paused": (TIMING.election_max, lambda cluster: cluster.pause(2, 60 * SECOND)),
    "restarted": (TIMING.election_max, lambda cluster: restart_unnoticed(cluster, 2)),
    "stopped": (TIMING.election_max, lambda cluster: replica(cluster, 2).stop("by the test")),
    "mute": (TIMING.election_max, lambda cluster: cluster.network_faults.cut.update({(2, 1), (2, 3)})),
    "deaf": (
        TIMING.leader_timeout + TIMING.election_max,
        lambda cluster: cluster.network_faults.cut.update({(1, 2), (3, 2)}),
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_quiescent_leader_is_replaced_within_the_usual_time(fault: str) -> None:
    limit, inject = FAULTS[fault]
    with at_rest(shards=3) as cluster:
        for driver in cluster.drivers():
            driver.rng.randint = max  # type: ignore[method-assign]  # every timeout is the longest
        cluster.run(SECOND)
        epoch = served_epoch(cluster)
        inject(cluster)
        within(cluster, lambda: served_epoch(cluster) > epoch, limit + 2 * TIMING.heartbeat)


def test_a_shard_quiesces_without_a_dead_follower_which_catches_up_when_it_returns() -> None:
    with at_rest(TABLE) as cluster:
        leader = replica(cluster, 2)
        epoch = served_epoch(cluster)
        cluster.crash(3)
        Client(cluster, 1).rounds("INSERT INTO t VALUES (1)")
        settle(cluster)
        assert leader.store.applied == leader.applied_slot
        assert (leader.log.is_active(1), leader.log.is_active(3)) == (True, False)
        cluster.start(3)
        within(cluster, lambda: replica(cluster, 3).applied_slot == leader.applied_slot, 14)
        settle(cluster)
        assert served_epoch(cluster) == epoch


def test_an_idle_shard_returns_to_its_preferred_leader() -> None:
    with at_rest() as cluster:
        lose_connections(cluster)
        cluster.run(SECOND)
        settle(cluster)
        cluster.start(2)
        within(cluster, lambda: replica(cluster, 2).served_epoch, 120)


def test_a_lost_round_and_a_lost_handover_are_repeated() -> None:
    with at_rest() as cluster:
        leader = replica(cluster, 2)
        confirmed = list[bool]()
        cluster.run(2 * SECOND)
        for lost, begin, is_done in (
            (Heartbeat, lambda: leader.read_index(confirmed.append), lambda: confirmed == [True]),
            (TimeoutNow, lambda: leader.transfer_leadership(3), lambda: replica(cluster, 3).served_epoch),
        ):
            cluster.dropped = (lost,)
            begin()
            cluster.run(5 * TICK)
            cluster.dropped = ()
            within(cluster, is_done, TIMING.retransmit + TIMING.heartbeat)


def test_an_idle_shard_expires_its_history_and_compares_its_rows() -> None:
    constants = {"history_kept_ms": 6_000, "watermark_every_ms": 3_000}
    with lockstep(TABLE, "INSERT INTO t VALUES (1)", shards=1, **constants) as cluster:
        settle(cluster)
        cluster.run(13 * SECOND)
        assert replica(cluster, 2).consistency.compared_at is not None
        for driver in cluster.drivers():
            store: Any = driver.groups[S1].store
            assert store.watermarks.horizon >= store.watermarks.largest_ts > 0
        slot = replica(cluster, 2).applied_slot
        cluster.run(7 * SECOND)
        assert replica(cluster, 2).applied_slot == slot, "only the outcome is left, and it is kept for an hour"


def test_a_quiescent_shard_splits_although_its_first_try_fails() -> None:
    with at_rest(TABLE, "INSERT INTO t VALUES (1)") as cluster:
        for node in cluster.nodes.values():
            node.stores.child = Mock(wraps=node.stores.child, side_effect=[OSError("once"), DEFAULT, DEFAULT])  # type: ignore[method-assign]
        cluster.drivers()[0].to_leader("s1", SplitRequest())
        within(cluster, lambda: replica(cluster, 2).configuration.members.split, RETRY_TICKS + 10)
        within(cluster, lambda: all(each.applied_slot("s3") > 0 for each in cluster.drivers()), RETRY_TICKS + 10)


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("profile", ["crash", "disk", "late", "members", "mixed", "network", "partition", "pause"])
def test_all_invariants_hold_if_replicas_quiesce_as_early_as_they_can(monkeypatch, seed: int, profile: str) -> None:
    monkeypatch.setattr(quiescence, "QUIET_TICKS", 0)
    monkeypatch.setattr("nodes.core.txn.participant.state.FLUSH_TICKS", 1)
    original = quiescence.Quiescence._quiesce
    with patch.object(quiescence.Quiescence, "_quiesce", autospec=True, side_effect=original) as quiesce:
        assert not simulate(seed, profile).violation
    assert quiesce.called
