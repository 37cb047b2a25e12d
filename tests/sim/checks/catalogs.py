"""Checks that all copies of the catalog agree once a cluster has settled, and that nothing uncommitted is left."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from nodes.sql.schema import CATALOG_TABLE, UNCOMMITTED, TableDef
from nodes.storage.sqlite.engine import SqliteEngine
from tests.sim.checks.reference_model import require
from tests.sim.scripting import staged
from tests.sim.simulation import Simulation

TABLES = "15 tables"
_TIMESTAMPS = {"engine_versions": "since", "engine_tables": "dropped", "engine_replaced": "end", "engine_hidden": "end"}


def check_settled(simulation: Simulation) -> None:
    """Also checks that no lock is held, and that the rows of all replicas match their logs."""
    drivers = simulation.cluster.drivers
    simulation.wait_until(lambda: " ".join(name for driver in drivers() for name in staged(driver)))
    simulation.wait_for_quiescence()
    simulation.wait_for_quiescence()  # the followers apply what the first wait has added
    simulation.check_logs()
    simulation.check_engines()
    expected = _comparable(simulation.model.shards["s0"].live_tables())
    missing = {name for each in expected for name in each.depends_on} - {each.name for each in expected}
    require(not missing, TABLES, f"entries depend on {missing}, which are gone")
    for group in [group for driver in drivers() for group in driver.groups.values()]:
        if isinstance(group.store, SqliteEngine) and not simulation.model.shards[group.group].split_ts:
            label = f"{group.group} on n{group.node}"
            require(_comparable(group.store.tables()) == expected, TABLES, f"{label} differs from the log of s0")
            require(not has_uncommitted(group.store), TABLES, f"{label} keeps an uncommitted change")


def has_uncommitted(engine: SqliteEngine) -> bool:
    return any(
        engine._main.read(f"SELECT 1 FROM {table} WHERE {column} = ?", (UNCOMMITTED,))
        for table, column in _TIMESTAMPS.items()
        if engine._main.db.table_exists(None, table)
    ) or any(engine.defined_at(each.id) == UNCOMMITTED for each in engine.tables())


def _comparable(entries: Iterable[TableDef]) -> list[TableDef]:
    """Only user shards have gaps, and only `s0` has the origins of a transaction's net change."""
    return [replace(each, gaps=(), origin=None) for each in entries if each.id != CATALOG_TABLE]
