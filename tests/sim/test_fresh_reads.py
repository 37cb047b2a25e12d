"""The rules that save a read its round trips never let it miss a commit. Mutants name these scripts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.membership import Members
from nodes.core.replicated_log import LogPosition
from nodes.core.txn.messages import Outcome, ReadIndexRequest, ReadIndexResponse, SnapshotRead, SnapshotRows
from nodes.sql.privileges import ROLES_ENTRY
from tests.sim.env.timeline import MS
from tests.sim.lockstep import USER, Client, LockstepCluster, lockstep, roles_sql
from tests.sim.workloads.operations import as_received
from txstore.protocol import ids
from txstore.protocol.requests import Isolation

pytestmark = pytest.mark.slow

BY_KEY = "SELECT balance FROM accounts WHERE id = $1"
JOIN = "SELECT b.balance FROM accounts a JOIN accounts b ON b.id = a.partner WHERE a.id = $1"
DEPOSIT = "UPDATE accounts SET balance = 1 WHERE id = $1"
NO_ANSWER = "unavailable"


@contextmanager
def bank() -> Iterator[tuple[LockstepCluster, int, int, int]]:
    """Yields an account on `s1`, and two on `s2` whose partner it is. Every node has read the first one's balance."""
    create = "CREATE TABLE accounts (id int PRIMARY KEY, partner int, balance int)"
    with lockstep(create) as cluster:
        client = Client(cluster, 1)
        accounts = dict[str, list[int]]()
        for id in range(10):
            client.rounds("INSERT INTO accounts VALUES ($1, 0, 0)", id)
            accounts.setdefault(client.response.shards[0], []).append(id)
        (account, *_), (other, third, *_) = accounts["s1"], accounts["s2"]
        client.rounds("UPDATE accounts SET partner = $1", account)
        for node in cluster.nodes:
            assert Client(cluster, node).rows(JOIN, other) == [[0]]
        yield cluster, account, other, third


def test_a_deposed_leader_serves_no_fresh_read() -> None:
    with bank() as (cluster, account, other, _):
        Client(cluster, 1).rounds(BY_KEY, account, needs_snapshot_ts=True)  # the leader confirms an earlier timestamp
        old = cluster.depose("s1")
        voter = Client(cluster, 1)
        voter.rounds(DEPOSIT, account)
        voter.driver.router.add_local("s1", lambda: old)
        for client in (Client(cluster, old), voter):
            assert client.rows(BY_KEY, account) == NO_ANSWER
            assert client.rows(BY_KEY, account, needs_snapshot_ts=True) == NO_ANSWER
            assert client.rows(JOIN, other) == NO_ANSWER


def test_a_deposed_oracle_issues_no_timestamp() -> None:
    with lockstep() as cluster:
        old = cluster.depose("c1")
        issued = list[int]()
        for driver in cluster.drivers():
            driver.router.add_local("c1", lambda: old)
            driver.timestamp(issued.append)
        cluster.run(MS)
        assert issued == []


def test_the_read_indexes_that_a_deposed_oracle_has_asked_for_hide_no_commit() -> None:
    with bank() as (cluster, account, other, _):
        old = cluster.depose("c1")
        reader = Client(cluster, old)
        assert reader.rows(JOIN, other) == NO_ANSWER
        Client(cluster, old % 3 + 1).rounds(DEPOSIT, account)
        assert reader.rows(JOIN, other) == NO_ANSWER


def test_only_a_majority_of_the_current_voters_confirms_a_leader() -> None:
    with lockstep() as cluster:
        for name in ("c1", "s0"):
            leader = cluster.drivers()[0].groups[ids.group_code(name)]
            for members, confirming in (
                (Members((1, 2, 3), (4,)), [2, 3]),
                (Members((1, 2, 3, 4)), []),
                (Members((1, 2, 4), former=(3,)), [2, 4]),
            ):
                leader.reconfigure(members)
                leader.driver.wake()
                cluster.run(MS)
                assert [node for node in range(1, 5) if leader.is_confirmed_by(node, leader.served_epoch)] == confirming


def test_reads_wait_for_a_commit_that_their_shard_has_not_heard_of() -> None:
    with bank() as (cluster, account, other, third):
        client = Client(cluster, 1)
        cluster.dropped = (Outcome,)
        client.rounds("UPDATE accounts SET balance = 1 WHERE id IN ($1, $2)", account, third)
        assert client.rows(BY_KEY, other) == [[0]]
        assert (client.rows(BY_KEY, account), client.rows(JOIN, other)) == (NO_ANSWER, NO_ANSWER)
        cluster.dropped = ()
        assert client.rows(BY_KEY, account, timeout_ms=5_000) == [[1]]


def test_a_join_asks_the_leader_if_the_local_replica_lags() -> None:
    with bank() as (cluster, account, other, _):
        client = Client(cluster, 1)
        cluster.isolate(1, "s1")
        client.rounds(DEPOSIT, account)
        for cluster.dropped in ((ReadIndexResponse,), ()):
            assert client.rows(JOIN, other) == [[1]]


def test_a_tick_does_not_send_a_join_to_the_leaders_while_its_read_index_is_on_the_way() -> None:
    with bank() as (cluster, _, other, _):
        client = Client(cluster, 1)
        send = client.driver.network.send

        def send_and_tick(peer: int, items: list[tuple[int, Any]]) -> None:
            send(peer, items)
            if peer == 2 and any(isinstance(message, ReadIndexRequest) for _, message in items):
                client.driver.env.call_soon(client.driver.tick)

        cluster.sent.clear()
        with patch.object(client.driver.network, "send", send_and_tick):
            assert client.rows(JOIN, other) == [[0]]
        assert {ReadIndexRequest, SnapshotRead} & {kind for _, kind in cluster.sent} == {ReadIndexRequest}


def test_a_join_does_not_see_a_commit_between_its_rounds() -> None:
    with bank() as (cluster, account, other, _):
        reader = Client(cluster, 1)
        answers: list[Any] = []
        cluster.dropped = (ReadIndexResponse, SnapshotRows)
        reader.request(JOIN, other, timeout_ms=10_000)(answers.append)
        cluster.run(100 * MS)
        Client(cluster, 2).rounds(DEPOSIT, account)
        assert not answers
        cluster.dropped = ()
        cluster.run_until(lambda: answers)
        assert as_received(answers[0]).results[0].rows == [[0]]


def test_the_shards_refuse_the_plan_of_a_replaced_view() -> None:
    view = "CREATE OR REPLACE VIEW shown AS SELECT a.id, {} AS n FROM accounts a JOIN accounts b ON b.id = a.partner"
    select = "SELECT n FROM shown WHERE id = $1"
    with bank() as (cluster, account, _, _):
        Client(cluster, 1).rounds(view.format(1))
        assert Client(cluster, 2).rows(select, account, timeout_ms=5_000) == [[1]]
        cluster.isolate(2, "s0")
        Client(cluster, 1).rounds(view.format(2))
        assert Client(cluster, 2).rows(select, account) == NO_ANSWER


def test_a_replica_catches_up_only_with_the_entry_that_was_chosen() -> None:
    with bank() as (cluster, account, _, _):
        Client(cluster, 1).rounds(DEPOSIT, account)
        replica = cluster.drivers()[0].groups[ids.group_code("s1")]
        slot = replica.log.last_slot
        epoch = replica.log.epoch
        replica.catch_up(LogPosition(slot, epoch + 1))
        assert replica.applied_slot < slot
        replica.catch_up(LogPosition(slot, epoch))
        assert replica.applied_slot == slot


def test_a_failed_read_of_the_latest_rows_is_repeated_at_a_fresh_timestamp() -> None:
    with bank() as (cluster, account, _, _):
        client = Client(cluster, 1)
        client.rows("SELECT 1 / balance FROM accounts WHERE id = $1", account)
        assert client.response.info.sqlstate == "22012"


def test_a_read_of_a_key_prefix_sees_a_row_in_the_write_buffer() -> None:
    with lockstep("CREATE TABLE lines (a int, b int, PRIMARY KEY (a, b))") as cluster:
        client = Client(cluster, 1)
        client.rounds("INSERT INTO lines VALUES (1, 2)")
        assert client.rows("SELECT b FROM lines WHERE a = 1") == [[2]]


@pytest.mark.parametrize("is_applied", [False, True])
def test_the_shards_refuse_a_revoked_role_whose_gateway_has_an_old_catalog(is_applied: bool) -> None:
    with bank() as (cluster, account, _, _):
        admin = Client(cluster, 1)
        admin.rounds(roles_sql())
        admin.rounds("GRANT ALL ON accounts TO staff")
        app = Client(cluster, 2, USER)
        for sql in BY_KEY, JOIN, DEPOSIT:
            app.rounds(sql, account)
        assert app.rounds(BY_KEY, account) == 1
        cluster.isolate(2, "s0")
        if not is_applied:
            cluster.dropped = (Outcome,)
        admin.rounds(roles_sql(admin.driver.catalog.table(ROLES_ENTRY).version, is_member=False))
        assert [app.rows(sql, account) for sql in (BY_KEY, JOIN, DEPOSIT)] == [NO_ANSWER] * 3


@pytest.mark.parametrize("condition", ["balance >= 0", "balance < 0"])
def test_a_write_that_is_planned_again_leaves_its_grants_to_the_shards(condition: str) -> None:
    search = f"UPDATE accounts SET balance = balance + 1 WHERE {condition} RETURNING balance"
    with bank() as (cluster, _, _, _):
        admin = Client(cluster, 1)
        admin.rounds(roles_sql())
        admin.rounds("GRANT ALL ON accounts TO staff")
        app = Client(cluster, 2, USER)
        app.isolation = Isolation.READ_COMMITTED
        app.rounds(search)
        with patch.object(app.driver.gateway.rpc, "refresh_catalog", side_effect=AssertionError):
            app.rounds(search)
        cluster.isolate(2, "s0")
        admin.rounds(roles_sql(admin.driver.catalog.table(ROLES_ENTRY).version, is_member=False))
        assert app.rows(search) == NO_ANSWER


def test_no_error_shows_a_value_to_a_revoked_role() -> None:
    telling = "INSERT INTO notes SELECT chr(2000000 + balance) FROM accounts"
    with bank() as (cluster, _, _, _):
        admin = Client(cluster, 1)
        for sql in roles_sql(), "CREATE TABLE notes (note text)", "GRANT ALL ON accounts, notes TO staff":
            admin.rounds(sql)
        app = Client(cluster, 2, USER)
        app.isolation = Isolation.READ_COMMITTED
        assert app.rows(telling) == "too_large"
        cluster.isolate(2, "s0")
        admin.rounds(roles_sql(admin.driver.catalog.table(ROLES_ENTRY).version, is_member=False))
        assert app.rows(telling) == NO_ANSWER
