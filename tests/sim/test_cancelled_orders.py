"""An operator cancels removals, moves and splits. The answer is true, however the cancel races with the order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from nodes.core.membership import MembershipAction, MembershipCommand
from nodes.core.txn.participant.draining import Drain
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import LockstepCluster, lockstep
from tests.sim.orders import ROWS, Operator
from txstore.errors import BadRequest
from txstore.protocol.placement import CancelMove, MoveReplica, MoveState, NodeState, SplitShard

TABLE = (
    "CREATE TABLE t (id INT PRIMARY KEY, n INT NOT NULL)",
    f"INSERT INTO t VALUES {', '.join(f'({id}, 0)' for id in range(ROWS))}",
)
KEEP = MembershipCommand(MembershipAction.KEEP, 3)


@contextmanager
def with_spare_node() -> Iterator[tuple[LockstepCluster, Operator]]:
    with lockstep(*TABLE, rebalance_after_ms=500) as cluster:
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
            assert operator.order(CancelMove("s1")).moves[0].state == MoveState.CANCELLED
        cluster.run(5 * SECOND)
        assert operator.members("s1").split is None
        operator.order(SplitShard("s1"))
        operator.settle()
        with pytest.raises(BadRequest, match="too late, because s1 has split"):
            operator.order(CancelMove("s1"))


def test_a_cancel_is_too_late_if_the_leader_splits_before_it_hears_of_it() -> None:
    with with_spare_node() as (cluster, operator):
        with patch.object(Drain, "tick"):
            operator.order(SplitShard("s1"))
            operator.wait_for(lambda view: view.moves[0].phase == "waiting for open transactions")
            answers = list[object]()
            cluster.leader_of("s1").driver.mover.tick = lambda: None
            operator.driver.gateway.rpc.placement(CancelMove("s1"), 20_000, answers.append)
            operator.wait_for(lambda view: view.moves[0].phase == "being cancelled")
            cluster.run(SECOND)
            assert not answers, "only the shard's leader can confirm the cancel"
            cluster.request_split("s1")  # as its mover would go on doing
        cluster.run_until(lambda: answers)
        assert "too late" in str(answers[0])
        assert operator.settle().moves[0].state == MoveState.DONE


def test_a_cancelled_move_and_a_cancelled_removal_leave_the_replicas_where_they_are() -> None:
    with with_spare_node() as (cluster, operator):
        before = [group.voters for group in operator.settle().groups]
        operator.order(MoveReplica("s1", 3, 4))
        cluster.crash(4)
        cluster.run_until(lambda: operator.members("s1").learners)
        assert operator.order(CancelMove("s1")).moves[0].state == MoveState.CANCELLED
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
            operator.order(CancelMove("s1"))
        except BadRequest as error:
            refusal = str(error)
        cluster.run(12 * SECOND)
        operator.settle()
        after = operator.members("s1")
        assert ("too late" in refusal) == ((after.all, after.split) != (before.all, None)), refusal
