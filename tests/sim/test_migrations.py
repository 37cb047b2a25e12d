"""Schema changes within a transaction wait only for what they conflict with, and happen completely or not at all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest.mock import patch

import pytest

from nodes.constants import Constants
from nodes.core.txn.participant import spilling
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.tasks import Future
from tests.sim.checks.catalogs import check_settled
from tests.sim.env.timeline import SECOND
from tests.sim.inspection import is_at_work
from tests.sim.scripting import SqlClient, SqlTransaction, until, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads import growth
from tests.sim.workloads.migrations import MigrationWorkload
from tests.sim.workloads.schema_log import SchemaLogWorkload
from tests.support.tiers import long
from txstore.errors import StoreError
from txstore.protocol.messages import TxnOp

pytestmark = pytest.mark.slow

PROFILES = ("calm", "crash", "turnover", "partition", "mixed", "disk", "laggard", "network")


@pytest.mark.fuzz
@pytest.mark.parametrize("profile", [each if each == "crash" else long(each) for each in PROFILES])
def test_random_migrations_happen_completely_or_not_at_all(seed: int, profile: str) -> None:
    MigrationWorkload(seed, profile).run()


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("profile", PROFILES)
def test_random_migrations_go_on_while_shards_split(seed: int, profile: str) -> None:
    MigrationWorkload(growth.SEEDS[seed % len(growth.SEEDS)], profile).run()


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize("profile", ["crash", "mixed"])
def test_the_schema_log_has_exactly_the_committed_migrations_in_their_order(seed: int, profile: str) -> None:
    SchemaLogWorkload(seed, profile).run()


@pytest.mark.long
def test_random_migrations_end_in_every_way() -> None:
    seen = sum((MigrationWorkload(seed, profile).run() for seed, profile in enumerate(PROFILES, 1)), Counter[str]())
    assert seen.keys() >= {"committed", "rolled back", "back to a savepoint"}


class Stage:
    """A calm cluster whose table `t` has two rows."""

    def __init__(self) -> None:
        self.simulation = Simulation(7, "calm", constants=Constants())
        self.cluster, self.client = self.simulation.cluster, SqlClient(self.simulation)
        self.rows("CREATE TABLE t (id INT PRIMARY KEY)")
        self.rows("INSERT INTO t VALUES (1), (2)")

    def rows(self, sql: str) -> Any:
        response = self.client.query(sql)
        assert not isinstance(response, StoreError), response
        return response.results[0].rows

    def begin(self, node: int, *sqls: str) -> SqlTransaction:
        txn = SqlTransaction(self.simulation, self.cluster.drivers()[node - 1])
        for sql in sqls:
            txn.rows(sql)
        return txn


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    with closing(stage.cluster):
        yield stage
        check_settled(stage.simulation)


def sqlstate(response: Any) -> str:
    return response.info.sqlstate if isinstance(response, StoreError) else ""


@pytest.mark.parametrize(("end", "state"), [(TxnOp.COMMIT, "42P07"), long(TxnOp.ROLLBACK, "")])
def test_a_new_name_is_locked(stage: Stage, end: int, state: str) -> None:
    first = stage.begin(2, "CREATE TABLE u (id INT)")
    second = stage.begin(3)
    second.blocked("ALTER TABLE t RENAME TO u")
    first.call(end)
    assert sqlstate(second.response()) == state
    second.call(TxnOp.ROLLBACK if state else TxnOp.COMMIT)


def test_rows_are_spilled_only_after_the_drop_of_their_table_is_undone(stage: Stage, monkeypatch) -> None:
    monkeypatch.setattr(spilling, "SPILL_ROWS", 2)
    txn = stage.begin(2, f"INSERT INTO t VALUES {', '.join(f'({id})' for id in range(3, 21))}")
    txn.call(TxnOp.SAVEPOINT)
    txn.rows("DROP TABLE t")
    txn.rows("CREATE TABLE u (id INT)")
    txn.call(TxnOp.ROLLBACK_TO)
    txn.commit()
    assert stage.rows("SELECT count(*) FROM t") == [[20]]


def test_what_a_new_entry_depends_on_can_be_written_but_not_dropped(stage: Stage) -> None:
    txn = stage.begin(2, "CREATE VIEW v AS SELECT id FROM t")
    stage.rows("INSERT INTO t VALUES (3)")
    drop = stage.client.send("DROP TABLE t")
    stage.cluster.run(SECOND // 2)
    assert drop.response is None
    txn.commit()
    assert sqlstate(wait_for_response(stage.simulation, drop)) == "2BP01"


def test_a_change_with_nothing_to_do_is_true_at_its_commit(stage: Stage) -> None:
    """The creation first finds the old table. It must not commit after the drop without having created one."""
    publish = SchemaTxn.publish
    pause = Future[None]()

    async def publish_and_pause(txn: SchemaTxn, deadline: int) -> None:
        await publish(txn, deadline)
        if not pause.waiter:  # only the drop pauses
            await pause

    with patch.object(SchemaTxn, "publish", publish_and_pause):
        drop = stage.client.send("DROP TABLE t")
        until(stage.simulation, lambda: pause.waiter)
        creation = stage.client.send("CREATE TABLE IF NOT EXISTS t (id INT)")
        stage.cluster.run(SECOND)
        assert creation.response is None
        pause.resolve()
        stage.client.driver.wake()
    assert sqlstate(wait_for_response(stage.simulation, drop)) == ""
    assert wait_for_response(stage.simulation, creation).info.retryable


FUNCTION = "CREATE OR REPLACE FUNCTION {} RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT {}'".format
CALLS = (FUNCTION("f(a int)", "a"), FUNCTION("g(a int)", "public.f(a)"))
ONE = (*CALLS, FUNCTION("one()", "1"))
CONSTANT_CALL = FUNCTION("f(a int)", "a + public.one()")  # an index or a generated column outlives this change
DOMAINS = ("CREATE DOMAIN d AS int", "CREATE DOMAIN e AS d")
VIEWS = (
    "CREATE VIEW a AS SELECT 1",
    "CREATE VIEW b AS TABLE a",
    "CREATE VIEW c AS SELECT 1",
    "CREATE VIEW d AS TABLE c",
)


@pytest.mark.parametrize(
    ("setup", "first", "second", "state"),
    [
        (DOMAINS, "ALTER DOMAIN d ADD CHECK (VALUE > 0)", "ALTER TABLE t ADD x e DEFAULT -1", "23514"),
        long(VIEWS, "CREATE OR REPLACE VIEW a AS TABLE d", "CREATE OR REPLACE VIEW c AS TABLE b", "0A000"),
        (CALLS, FUNCTION("f(a int)", "1"), "CREATE UNIQUE INDEX ON t (g(id))", "23505"),
        long(ONE, "CREATE UNIQUE INDEX ON t (g(id))", CONSTANT_CALL, ""),
        long(ONE, "ALTER TABLE t ADD x int GENERATED ALWAYS AS (g(id)) STORED", CONSTANT_CALL, ""),
        long(CALLS, "CREATE VIEW v AS SELECT f(1)", FUNCTION("f(a int, b int DEFAULT 0)", "b"), "0A000"),
    ],
)
def test_changes_that_meet_only_indirectly_see_each_other(
    stage: Stage, setup: tuple[str, ...], first: str, second: str, state: str
) -> None:
    for sql in setup:
        stage.rows(sql)
    txn = stage.begin(2, first)
    change = stage.client.send(second)
    stage.cluster.run(SECOND)
    txn.commit()
    assert sqlstate(wait_for_response(stage.simulation, change)) == state


@pytest.mark.long
def test_a_change_is_planned_again_once_it_has_its_locks(stage: Stage) -> None:
    """A view does not change its table's version, so no shard would refuse the first plan."""
    first = stage.begin(2, "CREATE VIEW v AS SELECT id FROM t")
    second = stage.begin(3)
    second.blocked("DROP TABLE t CASCADE")
    first.commit()
    second.result()
    second.commit()
    assert stage.simulation.model.shards["s0"].live_tables() == []


def test_a_truncate_waits_for_a_new_foreign_key_and_then_locks_even_an_empty_table(stage: Stage) -> None:
    first = stage.begin(2, "CREATE TABLE u (id INT REFERENCES t)", "INSERT INTO t VALUES (3)")
    second = stage.begin(3)
    second.blocked("TRUNCATE t CASCADE")
    first.commit()
    second.result()
    third = stage.begin(1)
    third.blocked("INSERT INTO u VALUES (NULL)")
    second.commit()
    third.result()
    third.commit()
    assert stage.rows("TABLE t UNION ALL TABLE u") == [[None]]


def test_a_rollback_also_ends_the_reservation_of_versions(stage: Stage) -> None:
    txn = stage.begin(2)
    gateway = stage.cluster.drivers()[1].gateway
    txn.start("CREATE TABLE u (id INT)")
    until(stage.simulation, lambda: gateway.attempts.sessions)
    (running,) = gateway.interactive.open.values()
    txn.call(TxnOp.ROLLBACK)
    stage.cluster.run(SECOND // 2)
    assert not is_at_work(running)


def test_unrelated_changes_and_snapshots_do_not_wait(stage: Stage) -> None:
    """In the end, the transaction changes a table whose version is above those that it has reserved."""
    txn = stage.begin(2, "ALTER TABLE t ADD a INT DEFAULT 5", "DELETE FROM t WHERE id = 1")
    stage.rows("CREATE TABLE u (id INT)")
    stage.begin(3, "ALTER TABLE u ADD a INT").commit()
    assert stage.rows("SELECT * FROM t ORDER BY id") == [[1], [2]]
    txn.rows("ALTER TABLE u ADD b INT")
    txn.commit()
    assert stage.rows("SELECT * FROM t LEFT JOIN u USING (id)") == [[2, 5, None, None]]


@pytest.mark.long
@pytest.mark.parametrize("nodes", [(2,), (1, 2, 3)])
def test_a_crash_undoes_an_open_migration(stage: Stage, nodes: tuple[int, ...]) -> None:
    stage.begin(2, "ALTER TABLE t ADD a INT", "UPDATE t SET a = id", "CREATE INDEX i ON t (a)", "TRUNCATE t", "TABLE t")
    for node in nodes:
        stage.cluster.crash(node)
        stage.cluster.start(node)
    check_settled(stage.simulation)
    stage.begin(2, "ALTER TABLE t ADD a INT DEFAULT 8", "CREATE INDEX i ON t (a)").commit()
    assert stage.rows("SELECT * FROM t WHERE a = 8 ORDER BY id") == [[1, 8], [2, 8]]
