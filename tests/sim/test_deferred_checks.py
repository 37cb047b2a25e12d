"""Deferred checks travel with the prepare. A long transaction keeps only those that are still due.

tests/nodes/sql/scripts/conflicts.sql compares the outcomes of such checks with PostgreSQL's.
See docs/architecture/transactions.md#interactive-transactions.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import count
from typing import Any

import pytest

from nodes.core.txn.participant.state_machine import Shard
from nodes.gateway.execution.statements import StatementProcessor
from nodes.sql import keys
from tests.sim.env.timeline import MS
from tests.sim.inspection import deferred_checks
from tests.sim.scripting import SqlClient, SqlTransaction
from tests.sim.shop.model import SCHEMA
from tests.sim.simulation import Simulation
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Reply, Statement

pytestmark = pytest.mark.slow

LOCK = "SELECT FROM parents WHERE id = {} FOR UPDATE".format


class Family(SqlClient):
    """The parents `one` and `two` are on different shards. `writer` has given a child to each, and `other` is idle."""

    def __init__(self) -> None:
        super().__init__(Simulation(7, "calm"))
        shards = {self.driver.shards.shard_of(keys.shard_slot(["INT"], [id])): id for id in range(1, 10)}
        self.one, self.two, *_ = shards.values()
        self.query("CREATE TABLE parents (id INT PRIMARY KEY)")
        self.query("CREATE TABLE children (id INT PRIMARY KEY REFERENCES parents DEFERRABLE INITIALLY DEFERRED)")
        self.query(f"INSERT INTO parents VALUES ({self.one}), ({self.two})")
        drivers = self.simulation.cluster.drivers()
        self.writer, self.other = (SqlTransaction(self.simulation, each) for each in drivers[:2])
        self.writer.rows(f"INSERT INTO children VALUES ({self.one}), ({self.two})")

    def children(self) -> int:
        reply = self.query("SELECT count(*) FROM children")
        assert isinstance(reply, Reply), reply
        return reply.results[0].rows[0][0]


@pytest.fixture
def family() -> Iterator[Family]:
    family = Family()
    with closing(family.simulation.cluster):
        yield family


def test_a_missing_parent_fails_the_commit(family: Family) -> None:
    family.writer.rows("INSERT INTO children VALUES (99)")
    response = family.call(family.writer.id, TxnOp.COMMIT)
    assert isinstance(response, StoreError), response
    assert (response.info.sqlstate, family.children()) == ("23503", 0)


def test_a_commit_that_waits_for_a_parent_holds_up_no_snapshot(family: Family) -> None:
    family.other.rows(LOCK(family.two))
    family.writer.blocked_commit()
    assert family.children() == 0
    family.other.commit()
    assert isinstance(family.writer.response(), Reply)
    assert family.children() == 2


def test_a_commit_needs_no_worker_while_it_is_prepared(family: Family, monkeypatch: pytest.MonkeyPatch) -> None:
    family.query("INSERT INTO parents SELECT generate_series(1000, 1599)")
    family.writer.rows("INSERT INTO children SELECT generate_series(1000, 1599)")
    in_worker = StatementProcessor.in_worker
    prepared = list[bytes]()

    def watched(*arguments: Any) -> Any:
        machines = [group.machine for each in family.simulation.cluster.drivers() for group in each.groups.values()]
        prepared.extend(txn for each in machines if isinstance(each, Shard) for txn in each.state.prepared)
        return in_worker(*arguments)

    monkeypatch.setattr(StatementProcessor, "in_worker", watched)
    family.writer.commit()
    assert family.writer.id not in map(ids.to_text, prepared)


def test_a_commit_that_waits_for_one_parent_gives_way_at_the_other(family: Family) -> None:
    family.other.rows(LOCK(family.two))
    family.writer.blocked_commit()
    family.other.rows(LOCK(family.one))
    family.other.commit()
    assert isinstance(family.writer.response(), Reply)


def test_deferred_checks_are_merged_and_end_when_they_pass_or_are_rolled_back() -> None:
    simulation = Simulation(7, "calm")
    numbers = count(1)
    with closing(simulation.cluster):
        simulation.until_committed([("schema", [sql]) for sql in SCHEMA])
        driver = simulation.cluster.drivers()[0]
        sessions = driver.gateway.interactive
        response = list[Any]()

        def answer() -> Any:
            driver.wake()
            while not response:
                simulation.cluster.run(2 * MS)
            assert not isinstance(response[0], StoreError), response[0]
            return response.pop()

        def checks_after(op: int, *texts: str) -> int:
            statements = [Statement(sql) for sql in texts]
            sessions.handle(TxnRequest(0, begun.id, op, next(numbers), statements, name="s"), response.append)
            answer()
            return deferred_checks(driver, begun.id)

        sessions.begin(0, b"", response.append)
        begun = answer()
        assert checks_after(TxnOp.SAVEPOINT) == 0
        assert checks_after(TxnOp.RUN, *[f"INSERT INTO notes VALUES ({n}, {n})" for n in range(10)]) == 1
        assert checks_after(TxnOp.ROLLBACK_TO) == 0
        assert checks_after(TxnOp.RUN, "INSERT INTO notes VALUES (1, 1)", "INSERT INTO orders VALUES (1)") == 1
        assert checks_after(TxnOp.RUN, "SET CONSTRAINTS ALL IMMEDIATE") == 0
