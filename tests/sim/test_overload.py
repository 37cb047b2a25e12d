"""Statements that wait keep no others out, and those that find the node busy wait their turn."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.txn.messages import Voted
from nodes.gateway import gateway, interactive
from nodes.gateway.sessions.base.admission import MAX_WORKING
from nodes.gateway.sessions.store import advisory_locks
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import USER, Client, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from tests.support.calls import counting_calls
from tests.support.tiers import long
from txstore.errors import TooManyRequests

pytestmark = pytest.mark.slow

SETUP = (
    roles_sql(),
    "CREATE TABLE t (id int PRIMARY KEY, n int)",
    "CREATE TABLE other (id int PRIMARY KEY, n int)",
    "INSERT INTO t SELECT id, 0 FROM generate_series(1, 8) id",
    "INSERT INTO other VALUES (1, 0)",
    "GRANT ALL ON t, other TO staff",
)
ADD = "UPDATE t SET n = n + 1 WHERE id = 1"
ADD_TO_OTHER = "UPDATE other SET n = n + 1 WHERE id = 1"
IN_WORKER = "SELECT md5('a')"
CROWD = 2 * MAX_WORKING + 10


def crowd(server: SimServer, sql: str) -> list[SimSession]:
    """Returns more sessions than there are permits, all of which have sent the query."""
    sessions = [server.connect() for _ in range(CROWD)]
    for session in sessions:
        session.send(sql)
    return sessions


def check_others_are_served(server: SimServer, waiters: list[SimSession]) -> None:
    bystander = server.connect(statement_timeout="2s")
    assert bystander.run(ADD_TO_OTHER) == ["UPDATE 1"]
    assert not any(session.has_answered for session in waiters)


def test_those_who_wait_for_a_row_keep_nobody_out() -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        holder = server.connect()
        holder.run(f"BEGIN; {ADD}")
        waiters = crowd(server, ADD)
        check_others_are_served(server, waiters)
        holder.run("COMMIT")
        assert all("UPDATE 1" in session.answers() for session in waiters)


@pytest.mark.parametrize("sql", [ADD, long(f"BEGIN; {ADD}; COMMIT")])
def test_a_long_queue_makes_neither_the_ticks_nor_the_commits_much_dearer(sql: str) -> None:
    def count_calls(server: SimServer, waiters: int) -> tuple[int, float]:
        """Returns the calls for a second of waiting, and for each commit."""
        holder, *sessions = [server.connect() for _ in range(1 + waiters)]
        holder.run(f"BEGIN; {ADD}")
        for session in sessions:
            session.send(sql)
        server.idle(2 * SECOND)
        with counting_calls() as waiting:
            server.idle(SECOND)
        with counting_calls() as committing:
            holder.run("COMMIT")
            assert all("UPDATE 1" in session.answers() for session in reversed(sessions))
        return waiting.total(), committing.total() / waiters

    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        server.connect().run(sql, sql)  # makes the plan
        few_waiting, few_committing = count_calls(server, 8)
        many_waiting, many_committing = count_calls(server, 200)
    assert many_waiting <= 2 * few_waiting
    assert many_committing <= 1.2 * few_committing


@pytest.mark.parametrize("pause_ms", [0, long(350), long(700)])
def test_a_long_queue_delays_the_end_of_a_deadlock_or_of_a_needless_wait_only_by_a_second(pause_ms: int) -> None:
    add = "UPDATE t SET n = n + 1 WHERE id = {}".format
    with lockstep(*SETUP, shards=1) as cluster:
        server = SimServer(cluster)
        holder, inserter, first, second, *waiters = [server.connect() for _ in range(4 + 300)]
        holder.run(ADD, f"BEGIN; {ADD}; SELECT FROM t WHERE id = 2 FOR UPDATE; SAVEPOINT s; {add(2)}")
        first.run(f"BEGIN; {add(3)}")
        second.run(f"BEGIN; {add(4)}")
        first.send(add(4))
        inserter.send("INSERT INTO t VALUES (2, 0) ON CONFLICT DO NOTHING")
        for session in waiters:
            session.send(ADD)
        server.idle(SECOND)
        cluster.run(pause_ms * MS)
        assert (inserter.has_answered, first.has_answered) == (False, False)
        holder.run("ROLLBACK TO s")
        second.send(add(3))
        server.idle(SECOND)
        cluster.run(300 * MS)
        assert (inserter.has_answered, first.has_answered, second.has_answered) == (True, True, True)
        assert inserter.answers() + first.answers() + second.answers() == ["INSERT 0 0", "UPDATE 1", "40P01"]


def test_readers_who_wait_for_a_commit_keep_nobody_out() -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        writer = server.connect()
        assert writer.run("SELECT sum(n) FROM t", "BEGIN; UPDATE t SET n = 1")[0] == ["0"]
        cluster.run(100 * MS)
        cluster.dropped = (Voted,)
        writer.send("COMMIT")
        cluster.run(100 * MS)
        waiters = crowd(server, "SELECT sum(n) FROM t")
        check_others_are_served(server, waiters)
        cluster.dropped = ()
        assert all(session.answers()[-1] == "SELECT 1" for session in waiters)


def test_sleepers_keep_nobody_out() -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        server.connect().run("SELECT pg_sleep(0)")
        check_others_are_served(server, crowd(server, "SELECT pg_sleep(1000)"))


def test_the_waiters_for_an_advisory_lock_queue_in_their_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advisory_locks, "MAX_USER_LOCKS", 2)
    take = "BEGIN; SELECT pg_advisory_xact_lock(1); COMMIT"
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        holder, late, cancelled, *waiters = [server.connect() for _ in range(15)]
        holder.run("SELECT pg_advisory_lock(1)")
        for session in [*waiters, cancelled]:
            session.send(take)
        cluster.run(SECOND)
        assert late.run(f"SET lock_timeout = 500; {take}")[-1] == "55P03"
        cancelled.cancel()
        assert cancelled.answers()[-1] == "57014"
        assert Client(cluster, 1).rows("SELECT count(*) FROM txstore_locks") == [[1 + advisory_locks.MAX_POLLING]]
        holder.run("SELECT pg_advisory_unlock(1)")
        assert all(session.answers()[-1] == "COMMIT" for session in waiters)


def test_only_remote_clients_have_limits_on_transactions_and_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    with lockstep(*SETUP) as cluster:
        monkeypatch.setattr(interactive, "MAX_OPEN_PER_USER", 1)
        monkeypatch.setattr(gateway, "MAX_IN_FLIGHT_PER_USER", 0)
        server = SimServer(cluster)
        for id in (1, 2):
            assert server.connect().run(ADD_TO_OTHER, f"BEGIN; DELETE FROM t WHERE id = {id}")[-1] == "DELETE 1"
        client = Client(cluster, 1, USER)
        assert client.rows("SELECT 1") == "unavailable", "the client tries again until its deadline"
        begin = partial(client.driver.gateway.interactive.begin, USER, b"")
        client.rounds_of(begin)
        client.call(begin)
        assert isinstance(client.response, TooManyRequests)


def test_busy_holders_of_locks_starve_no_other_session() -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        bystander = server.connect()
        bystander.run(IN_WORKER, ADD_TO_OTHER, ADD_TO_OTHER)  # makes the plans
        holders = [server.connect() for _ in range(CROWD)]
        for id, holder in enumerate(holders):
            holder.send(f"BEGIN; INSERT INTO t VALUES ({100 + id}, 0)")
        for holder in holders:
            holder.answers()
        env = server.driver.env
        work = env.work
        stalled = list[Any]()
        with patch.object(env, "work", lambda *task: stalled.append(task) or (lambda: None)):
            for holder in holders:
                holder.send(*[IN_WORKER] * 5)
            cluster.run(10 * MS)
            bystander.send(ADD_TO_OTHER)
            for _ in range(CROWD):
                work(*stalled.pop(0))
                cluster.run(5 * MS)
            assert bystander.has_answered
            assert not any(holder.has_answered for holder in holders)


def test_statements_queue_while_the_workers_are_busy() -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        holder, late, cancelled = [server.connect() for _ in range(3)]
        holder.run(f"{IN_WORKER}; BEGIN; {ADD}")
        env = server.driver.env
        work = env.work
        stalled = list[Any]()
        with patch.object(env, "work", lambda *task: stalled.append(task) or (lambda: None)):
            sessions = crowd(server, IN_WORKER)
            cancelled.send(ADD_TO_OTHER)
            assert late.run(f"SET statement_timeout = 500; {ADD_TO_OTHER}")[-1] == "57014"
            cancelled.cancel()
            assert cancelled.answers() == ["57014"]
            assert holder.run(ADD) == ["UPDATE 1"], "others may be waiting for its locks"
            assert len(stalled) == MAX_WORKING, "the others hold no rows yet"
        for task in stalled:
            work(*task)
        assert all(session.answers()[-1] == "SELECT 1" for session in sessions)
        assert holder.run("SELECT n FROM other")[0] == ["0"]


@pytest.mark.parametrize(
    ("sql", "outcome"),
    [
        ("SELECT pg_sleep(2)", "SELECT 1"),
        ("SELECT pg_sleep(0.25) FROM t", "SELECT 8"),
        ("SELECT pg_sleep_for('1 s'), pg_sleep_until(clock_timestamp() + '1 s')", "SELECT 1"),
        ("SELECT pg_sleep(NULL), pg_sleep(-1), pg_sleep('NaN'), pg_sleep(2)", "SELECT 1"),
        ("UPDATE t SET n = length(pg_sleep(2)::text) WHERE id = 1", "UPDATE 1"),
        ("SELECT 1 / length(pg_sleep(2)::text)", "22012"),
        ("SET statement_timeout = '2s'; SELECT pg_sleep('infinity')", "57014"),
    ],
)
def test_the_gateway_sleeps_in_place_of_the_worker(sql: str, outcome: str) -> None:
    """A worker's time does not count in the simulator, so only a gateway that sleeps answers late."""
    with lockstep(*SETUP) as cluster:
        session = SimServer(cluster).connect()
        session.send(sql)
        cluster.run(1_900 * MS)
        assert not session.has_answered
        cluster.run(200 * MS)
        assert session.has_answered
        assert session.answers()[-1] == outcome


def test_the_clock_advances_over_a_sleep() -> None:
    readings = "SELECT clock_timestamp() AS at, pg_sleep(0.002) FROM generate_series(1, 1501) OFFSET 0"
    with lockstep(*SETUP) as cluster:
        session = SimServer(cluster).connect()
        session.send(f"SELECT max(at) - min(at) >= '3 s' FROM ({readings}) AS readings")
        cluster.run(3 * SECOND)
        assert session.answers() == [["t"], "SELECT 1"]


def test_code_sleeps_in_its_worker_and_its_clock_survives_an_exception() -> None:
    sql = """DO $$ DECLARE begun timestamptz := clock_timestamp(); BEGIN
        BEGIN PERFORM pg_sleep(0.01), pg_sleep_for('10 ms'); RAISE no_data_found; EXCEPTION WHEN no_data_found THEN END;
        ASSERT clock_timestamp() >= begun + '20 ms'; END $$"""
    with lockstep(*SETUP) as cluster:
        assert SimServer(cluster).connect().run(sql) == ["DO"]
