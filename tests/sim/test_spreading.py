"""Decisions spread over the coordinator groups, and a request costs no more in a large cluster.

See docs/architecture/transactions.md#two-phase-commit.
"""

from __future__ import annotations

from collections import Counter
from itertools import product
from typing import Any

import pytest

from nodes.core.membership import MembershipAction, MembershipCommand
from nodes.core.paxos.messages import HeartbeatReply
from nodes.core.txn.coordinator.state_machine import MAX_ORACLE_ROUNDS
from nodes.core.txn.messages import ReadIndexRequest
from nodes.gateway.dispatch.local_reads import MAX_SHARDS
from nodes.messages import peer_codec
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.orders import Operator
from tests.support.tiers import long
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Statement

SETUP = ("CREATE TABLE t (id int PRIMARY KEY, v int)", "INSERT INTO t VALUES (1, 2), (2, 1)")


def record_messages(cluster: LockstepCluster) -> list[tuple[int, str, Any]]:
    """Returns a list that gets the receiver, the group and the message for all that nodes send from now on."""
    sent = list[tuple[int, str, Any]]()
    post = cluster.post

    def record(delay: int, sender: int, peer: int, data: bytes, label: str = "") -> None:
        sent.extend((peer, ids.group_name(code), message) for code, message in peer_codec.decode(data))
        post(delay, sender, peer, data, label)

    cluster.post = record  # type: ignore[method-assign]
    return sent


def commit_groups(client: Client) -> Counter[str]:
    """Commits once in each of six consecutive ticks."""
    groups = Counter[str]()
    for _ in range(6):
        client.driver.tick()
        client.rounds("UPDATE t SET v = v + 1")
        groups[ids.commit_group_of(ids.from_text(client.response.id))] += 1
    return groups


def test_a_gateway_that_leads_no_coordinator_group_uses_all_that_have_a_majority() -> None:
    with lockstep(*SETUP, nodes=9) as cluster:
        client = Client(cluster, 5)
        assert commit_groups(client) == {"c1": 2, "c2": 2, "c3": 2}
        for node in client.driver.members_of("c3")[1:]:
            cluster.crash(node)
        assert commit_groups(client) == {"c1": 3, "c2": 3}


def test_requests_for_timestamps_share_quorum_rounds_but_none_that_began_before_them() -> None:
    with lockstep() as cluster:
        oracle = cluster.drivers()[0]
        issued = list[int]()
        sent = record_messages(cluster)
        cluster.dropped = (HeartbeatReply,)
        for _ in range(10):
            oracle.timestamp(issued.append)
            cluster.run(MS)
        replies = [(ids.group_code(group), each) for _, group, each in sent if isinstance(each, HeartbeatReply)]
        assert len(replies) == 2 * MAX_ORACLE_ROUNDS
        oracle.receive(2, replies)
        cluster.run(MS)
        assert len(issued) == MAX_ORACLE_ROUNDS
        cluster.dropped = ()
        cluster.run_until(lambda: len(issued) == 10)


def test_a_check_of_the_catalog_involves_only_the_voters_of_s0() -> None:
    with lockstep(nodes=7) as cluster:
        leader = cluster.drivers()[0]
        errors = list[Any]()
        sent = record_messages(cluster)
        leader.gateway.rpc.refresh_catalog(leader.now + 10, errors.append)
        cluster.run(MS // 10)
        assert (errors, {peer for peer, group, _ in sent if group == "s0"}) == ([None], {1, 2, 3, 4, 5})


def test_a_join_over_many_shards_asks_only_those_that_have_its_rows() -> None:
    with lockstep(*SETUP, nodes=6, shards=MAX_SHARDS + 1) as cluster:
        sent = record_messages(cluster)
        assert Client(cluster, 1).rows("SELECT b.v FROM t a JOIN t b ON b.id = a.v WHERE a.id = $1", 1) == [[1]]
        assert ReadIndexRequest not in {type(message) for _, _, message in sent}


def test_gateways_use_different_shards_for_statements_that_read_no_rows() -> None:
    with lockstep("CREATE VIEW numbers AS SELECT generate_series(1, 2)") as cluster:
        for node, sql in product((1, 2), ("SELECT * FROM numbers", "SELECT 1")):
            client = Client(cluster, node)
            assert (client.rows(sql)[0], client.response.shards) == ([1], [f"s{node}"])


@pytest.mark.parametrize("commits", [True, long(False)])
def test_a_leaving_node_waits_for_its_open_transaction_but_not_for_ever(commits: bool) -> None:
    with lockstep(*SETUP, nodes=4, interactive_idle_ms=300_000) as cluster:
        leaving = cluster.drivers()[3]
        responses = list[Any]()
        leaving.gateway.interactive.begin(0, b"", responses.append)
        Operator(cluster).order(MembershipCommand(MembershipAction.REMOVE, 4))
        cluster.run_until(lambda: len(leaving.groups) <= 1)
        cluster.run(8 * SECOND)
        assert cluster.drivers()[0].placement.membership.removed == ()
        if commits:
            for op, statements in ((TxnOp.RUN, [Statement("UPDATE t SET v = 7")]), (TxnOp.COMMIT, [])):
                leaving.gateway.interactive.handle(TxnRequest(0, responses[0].id, op, 0, statements), responses.append)
                cluster.run(2 * SECOND)
            assert Client(cluster, 1).rows("SELECT v FROM t") == [[7], [7]]
        cluster.run(5 * SECOND if commits else cluster.constants.drain_timeout_ms * MS)
        assert cluster.drivers()[0].placement.membership.removed == (4,)
