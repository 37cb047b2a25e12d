"""Statements that wait keep no others out, and those that find the node busy wait their turn."""

from __future__ import annotations

import pytest

from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import lockstep, roles_sql
from tests.sim.sql_sessions import SimServer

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
