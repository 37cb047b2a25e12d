"""A long transaction survives a busy host, on which the balancer wants to split and move its shards."""

from __future__ import annotations

import pytest

from nodes.core.balancer.orders import MIN_SPLIT_BYTES
from tests.sim.env.cluster import NODES
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import lockstep
from tests.sim.orders import Operator
from tests.sim.sql_sessions import SimServer

pytestmark = pytest.mark.slow

ROUNDS = 36  # of ten seconds
SETUP = (
    "CREATE TABLE t (id int PRIMARY KEY, n int)",
    "INSERT INTO t SELECT id, 0 FROM generate_series(1, 40) id",
    "CREATE TABLE traffic (id int PRIMARY KEY, filler text)",
    "INSERT INTO traffic SELECT id, repeat('x', 20000) FROM generate_series(1, 32) id",
)
# Each has the first statement, the one that is repeated, and the last one.
TRANSACTIONS = {
    "data migration": ("SELECT 1", "UPDATE t SET n = n + 1 WHERE id IN (1, 2, 3, 4)", "ALTER TABLE t ADD m int"),
    "schema migration": ("ALTER TABLE t ADD m int", "UPDATE t SET n = n + 1 WHERE id < 5", "CREATE INDEX ON t (n)"),
    "restore": (
        "DROP TABLE t; CREATE TABLE t (id serial, n int)",
        "INSERT INTO t (n) VALUES (1), (1), (1), (1)",
        "ALTER TABLE t ADD PRIMARY KEY (id)",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("kind", TRANSACTIONS)
def test_a_transaction_of_six_minutes_commits_and_the_splits_follow(kind: str) -> None:
    first, repeated, last = TRANSACTIONS[kind]
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        session = server.connect()
        writer = server.connect()
        session.run(f"BEGIN; {first}; {repeated}")
        operator = Operator(cluster)
        operator.configure(split_bytes=MIN_SPLIT_BYTES)
        operator.wait_for(lambda view: len(view.moves) == 2)
        for number in range(ROUNDS):
            cluster.keep_busy(NODES[number % len(NODES)], 2_500 * MS)
            server.idle(10 * SECOND)
            assert session.run(repeated)[-1].endswith(" 4")
            assert writer.run(f"INSERT INTO traffic VALUES ({100 + number}, '')") == ["INSERT 0 1"]
        assert not cluster.drivers()[0].shards.retired
        assert session.run(last, "COMMIT")[-1] == "COMMIT"
        cluster.run_until(lambda: len(cluster.drivers()[0].shards.retired) >= 2, 100 * MS)
        assert writer.run("SELECT sum(n) FROM t")[0] == [str(4 * (1 + ROUNDS))]
