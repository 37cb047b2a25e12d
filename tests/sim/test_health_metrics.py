"""Tests what the transactions of SQL sessions add to the facts that health checks and advice judge."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import partial
from unittest.mock import patch

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.tasks import Future
from nodes.recorders.activity import BULK_ROWS, RequestKind, Tally
from nodes.reports.workload import WorkloadReport
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from txstore.errors import Unavailable
from txstore.protocol.messages import ActivityRequest, TxnOp, TxnRequest

UPDATE = "UPDATE accounts SET balance = balance + 1 WHERE id = 1"


@pytest.fixture(scope="module")
def server() -> Iterator[SimServer]:
    table = "CREATE TABLE accounts (id int PRIMARY KEY, balance int)"
    other = "CREATE TABLE other (id int PRIMARY KEY)"
    grants = ("GRANT ALL ON accounts, other TO app", "GRANT CREATE ON SCHEMA public TO app")
    with lockstep(table, other, "INSERT INTO accounts VALUES (1, 0)", roles_sql(), *grants) as cluster:
        yield SimServer(cluster)


def run(session: SimSession, *texts: str) -> list[object]:
    return [answer for text in texts for answer in session.run(text)]


def measured(server: SimServer, kind: RequestKind, suffix: str) -> float:
    """Returns the `_sum` or the `_count` of the latencies so far."""
    return next(sample.value for sample in server.driver.counts.durations[kind].samples("") if sample.name == suffix)


def test_latency_has_the_wait_for_a_lock_but_not_the_pause_of_a_client(server: SimServer) -> None:
    holder = server.connect()
    waiter = server.connect()
    before_s = measured(server, RequestKind.INTERACTIVE, "_sum")
    run(holder, "BEGIN", UPDATE)
    run(waiter, "BEGIN")
    waiter.send(UPDATE)
    server.cluster.run(2 * SECOND)
    run(holder, "COMMIT")
    assert round(measured(server, RequestKind.INTERACTIVE, "_sum") - before_s) == 0
    assert [*waiter.answers(), *run(waiter, "COMMIT")] == ["UPDATE 1", "COMMIT"]
    assert round(measured(server, RequestKind.INTERACTIVE, "_sum") - before_s) == 2


def test_a_read_beside_a_transaction_counts_only_as_a_read(server: SimServer) -> None:
    session = server.connect()
    run(session, "BEGIN", UPDATE, "SELECT id FROM other WHERE id = 1")
    (txn,) = server.driver.gateway.interactive.open.values()
    latency_us = txn.record.waterfall.latency_us
    reads = measured(server, RequestKind.READ, "_count")
    run(session, "SELECT id FROM other WHERE id = 2")
    assert (txn.record.waterfall.latency_us, measured(server, RequestKind.READ, "_count")) == (latency_us, reads + 1)
    run(session, "ROLLBACK")


@pytest.mark.parametrize(
    ("texts", "is_measured"),
    [
        ([UPDATE], True),
        (["SELECT balance FROM accounts WHERE id = 1"], True),
        (["SELECT sum(balance) FROM accounts"], True),
        (["BEGIN", "CREATE TABLE migrated (id int PRIMARY KEY)", "COMMIT"], False),
        ([f"INSERT INTO accounts SELECT n + 1, 0 FROM generate_series(1, {BULK_ROWS}) n"], False),
        (["BEGIN", "UPDATE accounts SET balance = 0", "COMMIT"], False),
        # Of a dump, only the query that chooses the snapshot counts.
        (["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", *["SELECT count(*) FROM accounts"] * 3, "COMMIT"], True),
    ],
)
def test_bulk_work_has_no_latency(server: SimServer, texts: list[str], is_measured: bool) -> None:
    session = server.connect()
    before = sum(measured(server, kind, "_count") for kind in RequestKind)
    answers = run(session, *texts)
    assert not str(answers[-1])[0].isdigit(), "a sqlstate"
    assert answers[-1] != "ROLLBACK"
    assert sum(measured(server, kind, "_count") for kind in RequestKind) - before == is_measured


def test_only_a_transaction_that_has_used_a_shard_counts_as_a_commit(server: SimServer) -> None:
    def commits() -> int:
        server.cluster.run(2 * SECOND)  # the totals lack the current second
        return server.driver.counts.totals[Tally.COMMITTED]

    before = commits()
    client = Client(server.cluster, server.driver.node)
    interactive = server.driver.gateway.interactive
    client.call(partial(interactive.begin, 0, b""))
    client.call(partial(interactive.handle, TxnRequest(0, client.response.id, TxnOp.COMMIT, 0, [])))
    assert client.response.state == "committed"
    assert run(server.connect(), "BEGIN", "SELECT count(*) FROM other", "COMMIT")[-1] == "COMMIT"
    assert commits() == before
    run(server.connect(), "BEGIN", UPDATE, "COMMIT")
    assert commits() == before + 1


def test_a_rollback_counts_under_the_error_that_forced_it(server: SimServer) -> None:
    counts = server.driver.counts
    session = server.connect()
    assert "23505" in run(session, "BEGIN", UPDATE, "INSERT INTO accounts VALUES (1, 0)", "ROLLBACK")
    assert counts.outcomes[RequestKind.INTERACTIVE]["constraint"] == 1
    assert set(counts.causes) == {"rolled_back"}
    run(session, "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT balance FROM accounts WHERE id = 1")
    run(server.connect(), UPDATE)
    assert "40001" in run(session, UPDATE, "ROLLBACK")
    assert counts.outcomes[RequestKind.INTERACTIVE]["conflict"] == 1
    assert counts.causes["conflict"] == 1


def test_every_statement_ends_the_idle_time_of_its_transaction(server: SimServer) -> None:
    def idle_s() -> int:
        (listed,) = WorkloadReport().respond(server.driver, ActivityRequest(0)).running
        return round(listed.idle_ms / 1_000)

    session = server.connect()
    run(session, "BEGIN", UPDATE)
    for text in (UPDATE, "SELECT balance FROM accounts WHERE id = 2", "SELECT count(*) FROM other"):
        server.cluster.run(SECOND)
        assert idle_s() == 1
        run(session, text)
        assert idle_s() == 0, text
    run(session, "ROLLBACK")


@pytest.mark.parametrize(
    ("texts", "kind"),
    [
        ([UPDATE], RequestKind.WRITE),
        (["BEGIN", UPDATE, "ROLLBACK"], RequestKind.INTERACTIVE),
        (["BEGIN", "SAVEPOINT s", UPDATE, "ROLLBACK TO s", "ROLLBACK"], RequestKind.INTERACTIVE),
    ],
)
def test_a_statement_timeout_is_counted_as_such(server: SimServer, texts: list[str], kind: RequestKind) -> None:
    holder = server.connect()
    run(holder, "BEGIN", UPDATE)
    before = Counter(server.driver.counts.outcomes[kind])
    assert "57014" in run(server.connect(statement_timeout="100"), *texts)
    assert Counter(server.driver.counts.outcomes[kind]) - before == {"timed_out": 1}
    run(holder, "ROLLBACK")


@pytest.mark.parametrize("timeout_ms", ["100", "700"], ids=["on the short path", "in the general way"])
def test_a_read_that_times_out_is_counted_once(server: SimServer, timeout_ms: str) -> None:
    def never_answer(parts: object, deadline: int, *arguments: object) -> Future[None]:
        ended = Future[None]()
        wait_ms = (deadline - server.driver.now) * TICK_MS
        ended.cancellers.append(server.driver.env.call_later(wait_ms, lambda: ended.resolve(Unavailable("late"))))
        return ended

    session = server.connect(statement_timeout=timeout_ms)
    query = "SELECT balance FROM accounts WHERE id = 1"
    run(session, query)
    before = Counter(server.driver.counts.outcomes[RequestKind.READ])
    with patch.object(server.driver.gateway.reads, "read", never_answer):
        assert run(session, query) == ["57014"]
    assert Counter(server.driver.counts.outcomes[RequestKind.READ]) - before == {"timed_out": 1}
