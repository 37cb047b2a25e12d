"""An operator cancels removals, moves and splits. The answer is true, however the cancel races with the order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.balancer.messages import NodeReport
from nodes.core.disk_space import DiskSpace
from nodes.core.membership import MembershipAction, MembershipCommand
from nodes.core.txn.participant.draining import Drain
from nodes.messages import MembersAnnouncement
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import LockstepCluster, lockstep
from tests.sim.orders import ROWS, Operator
from txstore.errors import BadRequest
from txstore.protocol.placement import CancelGroupMove, GroupMoveState, MoveReplica, NodeState, SplitShard

pytestmark = pytest.mark.slow

TABLE = (
    "CREATE TABLE t (id INT PRIMARY KEY, n INT NOT NULL)",
    f"INSERT INTO t VALUES {', '.join(f'({id}, 0)' for id in range(ROWS))}",
)
KEEP = MembershipCommand(MembershipAction.KEEP, 3)


@contextmanager
def with_spare_node(**constants: int) -> Iterator[tuple[LockstepCluster, Operator]]:
    with lockstep(*TABLE, rebalance_after_ms=500, **constants) as cluster:
        operator = Operator(cluster)
        operator.configure(is_paused=True)
        operator.add(4)
        operator.settle()
        yield cluster, operator


def test_a_cancelled_split_does_not_happen_and_a_finished_one_stays() -> None:
    with with_spare_node() as (cluster, operator):
        with patch.object(Drain, "tick"):  # as if a transaction stayed open
            operator.order(SplitShard("s1"))
            operator.wait_for(lambda view: view.moves[0].phase == "waiting for open transactions")
            assert operator.order(CancelGroupMove("s1")).moves[0].state == GroupMoveState.CANCELLED
        cluster.run(5 * SECOND)
        assert operator.members("s1").split is None
        operator.order(SplitShard("s1"))
        operator.settle()
        with pytest.raises(BadRequest, match="too late, because s1 has split"):
            operator.order(CancelGroupMove("s1"))


def test_a_cancel_is_too_late_if_the_leader_splits_before_it_hears_of_it() -> None:
    with with_spare_node() as (cluster, operator):
        with patch.object(Drain, "tick"):
            operator.order(SplitShard("s1"))
            operator.wait_for(lambda view: view.moves[0].phase == "waiting for open transactions")
            answers = list[object]()
            cluster.leader_of("s1").driver.reconciler.tick = lambda: None
            operator.driver.gateway.rpc.placement(CancelGroupMove("s1"), 20_000, answers.append)
            operator.wait_for(lambda view: view.moves[0].phase == "being cancelled")
            cluster.run(SECOND)
            assert not answers, "only the shard's leader can confirm the cancel"
            cluster.request_split("s1")  # as its reconciler would go on doing
        cluster.run_until(lambda: answers)
        assert "too late" in str(answers[0])
        assert operator.settle().moves[0].state == GroupMoveState.DONE


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_split_that_the_balancer_gives_up_is_cancelled_only_once_its_leader_knows(is_cut_off: bool) -> None:
    with with_spare_node() as (cluster, operator):
        answers = list[Any]()
        with patch.object(Drain, "tick"):
            operator.order(SplitShard("s1"))
            operator.wait_for(lambda view: view.moves[0].phase == "waiting for open transactions")
            if is_cut_off:  # n2 goes on leading s1, but hears no newer membership
                cluster.isolate(2, "s0")
                cluster.dropped = (MembersAnnouncement,)
            cluster.nodes[3].scripted_space = DiskSpace("little is free")
            cluster.run(4 * SECOND)
            operator.driver.gateway.rpc.placement(CancelGroupMove("s1"), 20_000, answers.append)
            cluster.run(SECOND)
        cluster.run(5 * SECOND)
        assert (operator.members("s1").split is not None) == is_cut_off
        assert ("too late" in str(answers[0])) == is_cut_off
        move = operator.wait_for(lambda view: view.moves[0].ended_ms).moves[0]
        assert move.state == (GroupMoveState.DONE if is_cut_off else GroupMoveState.CANCELLED)


def test_a_move_needs_a_voter_with_room_for_a_copy_of_its_store() -> None:
    def leave_room_on(*nodes: int) -> None:
        for number in (1, 2, 3):
            cluster.nodes[number].stores.has_room_for_copies = number in nodes

    with with_spare_node(compact_entries=2, kept_entries=1) as (cluster, operator):
        cluster.run_until(lambda: cluster.leader_of("s1").log.first_slot > 1)  # a new replica needs a copy
        leave_room_on()  # the balancer has yet to hear of this
        operator.order(MoveReplica("s1", 2, 4))
        move = operator.wait_for(lambda view: view.moves[0].ended_ms).moves[0]
        assert move.state == GroupMoveState.CANCELLED
        assert "no voter has room for a copy" in move.phase
        for order in (MoveReplica("s1", 2, 4), MembershipCommand(MembershipAction.REMOVE, 2)):
            with pytest.raises(BadRequest, match="no voter has room for a copy"):
                operator.order(order)
        leave_room_on(1)  # n2 leads, and n3 is the next voter
        cluster.run(3 * SECOND)
        operator.order(MoveReplica("s1", 2, 4))
        assert operator.settle().moves[0].state == GroupMoveState.DONE


def test_a_cancelled_move_and_a_cancelled_removal_leave_the_replicas_where_they_are() -> None:
    with with_spare_node() as (cluster, operator):
        before = [group.voters for group in operator.settle().groups]
        operator.order(MoveReplica("s1", 3, 4))
        cluster.crash(4)
        cluster.run_until(lambda: operator.members("s1").learners)
        assert operator.order(CancelGroupMove("s1")).moves[0].state == GroupMoveState.CANCELLED
        with pytest.raises(BadRequest, match="n4 would get it, but is down"):
            operator.order(MembershipCommand(MembershipAction.REMOVE, 3))
        cluster.start(4)
        operator.settle()
        assert operator.order(MembershipCommand(MembershipAction.REMOVE, 3)).leaving == {3: 0}
        cluster.crash(4)
        cluster.run(SECOND)
        assert operator.order(KEEP).leaving == {}
        cluster.run(SECOND)
        cluster.start(4)
        view = operator.settle()
        assert [group.voters for group in view.groups] == before
        assert {node.state for node in view.nodes} == {NodeState.UP}
        operator.order(MembershipCommand(MembershipAction.REMOVE, 3))
        operator.settle()
        with pytest.raises(BadRequest, match="too late, because n3 is gone"):
            operator.order(KEEP)


@pytest.mark.long
@pytest.mark.parametrize("delay_ms", range(0, 1_000, 100))
@pytest.mark.parametrize("order", [SplitShard("s1"), MoveReplica("s1", 2, 4)], ids=["split", "move"])
@pytest.mark.parametrize("crashes", [False, True])
def test_the_answer_to_a_cancel_is_true_at_any_moment(
    order: SplitShard | MoveReplica, delay_ms: int, crashes: bool
) -> None:
    with with_spare_node() as (cluster, operator):
        before = operator.members("s1")
        operator.order(order)
        cluster.run(delay_ms * MS)
        if crashes:
            cluster.crash(2)
            cluster.start(2)
        refusal = ""
        try:
            operator.order(CancelGroupMove("s1"))
        except BadRequest as error:
            refusal = str(error)
        cluster.run(12 * SECOND)
        operator.settle()
        after = operator.members("s1")
        assert ("too late" in refusal) == ((after.all, after.split) != (before.all, None)), refusal


def test_an_order_for_a_new_shard_waits_for_its_first_report() -> None:
    with with_spare_node() as (cluster, operator):
        operator.order(SplitShard("s1"))
        cluster.dropped = (NodeReport,)
        cluster.run_until(lambda: "s1" not in operator.driver.shards.names)
        cluster.timeline.at(SECOND, lambda: setattr(cluster, "dropped", ()))
        operator.order(SplitShard(operator.driver.shards.names[0]))
        assert [move.state for move in operator.settle().moves] == [GroupMoveState.DONE] * 2
