"""A statement without `statement_timeout` waits as long as it must, but not for a lost majority or a lost client."""

from __future__ import annotations

import pytest

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.participant.execution import ORPHAN_TICKS
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer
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
        server.idle(ORPHAN_TICKS * TICK_MS * MS + SECOND if loss == "gateway" else 2 * SECOND)
        assert locks.waiter_count == 0
