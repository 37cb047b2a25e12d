"""The balancer moves and splits the groups of a simulated cluster (docs/architecture/cluster.md#balancer)."""

from __future__ import annotations

import importlib
import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.locality import Locality
from nodes.core.membership import Configuration, MembershipAction, MembershipCommand
from nodes.core.snapshot_transfer import SnapshotChunk
from nodes.replicas.driver import Driver
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.orders import ROWS, Operator
from txstore.errors import BadRequest
from txstore.protocol.placement import GroupMoveKind, GroupMoveState, MoveReplica, NodeState, PlacementView, SplitShard

TABLE = (
    "CREATE TABLE t (id INT PRIMARY KEY, n INT NOT NULL, note TEXT)",
    f"INSERT INTO t (id, n) VALUES {', '.join(f'({id}, 0)' for id in range(ROWS))}",
)


def on_model(test: str) -> None:
    """Runs a test of the rules alone, as the script of a mutant."""
    getattr(importlib.import_module("tests.nodes.core.test_balancer"), test)()


@contextmanager
def operated(**options: int) -> Iterator[tuple[LockstepCluster, Operator]]:
    with lockstep(*TABLE, rebalance_after_ms=500, **options) as cluster:
        yield cluster, Operator(cluster)


@contextmanager
def with_spare_node() -> Iterator[tuple[LockstepCluster, Operator]]:
    with operated() as (cluster, operator):
        operator.configure(is_paused=True)
        operator.add(4)
        yield cluster, operator


@pytest.mark.long
def test_a_joining_node_takes_its_share_and_then_nothing_moves() -> None:
    with operated(shards=6) as (cluster, operator):
        cluster.run(30 * SECOND)
        assert not operator.settle().moves
        assert cluster.drivers()[0].placement.membership_slot == 0, "a healthy cluster logs nothing"
        operator.add(4)
        view = operator.settle()
        assert all(6 <= node.replicas <= 8 and node.leaders for node in view.nodes), view.nodes
        cluster.run(20 * SECOND)
        assert operator.settle().moves == view.moves


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(4))
def test_a_cluster_grows_splits_and_shrinks_while_nodes_crash(seed: int, offset: int) -> None:
    rng = random.Random(seed + offset)
    with operated(shards=4) as (cluster, operator):

        def crash_and_settle() -> PlacementView:
            for _ in range(6):
                view = operator.wait_for(lambda view: view.is_settled or view.moves[0].state == GroupMoveState.RUNNING)
                involved = (view.moves[0].source, view.moves[0].target, operator.driver.leader_of("s0"))
                cluster.run(rng.randint(0, 600) * MS)
                cluster.crash(victim := rng.choice([node for node in involved if node]))
                cluster.run(rng.randint(0, 2_000) * MS)
                cluster.start(victim)
            return operator.settle()

        operator.settle()
        for shard in ("s1", "s2", "s3", "s4"):
            operator.order(SplitShard(shard))
        operator.add(4, 5, 6)
        view = crash_and_settle()
        assert all(5 <= node.replicas <= 6 and 1 <= node.leaders <= 3 for node in view.nodes), view.nodes
        operator.leaving = rng.sample(range(1, 7), 3)
        for node in operator.leaving:
            operator.order(MembershipCommand(MembershipAction.REMOVE, node))
        view = crash_and_settle()
        assert [node.replicas for node in view.nodes] == [11] * 3


@pytest.mark.long
def test_a_joining_node_begins_no_transaction_before_it_has_the_catalog() -> None:
    with operated() as (cluster, operator):
        responses: list[Any] = []
        with patch.object(Driver, "join"):
            operator.add(4)
            cluster.run(SECOND)
            cluster.drivers()[-1].gateway.interactive.begin(0, b"", responses.append)
            cluster.run(SECOND)
        assert [str(each) for each in responses] == ["n4 is still copying the catalog; nothing happened"]


def test_the_number_of_replicas_changes_and_they_spread_over_zones() -> None:
    with operated() as (cluster, operator):
        cluster.localities |= {node: Locality(f"n{node}", "ab"[node > 3]) for node in range(1, 6)}
        for node in (1, 2, 3):
            cluster.crash(node)
            cluster.start(node)
        operator.add(4, 5)
        for replicas in (1, 3, 5, 3):
            operator.configure(replicas=replicas)
            for group in operator.settle().groups:
                assert len(group.voters) == (max(3, replicas) if group.group == "s0" else replicas)
                assert replicas == 1 or max(group.voters) > 3


def test_the_replicas_of_a_dead_node_are_rebuilt_and_it_gets_a_share_again_when_it_returns() -> None:
    with with_spare_node() as (cluster, operator):
        cluster.crash(1)
        operator.configure(is_paused=False, dead_after_s=3)
        view = operator.settle()
        assert view.nodes[0].state == NodeState.DEAD
        assert all(set(group.voters) == {2, 3, 4} for group in view.groups)
        cluster.start(1)
        operator.wait_for(lambda view: view.nodes[0].state == NodeState.UP)
        assert operator.settle().nodes[0].replicas >= 3


@pytest.mark.long
def test_a_copy_keeps_its_rate_shows_its_progress_and_is_cancelled_if_its_target_dies() -> None:
    with operated(chunk_bytes=1_000, compact_entries=2, kept_entries=1) as (cluster, operator):
        operator.configure(is_paused=True, dead_after_s=2, copy_bytes_per_s=1_000)
        operator.add(4)
        operator.order(SplitShard("s1"))
        operator.settle()
        operator.order(MoveReplica("s3", 3, 4))
        cluster.run(8 * SECOND)
        move = operator.order(None).moves[0]
        assert move.phase == "copying to n4"
        assert 0 < move.copied_bytes <= 9_000 < move.total_bytes
        cluster.crash(4)
        move = operator.settle().moves[0]
        assert (move.state, move.phase) == (GroupMoveState.CANCELLED, "n4 is down")
        cluster.run_until(lambda: set(operator.members("s3").all) == {1, 2, 3})


def test_a_learner_without_a_store_is_not_promoted() -> None:
    with with_spare_node() as (cluster, operator):
        operator.order(SplitShard("s1"))
        operator.settle()
        cluster.dropped = (SnapshotChunk,)
        operator.order(MoveReplica("s3", 1, 4))
        cluster.run(3 * SECOND)
        assert operator.members("s3").learners == (4,)
        cluster.dropped = ()
        assert operator.settle().moves[0].state == GroupMoveState.DONE


@pytest.mark.long
def test_a_move_that_a_split_has_overtaken_leaves_the_retired_shard_alone() -> None:
    with with_spare_node() as (cluster, operator):
        leader = cluster.leader_of("s1")
        with patch.object(leader.driver.reconciler, "tick"):
            operator.order(MoveReplica("s1", 3, 4))
            cluster.leader_of("s0").driver.balancer.tick = lambda: None
            cluster.split("s1")
        cluster.run(2 * SECOND)
        assert operator.members("s1").all == (2, 3, 1)
        del cluster.leader_of("s0").driver.balancer.tick
        assert operator.settle().moves[0].phase == "the shard has split"


@pytest.mark.long
def test_a_leader_with_an_older_membership_does_not_undo_a_move() -> None:
    with with_spare_node() as (cluster, operator):
        known = cluster.leader_of("s1").driver.placement
        older = Configuration(known.membership_slot, known.members("s0"))
        operator.order(MoveReplica("s1", 3, 4))
        cluster.crash(4)
        cluster.run_until(lambda: operator.members("s1").learners)
        update = known.update_members
        known.update_members = lambda group, config: group == "s0" or update(group, config)
        known._configs["s0"] = older
        cluster.run(3 * SECOND)
        assert operator.members("s1").learners == (4,)


@pytest.mark.long
def test_a_removal_that_would_cost_the_majority_is_refused() -> None:
    with operated() as (cluster, operator):
        cluster.crash(3)
        with pytest.raises(BadRequest, match="would have no majority"):
            operator.order(MembershipCommand(MembershipAction.REMOVE, 2, allow_fewer=True))
        operator.order(MembershipCommand(MembershipAction.REMOVE, 3, allow_fewer=True))
        assert [node.node for node in operator.settle().nodes] == [1, 2]


@pytest.mark.long
def test_large_shards_split_and_the_retired_ones_are_deleted() -> None:
    kept = dict.fromkeys(("history_kept_ms", "outcomes_kept_ms", "txn_age_max_ms"), 5_000)
    with operated(watermark_every_ms=500, **kept) as (cluster, operator):
        Client(cluster, 1).rounds("UPDATE t SET note = $1", "x" * 20_000)
        operator.configure(split_bytes=300_000)
        operator.wait_for(lambda view: any(group.is_retired for group in view.groups))
        view = operator.wait_for(lambda view: view.is_settled and not any(group.is_retired for group in view.groups))
        assert all(0 < group.used_bytes <= 300_000 for group in view.groups if group.slots)
        operator.update_and_check_rows()
        assert all(len(driver.groups) == len(view.groups) for driver in cluster.drivers())


@pytest.mark.long
@pytest.mark.parametrize("keys", [1, ROWS])
def test_a_hot_shard_splits_unless_one_key_makes_it_hot(keys: int) -> None:
    with operated(shards=1) as (cluster, operator):
        operator.configure(split_load=10, split_load_after_s=2)
        update = partial(Client(cluster, 1).rounds, "UPDATE t SET note = '' WHERE id = $1")
        for count in range(300):
            update(count % keys)
            cluster.run(40 * MS)
        view = operator.order(None)
        assert any(move.kind == GroupMoveKind.SPLIT for move in view.moves) == (keys > 1)
        assert any("for one key" in each.message for each in view.obstacles) == (keys == 1)


def test_after_a_restart_the_balancer_goes_on_without_news_of_a_moving_child() -> None:
    with with_spare_node() as (cluster, operator):
        operator.configure(replicas=1)
        operator.settle()
        for order in (MoveReplica("s1", 2, 4), SplitShard("s1")):
            operator.order(order)
            operator.settle()
        operator.order(MoveReplica("s3", 4, 3))
        for node in (1, 2, 3, 4):
            cluster.crash(node)
        for node in (1, 2):
            cluster.start(node)
        assert operator.order(None).moves[0].phase == "waiting for a leader"
        for node in (3, 4):
            cluster.start(node)
        assert operator.settle().moves[0].state == GroupMoveState.DONE


def test_a_node_that_leads_only_as_a_stand_in_during_a_move_hands_back() -> None:
    with with_spare_node() as (cluster, operator):
        cluster.leader_of("s1").transfer_leadership(3)
        operator.settle()
        log = cluster.leader_of("s1").log
        with patch.object(log, "is_caught_up", lambda node, real=log.is_caught_up: node != 2 and real(node)):
            operator.order(MoveReplica("s1", 3, 4))
            cluster.run_until(lambda: operator.driver.leader_of("s1") == 4)
        cluster.run_until(lambda: operator.driver.leader_of("s1") == 2)


def test_a_new_leader_of_s0_knows_the_host_of_a_node_that_is_down() -> None:
    with with_spare_node() as (cluster, operator):
        cluster.localities[5] = Locality("n4")
        operator.add(5)
        operator.order(MoveReplica("s1", 3, 4))
        operator.settle()
        cluster.crash(4)
        cluster.leader_of("s0").transfer_leadership(2)
        cluster.run(3 * SECOND)
        with pytest.raises(BadRequest) as refusal:
            operator.order(MoveReplica("s1", 1, 5))
        assert "that host has a replica" in str(refusal.value)


def test_a_host_has_no_second_vote_while_a_leader_that_moves_within_it_waits_for_its_handover() -> None:
    with operated() as (cluster, operator):
        operator.configure(is_paused=True)
        cluster.localities[4] = Locality("n2")
        operator.add(4)
        operator.settle()
        with patch.object(cluster.leader_of("s1"), "hand_over"):
            operator.order(MoveReplica("s1", 2, 4))
            cluster.run(3 * SECOND)
            assert operator.members("s1").learners == (4,)
        operator.settle()
        assert (operator.members("s1").all, cluster.leader_of("s1").node) == ((4, 3, 1), 4)
