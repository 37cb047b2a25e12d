"""Checks what happens when a schema change and the users of a sequence meet."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from nodes.gateway.execution.ddl.changer import SchemaChanger
from nodes.gateway.tasks import Future
from tests.sim.scripting import SqlClient, until, wait_for_response
from tests.sim.simulation import Simulation
from txstore.protocol.messages import TxnOp

LIMIT_MS = 300


@pytest.fixture(scope="module")
def client() -> Iterator[SqlClient]:
    client = SqlClient(Simulation(7, "calm"))
    with closing(client.simulation.cluster):
        yield client


def test_a_new_limit_is_checked_against_values_that_were_taken_after_planning(
    client: SqlClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = SchemaChanger._read_last_values
    pause = Future[None]()

    async def read_and_pause(*arguments) -> None:
        await read(*arguments)
        await pause

    monkeypatch.setattr(SchemaChanger, "_read_last_values", read_and_pause)
    client.query("CREATE SEQUENCE s")
    change = client.send("ALTER SEQUENCE s MAXVALUE 5")
    until(client.simulation, lambda: pause.waiter)
    client.query("SELECT nextval('s') FROM generate_series(1, 9)")
    pause.resolve()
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
