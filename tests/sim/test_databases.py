"""No outdated plan misses a new name, and a database comes and goes as a whole (docs/architecture/sql.md#catalog)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY, patch

import pytest
from msgspec.structs import replace

from monitoring.server.moving.access import Access, access_change
from nodes.core.txn.messages import Finish, Outcome
from nodes.core.txn.participant.state import ShardState
from nodes.gateway.execution.ddl import online
from nodes.postgres import worker
from nodes.postgres.client import connection
from nodes.sql import keys
from nodes.sql.ddl import databases, planner
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from nodes.sql.schema import CATALOG_TABLE, TEXT, Change
from tests.nodes.core.txn.fakes import select
from tests.nodes.core.txn.spilling_shard import TXN, SpillingShard
from tests.nodes.storage.bank import ACCOUNTS
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import SqlTransaction, run, send, until, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import as_received
from txstore.protocol import ids
from txstore.protocol.requests import StatementContext

pytestmark = pytest.mark.slow

TENANT = StatementContext(search_path=("tenant", "public"))
SHOP = StatementContext(database="shop")
TABLE = "CREATE TABLE t (id int PRIMARY KEY, v text, u int UNIQUE)"


@pytest.fixture
def simulation() -> Iterator[Simulation]:
    found = Simulation(7, "calm")
    with closing(found.cluster):
        found.set_up()
        yield found


def run_outdated(simulation: Simulation, sql: str, context: StatementContext) -> Any:
    """The gateway first uses the plan that it has, as it would if its catalog lagged behind."""
    plans: Any = simulation.cluster.drivers()[0].gateway.statements.plans

    def get_once(key: Any, _: object) -> Any:
        del plans.get
        cached = plans.get(key, SimpleNamespace(version=ANY))  # a catalog that has not changed
        assert cached is not None
        return cached

    plans.get = get_once
    return run(simulation, sql, context)


def leftovers(simulation: Simulation) -> list[str]:
    engine: Any = simulation.cluster.drivers()[-1].groups[ids.group_code("s0")].store
    return [each.name for each in engine.tables() if each.name.startswith(("@shop", "@/shop"))]


def test_the_shards_refuse_a_plan_whose_table_is_hidden_by_a_new_one(simulation: Simulation) -> None:
    reads = ["SELECT v FROM t WHERE id = 1", "SELECT v FROM t WHERE u = 1"]
    writes = ["UPDATE t SET v = v || '!' WHERE id = 1", "UPDATE t SET v = v || '?', u = 1 WHERE id = 1"]
    insert = "INSERT INTO t VALUES (1, 'a', 1)"
    assert [run(simulation, sql) for sql in (TABLE, "CREATE SCHEMA tenant")] == [[], []]
    assert [run(simulation, sql, TENANT) for sql in (insert, *writes, *reads)][-1] == [["a!?"]]
    assert run(simulation, TABLE, TENANT) == []
    assert [run_outdated(simulation, sql, TENANT) for sql in (*reads, insert, *writes)] == [[]] * 5
    assert run(simulation, "SELECT a.v, b.v FROM t AS a, tenant.t AS b") == [["a!?", "a!?"]]
    run(simulation, "DELETE FROM tenant.t")
    reply: Any = simulation.operations[-1].response
    run(simulation, "ALTER TABLE tenant.t RENAME TO old")
    assert [run(simulation, reads[0], TENANT, as_of) for as_of in (0, reply.commit_ts)] == [[["a!?"]], []]


@pytest.mark.parametrize("commits", [False, True])
def test_a_new_name_counts_from_its_prepare_on(commits: bool) -> None:
    shard = SpillingShard()
    new = replace(ACCOUNTS, id=9, name="new", version=9)
    locks = [Lock(9, b"", "X"), Lock(CATALOG_TABLE, keys.encode([TEXT], ["new"]), "X")]
    shard.step(1, Fragment(0, "", [], [], locks, True, ddl=Change(9, (new,)), spills_ddl=True))
    shard.step(2, select(1))
    state = shard.machine.state
    assert not state.may_have_any(("new",), 99)
    shard.step(3, finish=Finish.PREPARE)
    assert [state.may_have_any((name,), 99) for name in ("new", "other")] == [True, False]
    shard.receive(Outcome(TXN, commits, 50 * commits, "c1"))
    shard.drain()
    assert [state.may_have_any(("new",), ts) for ts in (49, 50)] == [False, commits]


@pytest.mark.parametrize(
    "sql", ["DROP DATABASE shop", pytest.param("ALTER DATABASE shop RENAME TO old", marks=pytest.mark.long)]
)
def test_nothing_is_written_to_a_database_under_its_former_name(simulation: Simulation, sql: str) -> None:
    run(simulation, "CREATE DATABASE shop")
    assert [run(simulation, each, SHOP) for each in (TABLE, "UPDATE t SET v = 'a'")] == [[], []]
    entry: Any = simulation.cluster.drivers()[0].gateway.catalog.table("@/shop")
    migration = SqlTransaction(simulation, simulation.cluster.drivers()[1])
    migration.start("CREATE TABLE late ()", context=SHOP)  # this keeps the tables from being purged
    migration.result()
    assert run(simulation, sql) == []
    assert run_outdated(simulation, "UPDATE t SET v = 'a'", SHOP) == "3D000"
    migration.commit()
    assert run(simulation, "CREATE DATABASE shop") == []
    assert run(simulation, TABLE, replace(SHOP, namespace=entry.detail.namespace)) == "3D000"
    run(simulation, "DROP DATABASE IF EXISTS old")
    until(simulation, lambda: leftovers(simulation) == ["@/shop"])


def test_the_shards_refuse_the_plans_from_before_a_database_was_closed(simulation: Simulation) -> None:
    writes = [
        "INSERT INTO t VALUES (2, 'b', nextval('s')) ON CONFLICT DO NOTHING",
        "INSERT INTO plain VALUES (1)",
        "UPDATE t SET v = v || '!' WHERE id = 1",
        "UPDATE t SET u = u - 1",
        "DELETE FROM plain",
        "SELECT nextval('s')",
        "SELECT setval('s', 1)",
    ]
    contents = "SELECT t::text, (SELECT count(*) FROM plain), (SELECT last_value FROM s) FROM t ORDER BY id"
    run(simulation, "CREATE DATABASE shop")
    for sql in (TABLE, "CREATE TABLE plain (a int)", "CREATE SEQUENCE s", "INSERT INTO t VALUES (1, 'a', -9)", *writes):
        assert isinstance(run(simulation, sql, SHOP), list)
    before = run(simulation, contents, SHOP)
    change = access_change("shop", Access.CLOSED)
    assert run(simulation, change.sql, change.context) == []
    assert [run_outdated(simulation, sql, SHOP) for sql in writes] == ["25006"] * len(writes)
    assert run_outdated(simulation, contents, SHOP) == before


@pytest.mark.long
def test_a_copy_whose_node_dies_leaves_nothing(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (databases, planner):
        monkeypatch.setattr(module, "BATCH_ENTRIES", 1)
    run(simulation, TABLE)
    send(simulation, "CREATE DATABASE shop TEMPLATE txstore")
    until(simulation, lambda: len(leftovers(simulation)) > 3)
    simulation.cluster.crash(1)
    simulation.cluster.run(20 * SECOND)
    until(simulation, lambda: not leftovers(simulation))


@pytest.mark.long
def test_a_copy_that_is_taken_for_abandoned_leaves_nothing(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(databases, "BATCH_ENTRIES", 1)
    for number in range(8):
        run(simulation, f"CREATE TABLE t{number} ()")
    creation = send(simulation, "CREATE DATABASE shop TEMPLATE txstore")
    until(simulation, lambda: len(leftovers(simulation)) > 1)
    simulation.cluster.run(10 * MS)
    (driver,) = [driver for driver in simulation.cluster.drivers() if driver.leader_of("s0") == driver.node]
    with patch.object(online, "has_expired", return_value=True) as has_expired:
        online.StagedEntrySweeper(driver.gateway).tick()
    assert has_expired.called
    driver.wake()
    wait_for_response(simulation, creation)
    assert run(simulation, "DROP DATABASE IF EXISTS shop") == []
    until(simulation, lambda: not leftovers(simulation))


def test_a_tenant_loads_no_tables_of_other_tenants(simulation: Simulation) -> None:
    for name in ("other", "tenant"):
        run(simulation, f"CREATE SCHEMA {name}")
        run(simulation, TABLE, StatementContext(search_path=(name,)))
    assert [run(simulation, sql, TENANT) for sql in ("ALTER TABLE t ADD w int", "SELECT md5(v) FROM t")] == [[], []]
    assert worker.process.database is not None
    assert [each.name for each in worker.process.database.objects.by_id().values() if each.short_name == "t"] == [
        "tenant.t"
    ]


@pytest.mark.long
def test_embedded_databases_are_dropped_and_made_again(simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(connection, "MAX_DATABASES", 1)
    for name in "abcd":
        run(simulation, f"CREATE DATABASE {name}")
    for name in "abcda":
        assert run(simulation, "SELECT current_database()", StatementContext(database=name)) == [[name]]
    kept = run(simulation, "SELECT datname FROM txstore_real_pg_database WHERE datname ~ '^worker.+_'")
    assert len(kept) <= 3  # two are in use, and the supervisor may have been shrinking another one


@pytest.mark.long
def test_the_shards_refuse_a_plan_whose_function_has_a_new_overload(simulation: Simulation) -> None:
    reads = ["SELECT length(v::varchar) FROM t WHERE id = 1", "SELECT sqrt(u) FROM t"]
    for sql in (TABLE, "INSERT INTO t VALUES (1, 'a', 1)", "CREATE SCHEMA tenant"):
        run(simulation, sql)
    for sql, function in zip(reads, ("length(varchar)", "sqrt(int)"), strict=True):
        assert run(simulation, sql, TENANT) == [[1]]
        assert run(simulation, f"CREATE FUNCTION tenant.{function} RETURNS int RETURN 7") == []
        assert run_outdated(simulation, sql, TENANT) == [[7]]


def test_a_shard_checks_a_plan_without_tables_only_if_an_overload_is_possible(simulation: Simulation) -> None:
    assert run(simulation, "CREATE SCHEMA tenant") == []
    overloads = {
        "length('a'::varchar)": "length(varchar)",
        "sqrt(1)": "sqrt(int)",
        "abs('1')": "abs(text)",
        "cardinality(ARRAY[1])": "cardinality(int[])",
        "num_nulls(NULL::int)": "num_nulls(int)",
    }
    for call, function in overloads.items():
        assert run(simulation, f"SELECT {call}", TENANT) == [[1]]
        assert run(simulation, f"CREATE FUNCTION tenant.{function} RETURNS int RETURN 7") == []
        assert run_outdated(simulation, f"SELECT {call}", TENANT) == [[7]], call

    def is_checked(columns: str) -> bool:
        reads = simulation.cluster.drivers()[0].gateway.reads
        with patch.object(reads, "read", wraps=reads.read) as read:
            assert isinstance(run(simulation, f"SELECT {columns}", TENANT), list), columns
        parts = [part for call in read.call_args_list for shard, part in call.args[0].items() if shard != "s0"]
        return any(not fragment.sql for part in parts for fragment in part)  # a check is a fragment without SQL

    assert is_checked("cbrt(8)")
    for columns in ("1", "version(), random()", "repeat('a', 2), pg_catalog.cbrt(8), 1::text", "count(*), max(1)"):
        assert not is_checked(columns), columns


def test_a_read_of_the_past_waits_for_a_prepared_name(simulation: Simulation) -> None:
    """The shard refuses the plan meanwhile, which the client must not notice."""
    for sql in (TABLE, "CREATE SCHEMA tenant", "INSERT INTO t VALUES (1, 'a', 1)"):
        assert run(simulation, sql) == []
    reply: Any = simulation.operations[-1].response
    with patch.object(ShardState, "may_have_any", return_value=True):
        read = send(simulation, "SELECT v FROM t WHERE id = 1", TENANT, reply.commit_ts)
        simulation.cluster.run(SECOND)
        assert read.response is None
    assert as_received(wait_for_response(simulation, read).results)[0].rows == [["a"]]
