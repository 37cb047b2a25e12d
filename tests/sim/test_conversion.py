"""No statement gets a definition of an earlier version that the conversion changes, and the others do not wait."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from msgspec.structs import replace

from nodes.gateway.execution.ddl.conversion import CatalogConverter
from nodes.sql import conversion
from nodes.sql.ddl import introspection, planner
from tests.sim.env.timeline import SECOND
from tests.sim.scripting import run, send, until, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import as_received
from txstore.protocol.requests import StatementContext

pytestmark = pytest.mark.slow

OLD = StatementContext(database="old")
SCHEMA = (
    "CREATE TABLE other (id int PRIMARY KEY)",
    "CREATE TABLE tagged (id int PRIMARY KEY, tags int[])",
    "CREATE UNIQUE INDEX sizes ON tagged (array_upper(tags, 1))",
    "INSERT INTO tagged VALUES (1, '{1}')",
)
OVERLOAD = "CREATE FUNCTION array_upper(text) RETURNS int RETURN -1"


@pytest.fixture
def simulation() -> Iterator[Simulation]:
    found = Simulation(7, "calm")
    with closing(found.cluster):
        yield found


@contextmanager
def before_conversion(simulation: Simulation, *statements: str) -> Iterator[None]:
    """Runs the statements as an earlier version would, and holds the conversion up until the block ends."""
    entry = introspection.entry
    with pytest.MonkeyPatch.context() as paused:
        paused.setattr(CatalogConverter, "tick", lambda self: None)
        simulation.set_up()
        with pytest.MonkeyPatch.context() as old:
            old.setattr(introspection, "entry", lambda *args, **kwargs: replace(entry(*args, **kwargs), is_old=True))
            old.setattr(conversion.EntryConverter, "obstacle", lambda self, entry: "")
            for sql in statements:
                assert run(simulation, sql) == []
        # An upgrade begins with empty databases of PostgreSQL, and so does another database.
        assert run(simulation, "CREATE DATABASE old TEMPLATE txstore") == []
        yield


def wait_for_conversion(simulation: Simulation) -> None:
    catalog = simulation.cluster.drivers()[0].gateway.catalog
    until(simulation, lambda: not any(map(conversion.has_work, catalog.objects)))


def test_only_the_statements_that_need_a_changing_definition_wait(simulation: Simulation) -> None:
    with before_conversion(simulation, *SCHEMA, OVERLOAD):
        assert run(simulation, "TABLE tagged", OLD) == "57P03"  # at its deadline
        assert run(simulation, "INSERT INTO other VALUES (1)", OLD) == []
        before = simulation.operations[-1].response.commit_ts
        old_index = simulation.cluster.drivers()[0].gateway.catalog.table_in("old", "sizes")
        waiting = [send(simulation, sql, OLD) for sql in ("SELECT id FROM tagged", "ALTER TABLE tagged ADD note text")]
        simulation.cluster.run(SECOND)
        assert [operation.response for operation in waiting] == [None, None]
    replies = [wait_for_response(simulation, operation) for operation in waiting]
    assert [as_received(reply.results)[0].rows for reply in replies] == [[[1]], []]
    wait_for_conversion(simulation)
    assert simulation.cluster.drivers()[0].gateway.catalog.table_in("old", "sizes").id != old_index.id
    assert run(simulation, "INSERT INTO tagged VALUES (2, '{2}')", OLD) == "23505"
    assert run(simulation, "TABLE other", OLD, before) == [[1]]
    assert run(simulation, "TABLE tagged", OLD, before) == "72000"


def test_a_conversion_may_exceed_the_size_of_a_new_definition(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def view(name: str, count: int) -> str:
        return f"CREATE VIEW {name} AS SELECT ARRAY[{', '.join(['array_upper(tags, 1)'] * count)}] AS a FROM tagged"

    with before_conversion(simulation, *SCHEMA, view("large", 200), view("huge", 1_000), OVERLOAD):
        monkeypatch.setattr(planner, "MAX_DEFINITION_BYTES", 6_000)
        monkeypatch.setattr(conversion, "MAX_BATCH_BYTES", 30_000)
    assert run(simulation, "SELECT cardinality(a) FROM large", OLD) == [[200]]
    assert run(simulation, "GRANT SELECT ON large TO PUBLIC", OLD) == []
    assert run(simulation, "TABLE huge", OLD) == "42P17"
    assert [run(simulation, "DROP VIEW huge", OLD), run(simulation, view("new", 300), OLD)] == [[], "0A000"]


def test_the_catalog_is_not_searched_again_once_it_is_converted(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    with before_conversion(simulation, SCHEMA[0]):
        pass
    wait_for_conversion(simulation)
    simulation.cluster.run(SECOND)
    monkeypatch.delattr("nodes.gateway.execution.ddl.conversion.has_work")
    assert run(simulation, SCHEMA[1]) == []
    simulation.cluster.run(SECOND)
