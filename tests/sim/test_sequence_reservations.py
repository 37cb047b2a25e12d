"""Reserved values of a sequence show only as a gap after a change of leaders. Mutants name these scripts."""

from __future__ import annotations

import random
from typing import Any

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import SequenceRequest
from nodes.core.txn.participant.sequences import IDLE_TICKS, RESERVED_VALUES
from nodes.gateway.tasks import Task
from nodes.sql.schema import SequenceState
from tests.sim.env.timeline import MS
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.workloads.operations import as_received
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Request, Statement

NEXTVAL = "SELECT nextval('s')"
IN_USE = ("CREATE SEQUENCE s", NEXTVAL, NEXTVAL, NEXTVAL)


def reserving_shard(cluster: LockstepCluster) -> str:
    leaders: list[Any] = [each for driver in cluster.drivers() for each in driver.groups.values() if each.served_epoch]
    (shard,) = [
        each.group for each in leaders if each.group[0] == "s" and each.machine.leadership.sequences.reservations
    ]
    return shard


def test_other_statements_see_the_last_value_that_was_handed_out() -> None:
    with lockstep(*IN_USE) as cluster:
        clients = [Client(cluster, node) for node in cluster.nodes]
        for sql, values in (
            ("ALTER SEQUENCE s MAXVALUE 20", [4, 5, 6]),
            ("ALTER SEQUENCE s INCREMENT 2", [8, 10, 12]),
            ("SELECT setval('s', 1)", [3, 5, 7]),
            ("SELECT setval('s', last_value + 1) FROM s", [10, 12, 14]),
            ("ALTER SEQUENCE s RESTART 16", [16, 18, 20]),
        ):
            clients[0].rounds(sql)
            cluster.run(200 * MS)
            assert [each.rows(NEXTVAL)[0][0] for each in clients] == values, sql
            assert clients[0].rows("SELECT last_value FROM s") == [values[-1:]]
        clients[0].rows(NEXTVAL)
        assert clients[0].response.info.sqlstate == "2200H"


def test_values_rise_across_a_change_of_leaders() -> None:
    with lockstep(*IN_USE) as cluster:
        old = Client(cluster, cluster.depose(reserving_shard(cluster)))
        assert Client(cluster, 1).rows(NEXTVAL) == [[3 + RESERVED_VALUES]]
        assert old.rows(NEXTVAL) == "unavailable"


def test_no_value_is_handed_out_before_it_is_durable() -> None:
    with lockstep("CREATE SEQUENCE s", NEXTVAL) as cluster:
        client = Client(cluster, 1)
        shard = reserving_shard(cluster)
        cluster.isolate(client.driver.leader_of(shard), shard)
        drawn = list[Any]()
        sequence = client.driver.catalog.table("s")
        assert sequence is not None
        client.driver.gateway.rpc.draw(shard, sequence, 1, 0, 1_000, lambda state, error: drawn.append(state))
        cluster.run(200 * MS)
        assert drawn == []


def test_an_idle_sequence_has_no_gap_after_a_change_of_leaders() -> None:
    with lockstep(*IN_USE) as cluster:
        shard = reserving_shard(cluster)
        cluster.run(IDLE_TICKS * TICK_MS * MS)
        cluster.depose(shard)
        assert Client(cluster, 1).rows(NEXTVAL) == [[4]]


@pytest.mark.long
def test_concurrent_draws_leave_no_gap_while_reservations_end_and_requests_arrive_twice() -> None:
    """Each `setval` ends the reservation and changes nothing, because it only moves the sequence ahead to 1."""
    with lockstep(*IN_USE) as cluster:
        rng = random.Random(1)
        replies = list[Any]()
        cluster.doubled = (SequenceRequest,)
        for number in range(100):
            client = Client(cluster, rng.choice(list(cluster.nodes)))
            client.request(NEXTVAL)(replies.append)
            if number % 10 == 0 and (sequence := client.driver.catalog.table("s")):
                states = SequenceState(1, True), SequenceState(1, False)
                Task(client.driver.gateway.sequences.set(sequence, *states, 1_000, 0), lambda _: None)
            cluster.run(rng.randint(0, 4))
        cluster.run(MS)
        assert sorted(as_received(each).results[0].rows[0][0] for each in replies) == list(range(4, 104))


def test_a_batch_that_runs_again_draws_again_after_its_setval() -> None:
    tables = "CREATE TABLE t (id int PRIMARY KEY DEFAULT nextval('s'), v int)", "CREATE TABLE u (id int PRIMARY KEY)"
    with lockstep("CREATE SEQUENCE s", *tables) as cluster:
        client = Client(cluster, 1)
        replies = list[Any]()
        gateway = client.driver.gateway

        def run(call: Any, *arguments: Any) -> None:
            call(*arguments, lambda reply: replies.append(as_received(reply)))
            client.driver.wake()
            cluster.run(100 * MS)

        run(gateway.interactive.begin, 0, b"")
        older = replies[0].id
        batch = "SELECT setval('s', 100)", "INSERT INTO t (v) VALUES (1)", "INSERT INTO u VALUES (1)"
        run(gateway.interactive.handle, TxnRequest(0, older, TxnOp.RUN, 0, [Statement("SELECT * FROM u", [])]))
        run(gateway.submit, Request([Statement(sql, []) for sql in batch], 5_000), 0, False, b"", None)
        run(gateway.interactive.handle, TxnRequest(0, older, TxnOp.RUN, 0, [Statement("SELECT * FROM t", [])]))
        run(gateway.interactive.handle, TxnRequest(0, older, TxnOp.COMMIT, 0, []))
        assert (client.rows("SELECT id FROM t"), client.rows(NEXTVAL)) == ([[101]], [[102]])
