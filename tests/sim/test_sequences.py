"""Checks what happens when a schema change and the users of a sequence meet."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from nodes.postgres.ddl.changes import PlanDdl
from tests.sim.scripting import SqlClient, held_work, until, wait_for_response
from tests.sim.simulation import Simulation
from txstore.protocol.messages import TxnOp

LIMIT_MS = 300


@pytest.fixture(scope="module")
def client() -> Iterator[SqlClient]:
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        yield client


def test_a_new_limit_is_checked_against_values_that_were_taken_after_planning(client: SqlClient) -> None:
    client.query("CREATE SEQUENCE s")
    with held_work(client.driver, lambda work, plan: isinstance(work, PlanDdl) and work.request.last_values) as held:
        change = client.send("ALTER SEQUENCE s MAXVALUE 5")
        until(client.simulation, lambda: held)
        client.query("SELECT nextval('s') FROM generate_series(1, 9)")
    assert wait_for_response(client.simulation, change).info.sqlstate == "22023"
    assert client.query("SELECT nextval('s')").results[0].rows == [[10]]


def test_a_lock_timeout_ends_only_its_own_wait_for_a_sequence(client: SqlClient) -> None:
    client.query("CREATE TABLE t (id SERIAL PRIMARY KEY)")
    holder = client.begin("TRUNCATE t RESTART IDENTITY")
    long_timeout = client.send("SELECT nextval('t_id_seq')")
    for sql in (
        "SELECT nextval('t_id_seq')",
        "SELECT setval('t_id_seq', 5)",
        "SELECT last_value FROM t_id_seq",
        "ALTER SEQUENCE t_id_seq MAXVALUE 5",
    ):
        assert client.query(sql, LIMIT_MS).info.sqlstate == "55P03", sql
    client.call(holder, TxnOp.COMMIT)
    assert wait_for_response(client.simulation, long_timeout).results[0].rows == [[1]]
