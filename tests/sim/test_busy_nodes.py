"""A node that is only busy keeps its groups and its transactions (nodes/replicas/liveness.py)."""

from __future__ import annotations

from typing import Any

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import InDoubt, InDoubtResponse, StepResponse, Voted
from nodes.core.txn.participant.orphans import MAX_UNANSWERED_TICKS
from nodes.messages import BusyNotice
from nodes.replicas.driver import PROGRESS_MESSAGES
from nodes.replicas.liveness import MAX_BUSY_MS
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import HOP, Client, LockstepCluster, lockstep
from tests.sim.splitting import TABLE, ids_on
from tests.sim.sql_sessions import SimServer
from txstore.protocol import ids

UPDATE = "UPDATE t SET n = n + 1 WHERE id = {}"


def epochs(cluster: LockstepCluster) -> dict[str, int]:
    return {group: cluster.leader_of(group).served_epoch for group in cluster.initial_groups()}


@pytest.mark.parametrize("idle_s", [0, 5], ids=["awake", "quiescent"])
@pytest.mark.parametrize("nodes", [(1,), (2,), (1, 3)], ids=str)
def test_busy_leaders_and_followers_cause_no_election(nodes: tuple[int, ...], idle_s: int) -> None:
    with lockstep(*TABLE) as cluster:
        Client(cluster, 1).rounds("UPDATE t SET n = 1")
        cluster.run(idle_s * SECOND)
        before = epochs(cluster)
        for node in nodes:
            cluster.keep_busy(node, 6 * SECOND)
        cluster.run(10 * SECOND)
        assert epochs(cluster) == before


def test_a_node_whose_pass_never_ends_is_replaced() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.keep_busy(2, 3 * MAX_BUSY_MS * MS)
        cluster.run(MAX_BUSY_MS * MS + 2 * SECOND)
        assert [cluster.leader_of(group).node != 2 for group in ("c2", "s1")] == [True, True]


def test_a_busy_node_does_not_speak_for_its_stopped_replica() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.leader_of("c2").stop("its store is gone")
        cluster.keep_busy(2, 6 * SECOND)
        cluster.run(2 * SECOND)
        assert cluster.leader_of("c2") is not None


def test_a_long_pass_of_messages_sends_the_notices_by_itself() -> None:
    with lockstep(*TABLE) as cluster:
        before = epochs(cluster)
        driver = cluster.drivers()[1]
        cluster.pause(2, 4 * SECOND)
        for _ in range(40):
            driver.receive(1, [(ids.group_code("s0"), BusyNotice([], []))] * PROGRESS_MESSAGES)
            cluster.run(100 * MS)
        cluster.run(3 * SECOND)
        assert epochs(cluster) == before


def test_an_open_transaction_outlasts_a_long_pass_of_its_gateway() -> None:
    with lockstep(*TABLE) as cluster:
        session = SimServer(cluster).connect()
        assert session.run("BEGIN", UPDATE.format(ids_on(1)[0])) == ["BEGIN", "UPDATE 1"]
        cluster.keep_busy(1, 6 * SECOND)
        cluster.run(7 * SECOND)
        assert session.run("COMMIT") == ["COMMIT"]


def test_a_wait_for_a_lock_outlasts_many_long_passes_of_its_gateway() -> None:
    """The gateway gets so few ticks that it does not repeat its messages."""
    add = UPDATE.format(ids_on(1)[0])
    with lockstep(*TABLE) as cluster:
        holder = SimServer(cluster, 3).connect()
        holder.run(f"BEGIN; {add}")
        server = SimServer(cluster, 1)
        waiters = [server.connect() for _ in range(2)]
        waiters[0].send(f"BEGIN; {add}; COMMIT")
        waiters[1].send(add)
        cluster.run(100 * MS)
        for _ in range(MAX_UNANSWERED_TICKS * TICK_MS // 1_000):
            cluster.keep_busy(1, 1_500 * MS)
            cluster.run(1_501 * MS)
        holder.run("COMMIT")
        assert [waiter.answers() for waiter in waiters] == [["BEGIN", "UPDATE 1", "COMMIT"], ["UPDATE 1"]]


def prepare_without_votes(cluster: LockstepCluster) -> Any:
    """Returns a session of n1 whose COMMIT is prepared at s1 and s2, but whose gateway has not heard that."""
    session = SimServer(cluster).connect()
    session.run("BEGIN", UPDATE.format(ids_on(1)[0]), UPDATE.format(ids_on(2)[0]))
    cluster.dropped = (Voted,)
    session.send("COMMIT")
    cluster.run(100 * HOP)
    cluster.dropped = ()
    assert cluster.leader_of("s1").machine.state.prepared
    return session


def test_a_prepared_transaction_outlasts_a_long_pass_of_its_gateway() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.drivers()[0].transfer_leadership()  # the commit group must be able to decide without the gateway
        cluster.run(SECOND)
        session = prepare_without_votes(cluster)
        cluster.keep_busy(1, 3 * SECOND)
        assert session.answers() == ["COMMIT"]


def test_a_prepared_transaction_of_a_stopped_gateway_is_aborted_after_one_election_timeout() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.drivers()[0].transfer_leadership()
        cluster.run(SECOND)
        prepare_without_votes(cluster)
        cluster.pause(1, 60 * SECOND)
        cluster.run(cluster.constants.election_timeout_ms * MS + 200 * MS)
        assert not cluster.leader_of("s1").machine.state.prepared


def test_a_gateway_that_sends_but_never_answers_is_given_up_in_the_end() -> None:
    with lockstep(*TABLE) as cluster:
        prepare_without_votes(cluster)
        cluster.dropped = (Voted, InDoubtResponse)
        cluster.run(MAX_UNANSWERED_TICKS * TICK_MS * MS + 2 * SECOND)
        assert not cluster.leader_of("s1").machine.state.prepared


def test_a_gateway_that_repeats_its_step_but_cannot_hear_loses_its_locks() -> None:
    with lockstep(*TABLE) as cluster:
        session = SimServer(cluster).connect()
        session.run("BEGIN", UPDATE.format(ids_on(1)[0]))
        cluster.dropped = (StepResponse, InDoubt)
        session.send(UPDATE.format(ids_on(1)[1]))
        cluster.run(MAX_UNANSWERED_TICKS * TICK_MS * MS + SECOND)
        assert not cluster.leader_of("s1").machine.leadership.participant.active
