"""A node finds the leader of a group that has no replica on it. Here that node is n1, and `s1` is on n2, n3 and n4."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from nodes.messages import AnnouncementsRequest, MembersAnnouncement
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Statement

UPDATE = "UPDATE t SET n = n + 1 WHERE id = 1 RETURNING n"


@contextmanager
def five_nodes() -> Iterator[tuple[LockstepCluster, Client]]:
    setup = "CREATE TABLE t (id int PRIMARY KEY, n int CHECK (n >= 0))", "INSERT INTO t VALUES (1, 0)"
    with lockstep(*setup, nodes=5, shards=1) as cluster:
        client = Client(cluster, 1)
        assert client.driver.applied_slot("s1") < 0
        yield cluster, client


def test_a_request_reaches_the_successor_of_a_silent_leader() -> None:
    with five_nodes() as (cluster, client):
        cluster.pause(2, 60 * SECOND)
        assert client.rows(UPDATE, timeout_ms=2_500) == [[1]]


def test_a_hint_at_a_silent_node_expires() -> None:
    with five_nodes() as (cluster, client):
        cluster.pause(4, 60 * SECOND)
        client.driver.on_leader_hint("s1", 2, 4)
        assert client.rows(UPDATE, timeout_ms=1_000) == [[1]]


def test_a_restarted_node_learns_at_once_what_it_has_missed() -> None:
    with five_nodes() as (cluster, _):
        cluster.drivers()[1].groups[1].transfer_leadership(4)
        cluster.run(200 * MS)
        cluster.crash(1)
        cluster.start(1)
        cluster.run(100 * MS)
        assert cluster.drivers()[0].leader_of("s1") == 4


def test_a_lost_announcement_comes_by_way_of_another_node() -> None:
    with five_nodes() as (cluster, client):
        cluster.network_faults.cut = {(4, 1), (1, 4)}
        cluster.drivers()[1].groups[1].transfer_leadership(4)
        cluster.run(SECOND)
        assert client.driver.leader_of("s1") == 4


def test_a_node_without_the_replica_names_the_leader() -> None:
    with five_nodes() as (cluster, client):
        cluster.dropped = (AnnouncementsRequest,)
        client.driver.router.on_leader("s1", 99, 5)
        assert client.rows(UPDATE) == [[1]]


@pytest.mark.parametrize("wrong", [3, 5])
def test_a_wrong_guess_does_not_abort_an_open_transaction(wrong: int) -> None:
    with five_nodes() as (_, client):
        interactive = client.driver.gateway.interactive
        client.rounds_of(lambda reply: interactive.begin(0, b"", reply))
        id = client.response.id
        for op, statements in ((TxnOp.RUN, [Statement(UPDATE)]), (TxnOp.RUN, [Statement(UPDATE)]), (TxnOp.COMMIT, [])):
            client.driver.on_leader_hint("s1", 2, wrong)
            client.rounds_of(partial(interactive.handle, TxnRequest(0, id, op, 0, statements)))
        assert client.rows(UPDATE) == [[3]]


def test_a_failed_statement_does_not_change_the_guess() -> None:
    with five_nodes() as (_, client):
        assert isinstance(client.rows("UPDATE t SET n = n - 1 WHERE id = 1"), str)
        assert client.driver.leader_of("s1") == 2


def test_only_s0_is_announced_at_rest() -> None:
    with five_nodes() as (cluster, _):
        cluster.sent.clear()
        cluster.run(6 * SECOND)
        assert {code for code, kind in cluster.sent if kind is MembersAnnouncement} == {0}
