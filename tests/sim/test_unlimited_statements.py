"""A statement without `statement_timeout` waits as long as it must, but not for a lost majority or a lost client."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.participant.steps import GATEWAY_TIMEOUT_TICKS
from nodes.gateway.dispatch import retries
from nodes.gateway.interactive import InteractiveTxn
from nodes.replicas import outages
from nodes.replicas.outages import OUTAGE_MS
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer
from txstore.errors import Conflict
from txstore.protocol import relay

pytestmark = pytest.mark.slow

SETUP = (
    roles_sql(),
    "CREATE TABLE t (id int PRIMARY KEY, n int)",
    "INSERT INTO t SELECT id, 0 FROM generate_series(1, 8) id",
    "CREATE SEQUENCE s",
    "GRANT ALL ON t, s TO staff",
)
ADD = "UPDATE t SET n = n + 1 WHERE id = 1"
WAITERS = [ADD, f"BEGIN; {ADD}; COMMIT", f"BEGIN; SAVEPOINT a; {ADD}; COMMIT"]


def test_statements_wait_for_a_lock_for_over_a_minute_even_if_another_shard_is_down() -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        holder, *waiters = [server.connect() for _ in range(1 + len(WAITERS))]
        assert holder.run("SHOW statement_timeout") == [["0"], "SHOW"]
        holder.run(f"BEGIN; {ADD}")
        for session, sql in zip(waiters, WAITERS, strict=True):
            session.send(sql)
        cluster.run(SECOND)
        names = server.driver.shards.names
        down = next(name for name in names if not cluster.leader_of(name).machine.leadership.participant.active)
        with patch.object(outages, "seems_available", lambda host, group: group != down):
            server.idle(OUTAGE_MS * MS + 5 * SECOND)
        assert not any(session.has_answered for session in waiters)
        holder.run("COMMIT")
        assert all("UPDATE 1" in session.answers() for session in waiters)
        assert holder.run("SELECT n FROM t WHERE id = 1")[0] == ["4"]


def test_a_lost_majority_ends_every_kind_of_wait() -> None:
    others = [
        "SELECT n FROM t WHERE id = 2",
        "SELECT sum(n) FROM t",
        "UPDATE t SET n = n + 1",
        "SELECT n FROM t WHERE id = 3 FOR UPDATE",
        "SELECT nextval('s')",
        "SELECT * FROM missing",
        "SELECT pg_advisory_lock(1)",
        "CREATE TEMPORARY TABLE u (id int)",
    ]
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        holder, *sessions = [server.connect() for _ in range(1 + len(WAITERS) + len(others))]
        holder.run(f"SELECT pg_advisory_lock(2); BEGIN; {ADD}")
        for session, sql in zip(sessions, WAITERS, strict=False):
            session.send(sql)
        cluster.run(100 * MS)
        cluster.crash(2)
        cluster.crash(3)
        for session, sql in zip(sessions[len(WAITERS) :], others, strict=True):
            session.send(sql)
        holder.send("COMMIT")
        server.idle(OUTAGE_MS * MS + 20 * SECOND)
        for session, sql in zip([holder, *sessions], ["COMMIT", *WAITERS, *others], strict=True):
            assert session.has_answered, sql
            assert session.answers()[-1][:2] in ("40", "08", "57"), sql


@pytest.mark.parametrize(
    ("timeout", "last_answer", "stored"), [("0", "40001", "0"), ("2s", "57014", "0"), ("1h", "UPDATE 1", "1")]
)
def test_a_timeout_replaces_the_limit_of_retries(timeout: str, last_answer: str, stored: str) -> None:
    def lose(*arguments) -> None:
        arguments[-1](Conflict("it has lost", retryable=True))

    with lockstep(*SETUP, shards=1) as cluster, patch.object(retries, "MAX_RETRY_MS", 1_000):
        server = SimServer(cluster)
        session = server.connect(statement_timeout=timeout)
        with patch.object(InteractiveTxn, "commit", lose):
            session.send(f"SELECT n FROM t WHERE id = 1; {ADD}")
            server.idle(3 * SECOND)
        assert session.answers()[-1] == last_answer
        assert session.run("SELECT n FROM t WHERE id = 1")[0] == [stored]


@pytest.mark.parametrize("loss", ["client", "gateway"])
def test_a_waiter_that_has_gone_leaves_the_queue(loss: str) -> None:
    with lockstep(*SETUP, shards=1) as cluster:
        server = SimServer(cluster, 1)
        server.connect().run(f"BEGIN; {ADD}")
        other = SimServer(cluster, 3)
        waiters = [other.connect() for _ in WAITERS]
        for session, sql in zip(waiters, WAITERS, strict=True):
            session.send(sql)
        cluster.run(SECOND)
        locks = cluster.leader_of("s1").machine.leadership.participant.locks
        assert locks.waiter_count == len(WAITERS)
        if loss == "gateway":
            cluster.crash(3)
        else:
            other.send(*[relay.Disconnect(session.pid) for session in waiters])
        server.idle(GATEWAY_TIMEOUT_TICKS * TICK_MS * MS + SECOND if loss == "gateway" else 2 * SECOND)
        assert locks.waiter_count == 0
