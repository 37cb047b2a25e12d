"""Shards split while the cluster serves. Random runs split them under faults, too.

See docs/architecture/cluster.md#splits.
"""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from nodes.core.engine import StoreBlocked
from nodes.core.snapshot_transfer import SnapshotChunk
from nodes.core.txn.messages import Decide
from nodes.core.txn.participant.draining import DrainState
from nodes.replicas.placement import Placement
from nodes.reports import status
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import Client, lockstep
from tests.sim.splitting import ROWS, SUM, TABLE, TOTAL, begin, call, forget_splits, ids_on, rows, start, stored
from tests.sim.sql_sessions import SimServer
from tests.sim.workloads.operations import as_received
from tests.support.tiers import long
from txstore.errors import StoreError, TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Isolation, Reply, Request, Statement, TxnState


def test_children_have_the_rows_and_the_history_and_nothing_crosses_the_network() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 3)
        client.rows(TOTAL, needs_snapshot_ts=True)
        past = Request([Statement(TOTAL)], 5_000, as_of=str(client.response.ts))
        client.rounds("UPDATE t SET n = n + 1")
        for shard in ("s1", "s3"):
            cluster.split(shard)
        assert client.driver.shards.names == ["s7", "s8", "s4", "s2"]
        for shard in (7, 8, 4):
            assert [[row[0] for row in each] for each in stored(cluster, shard)] == [ids_on(shard)] * 2
        assert rows(client, TOTAL) == [[ROWS, SUM + ROWS]]
        client.rounds_of(partial(client.driver.gateway.submit, past, 0, False, b"", lambda id: None))
        assert client.response.results[0].rows == [[ROWS, SUM]]
        assert not any(kind is SnapshotChunk for _, kind in cluster.sent)


def test_no_statement_fails_because_of_an_outdated_route() -> None:
    child = "CREATE TABLE c (id SERIAL PRIMARY KEY, t INT REFERENCES t INITIALLY DEFERRED)"
    with lockstep(*TABLE, child) as cluster:
        client = Client(cluster, 1)
        for shard in ("s1", "s2", "s3"):
            cluster.split(shard)
        for sql, expected in (
            ("SELECT 1", [[1]]),
            ("UPDATE t SET n = n + 100 WHERE id = 1 RETURNING n", [[101]]),
            ("SELECT n FROM t WHERE id = 1", [[101]]),
            ("DELETE FROM t WHERE id = NULL", []),
            ("CREATE UNIQUE INDEX ON t (n)", []),
            ("INSERT INTO c (t) VALUES (1), (2), (3) RETURNING t", [[1], [2], [3]]),
            ("SELECT sum(n) FROM c JOIN t ON t.id = c.t", [[106]]),
            ("ALTER TABLE t ALTER n TYPE BIGINT USING n * 2", []),
            ("SELECT id FROM t WHERE n = 202", [[1]]),
            ("INSERT INTO t VALUES (99, 202)", "constraint"),
        ):
            forget_splits(client)
            assert rows(client, sql) == expected, (sql, client.response)
        for sql in ("INSERT INTO c VALUES (50, 7)", "TRUNCATE c"):
            forget_splits(client)
            id = begin(client, sql)
            forget_splits(client)
            assert isinstance(call(client, id, TxnOp.COMMIT), Reply), (sql, client.response)


def test_a_split_waits_for_an_open_transaction_and_the_children_get_its_spills() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        id = begin(client, "UPDATE t SET n = 0", "ALTER TABLE t ADD m INT", "SELECT * FROM t")
        cluster.request_split("s1")
        cluster.run(2 * SECOND)
        assert leader.splitter.phase == "waiting for open transactions"
        call(client, id, TxnOp.ROLLBACK)
        one = f"DELETE FROM t WHERE id = {ids_on(3)[0]}"
        id = begin(client, one, "ALTER TABLE t ADD k INT DEFAULT 1", "UPDATE t SET id = id + 100")
        assert leader.splitter.phase == "waiting for open transactions"
        assert isinstance(call(client, id, TxnOp.COMMIT), Reply)
        cluster.split("s1")
        assert all(stored(cluster, 3) + stored(cluster, 4))
        assert rows(client, "SELECT sum(k), sum(n) FROM t WHERE id > 99") == [[ROWS - 1, SUM - ids_on(3)[0]]]


def test_only_a_transaction_without_a_table_lock_is_aborted_when_the_time_is_up() -> None:
    with lockstep(*TABLE, drain_timeout_ms=500) as cluster:
        client = Client(cluster, 1)
        id = begin(client, "ALTER TABLE t ADD m INT")
        cluster.request_split("s1")
        cluster.run(2 * SECOND)
        assert isinstance(call(client, id, TxnOp.COMMIT), Reply)
        id = begin(client, "UPDATE t SET n = 0")
        cluster.split("s1")
        assert "drain_timeout_ms" in call(client, id, TxnOp.COMMIT).info.message
        assert client.response.info.retryable
        assert rows(client, TOTAL) == [[ROWS, SUM]]


@pytest.mark.parametrize("kind", ["split", "handover"])
def test_only_an_order_aborts_transactions(kind: str) -> None:
    with lockstep(*TABLE, drain_timeout_ms=500) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        request = partial(cluster.request_split, "s1") if kind == "split" else partial(leader.hand_over, 3)
        id = begin(client, f"UPDATE t SET n = 0 WHERE id = {ids_on(1)[0]}")
        request(False)
        cluster.run(5 * SECOND)
        assert not isinstance(call(client, id, TxnOp.RUN, TOTAL), StoreError), client.response
        request(True)
        cluster.run(5 * SECOND)
        assert isinstance(call(client, id, TxnOp.COMMIT), TransactionAborted)
        assert leader.machine.state.split if kind == "split" else cluster.leader_of("s1").node == 3


def test_the_balancer_splits_a_shard_whose_transactions_outlast_a_short_pause() -> None:
    with lockstep(*TABLE, drain_timeout_ms=2_000) as cluster:
        server = SimServer(cluster)
        sessions = [server.connect() for _ in range(2)]
        leader = cluster.leader_of("s1")
        for turn in range(24):  # each transaction lasts for two turns
            cluster.request_split("s1", is_ordered=False)
            sessions[turn % 2].send(f"COMMIT; BEGIN; UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[turn % 2]}")
            server.send(server.heartbeat)
            cluster.run(350 * MS)
        assert leader.machine.state.split
        for session in sessions:
            assert set(session.run("COMMIT")) == {"BEGIN", "UPDATE 1", "COMMIT"}
        assert rows(Client(cluster, 1), TOTAL) == [[ROWS, SUM + 24]]


def test_the_status_shows_a_split_that_steady_transactions_hold_off_until_it_is_ordered() -> None:
    with lockstep(*TABLE, drain_timeout_ms=500) as cluster:
        server = SimServer(cluster)
        sessions = [server.connect() for _ in range(2)]
        leader = cluster.leader_of("s1")

        def waiting_ms_after(turns: int, is_ordered: bool) -> int | None:
            for turn in range(turns):  # each transaction lasts for two turns
                sessions[turn % 2].send(f"COMMIT; BEGIN; UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[turn % 2]}")
                if not leader.machine.state.split:
                    cluster.request_split("s1", is_ordered=is_ordered)
                server.idle(SECOND)
            local = {leader.node: status.of_node(leader.driver, wide=False)}
            return status._merged_group("s1", local, leader.configuration.members)["split_waiting_ms"]

        assert waiting_ms_after(4, is_ordered=False) > 3_000
        assert not leader.machine.state.split
        assert waiting_ms_after(4, is_ordered=True) is None
        assert leader.machine.state.split


@pytest.mark.parametrize("drain_timeout_ms", [1, long(60_000)])
def test_a_due_split_holds_writers_only_briefly_and_not_beside_a_long_transaction(drain_timeout_ms: int) -> None:
    with lockstep(*TABLE, drain_timeout_ms=drain_timeout_ms) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        updates = [f"UPDATE t SET n = n + 1 WHERE id = {id}" for id in ids_on(1)]

        def write() -> int:
            """Returns the simulated time that a write takes."""
            cluster.request_split("s1", is_ordered=False)
            began = cluster.timeline.now
            assert rows(client, updates[0]) == []
            return cluster.timeline.now - began

        first = begin(client, updates[1])
        write()
        drain = leader.machine.leadership.drain
        cluster.run_until(lambda: drain.is_requested)
        second = begin(client, updates[2])  # it is not yet known to be long when the pause begins
        assert isinstance(call(client, first, TxnOp.COMMIT), Reply)
        cluster.run_until(lambda: drain.state == DrainState.DRAINING)
        assert 200 * MS < write() < SECOND
        third = begin(client, updates[3])
        assert isinstance(call(client, second, TxnOp.COMMIT), Reply)
        for _ in range(24):
            cluster.run(250 * MS)
            assert write() < 200 * MS
        assert isinstance(call(client, third, TxnOp.COMMIT), Reply)
        for _ in range(12):
            cluster.run(100 * MS)
            assert write() < SECOND
        assert leader.machine.state.split


def test_a_prepared_transaction_holds_up_the_split_but_not_other_writes() -> None:
    with lockstep(*TABLE, drain_timeout_ms=1) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        send = client.driver.outbox.send
        client.driver.outbox.send = lambda *to: None if type(to[2]) is Decide else send(*to)  # type: ignore[method-assign,assignment]
        responses = start(client, f"UPDATE t SET n = n + 1 WHERE id IN ({ids_on(1)[0]}, {ids_on(2)[0]})")
        cluster.request_split("s1")
        cluster.run_until(lambda: leader.machine.leadership.drain.state == DrainState.DRAINING)
        assert client.rows(f"UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[1]}", timeout_ms=1_000) == []
        assert not responses
        assert leader.machine.state.split is None
        del client.driver.outbox.send
        cluster.split("s1")
        assert rows(client, TOTAL) == [[ROWS, SUM + 3]]


def test_a_leader_that_has_not_applied_its_split_reads_nothing_and_draws_no_value() -> None:
    with lockstep(*TABLE, "CREATE SEQUENCE s", *["SELECT nextval('s')"] * 3, shards=1) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        must_apply = leader._must_apply
        leader._must_apply = lambda: leader.machine.leadership.drain.state != DrainState.CLOSED
        leader.driver.placement.on_announcement = lambda code, message: None
        cluster.split("s1")
        client.rounds("UPDATE t SET n = 100 WHERE id = 1")
        ((value,),) = rows(client, "SELECT nextval('s')")
        responses = [start(Client(cluster, 2), sql) for sql in ("SELECT n FROM t WHERE id = 1", "SELECT nextval('s')")]
        cluster.run(200 * MS)
        leader._must_apply = must_apply
        cluster.run_until(lambda: all(responses))
        assert [as_received(each[0]).results[0].rows for each in responses] == [[[100]], [[value + 1]]]


@pytest.mark.parametrize("victims", [(2,), (1, 2, 3)])
@pytest.mark.parametrize("step", ["_on_copied", "_propose", "_on_sealed", "_install"])
def test_a_split_goes_on_after_a_crash(step: str, victims: tuple[int, ...]) -> None:
    with lockstep(*TABLE) as cluster:
        splitter = cluster.leader_of("s1").splitter
        original = getattr(splitter, step)

        def crash_after(*arguments: Any) -> None:
            original(*arguments)
            for node in victims:
                cluster.timeline.at(0, partial(cluster.crash, node, True))

        setattr(splitter, step, crash_after)
        cluster.request_split("s1")
        cluster.run_until(lambda: cluster.nodes[2].process is None)
        for node in {*victims} - {2}:
            cluster.start(node)
        cluster.split("s1")
        Client(cluster, 1).rounds("UPDATE t SET n = n + 1")
        cluster.start(2)
        cluster.run_until(lambda: cluster.drivers()[1].applied_slot("s4") == cluster.leader_of("s4").applied_slot)
        assert [row[:2] for row in stored(cluster, 4)[0]] == [(id, id + 1) for id in ids_on(4)]


def test_a_retired_shard_keeps_its_outcomes_until_they_expire_and_is_then_deleted() -> None:
    kept = dict.fromkeys(("history_kept_ms", "outcomes_kept_ms", "txn_age_max_ms"), 3_000)
    with lockstep(*TABLE, nodes=3, shards=2, watermark_every_ms=200, **kept) as cluster:
        client = Client(cluster, 3)
        update = f"UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[0]}"
        client.rounds(update)
        status = partial(client.driver.gateway.rpc.txn_status, client.response.id, True, 3_000)
        cluster.split("s1")
        client.rounds_of(status)
        assert client.response.state == TxnState.COMMITTED
        assert not cluster.leader_of("s1").machine.is_expired
        cluster.run_until(lambda: cluster.leader_of("s1").machine.is_expired)
        members = cluster.leader_of("s0").configuration.members
        deleted = {1: cluster.leader_of("s1").machine.state.split.ts}
        cluster.leader_of("s0").reconfigure(replace(members, membership=replace(members.membership, deleted=deleted)))
        cluster.run_until(lambda: not any("s1" in node.stores.live for node in cluster.nodes.values()))
        client.rounds_of(status)
        assert client.response.state == TxnState.EXPIRED
        forget_splits(client)
        client.rounds(update)
        for node in cluster.nodes:
            cluster.crash(node)
            cluster.start(node)
        assert rows(Client(cluster, 1), TOTAL) == [[ROWS, SUM + 2]]
        assert not any(ids.group_code("s1") in driver.groups for driver in cluster.drivers())


def test_a_handover_waits_for_open_transactions_and_holds_only_new_ones() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        updates = [f"UPDATE t SET n = n + 1 WHERE id = {id}" for id in ids_on(1)]
        slow = begin(client, updates[0])
        leader.hand_over(3)
        cluster.run(1_200 * MS)
        short = begin(client, updates[1])
        assert isinstance(call(client, slow, TxnOp.COMMIT), Reply)
        cluster.run_until(lambda: leader.machine.leadership.drain.state == DrainState.DRAINING)
        assert client.rows(updates[2], timeout_ms=100) == []
        new = begin(client)
        responses = list[Any]()
        client.driver.gateway.interactive.handle(
            TxnRequest(0, new, TxnOp.RUN, 0, [Statement(updates[3])]), responses.append
        )
        assert isinstance(call(client, short, TxnOp.COMMIT), Reply)
        cluster.run_until(lambda: responses)
        assert cluster.leader_of("s1").node == 3
        assert isinstance(call(client, new, TxnOp.COMMIT), Reply)
        assert rows(client, TOTAL) == [[ROWS, SUM + 4]]


def test_a_column_that_is_rolled_back_after_the_copy_leaves_no_values_to_the_next_one() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        id = begin(client, "ALTER TABLE t ADD m INT DEFAULT 1000", "SELECT * FROM t")
        cluster.request_split("s1")
        cluster.run_until(lambda: leader.splitter.phase == "waiting for open transactions")
        call(client, id, TxnOp.ROLLBACK)
        cluster.split("s1")
        client.rounds("ALTER TABLE t ADD k INT DEFAULT 1")
        assert rows(Client(cluster, leader.node), "SELECT sum(k) FROM t") == [[ROWS]]


def test_a_node_that_cannot_create_the_children_runs_on_and_tries_again() -> None:
    with lockstep(*TABLE) as cluster:
        driver = cluster.drivers()[2]
        with patch.object(driver.stores, "open", side_effect=StoreBlocked("the disk is full")):
            cluster.split("s1")
            assert rows(Client(cluster, 3), TOTAL) == [[ROWS, SUM]]
        cluster.run_until(lambda: driver.applied_slot("s3") > 0)
        assert [row[0] for row in stored(cluster, 3)[0]] == ids_on(3)


def test_a_voter_that_missed_a_split_and_its_parent_still_makes_a_majority() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.crash(3)
        cluster.split("s1")
        members = cluster.leader_of("s0").configuration.members
        ts = cluster.drivers()[0].placement.split_ts(1)
        cluster.leader_of("s0").reconfigure(replace(members, membership=replace(members.membership, deleted={1: ts})))
        cluster.run(SECOND)
        for node in (1, 2):
            cluster.crash(node)
        for node in (1, 3):
            cluster.start(node)
        assert rows(Client(cluster, 1), TOTAL) == [[ROWS, SUM]]


@pytest.mark.parametrize(("verb", "is_interactive"), [("DELETE", False), ("DELETE", True), ("SELECT n", False)])
def test_a_request_that_reaches_a_child_before_its_replica_is_repeated_at_once(verb: str, is_interactive: bool) -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, cluster.leader_of("s1").node)
        sql = f"{verb} FROM t WHERE id = {ids_on(3)[0]}"
        client.rows(sql)
        step = TxnRequest(0, begin(client), TxnOp.RUN, 0, [Statement(sql)])
        with patch.object(Placement, "_join", autospec=True) as join:
            cluster.request_split("s1")
            cluster.run_until(lambda: join.call_count == 6)
            responses = [] if is_interactive else start(client, sql)
            if is_interactive:
                client.driver.gateway.interactive.handle(step, responses.append)
                client.driver.wake()
            cluster.run(MS)
        for each in join.call_args_list:
            Placement._join(*each.args)
        cluster.run_until(lambda: cluster.leader_of("s3"))
        cluster.run(200 * MS)
        assert [isinstance(each, Exception) for each in responses] == [False]


@pytest.mark.parametrize(
    ("write", "is_outdated"),
    [("UPDATE t SET n = 0", False), ("UPDATE t SET n = 0", True), ("ALTER TABLE t ADD m INT", False)],
)
def test_a_transaction_whose_writes_were_lost_before_a_split_reads_no_child(write: str, is_outdated: bool) -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        id = begin(client, write)
        cluster.crash(2)
        cluster.start(2)
        cluster.split("s1")
        if is_outdated:  # the snapshot read of READ COMMITTED then learns of the split
            forget_splits(client)
        request = TxnRequest(
            0,
            id,
            TxnOp.RUN,
            0,
            [Statement(TOTAL, isolation=Isolation.READ_COMMITTED if is_outdated else Isolation.SERIALIZABLE)],
        )
        client.call(partial(client.driver.gateway.interactive.handle, request))
        assert isinstance(client.response, TransactionAborted), client.response
        assert client.response.info.retryable
        assert rows(client, TOTAL) == [[ROWS, SUM]]


def test_a_commit_checks_no_condition_at_the_children_of_a_shard_that_lost_its_schema_change() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        id = begin(client, "ALTER TABLE t ADD m INT")
        cluster.crash(2)
        cluster.start(2)
        cluster.split("s1")
        assert isinstance(call(client, id, TxnOp.COMMIT, TOTAL), TransactionAborted)
