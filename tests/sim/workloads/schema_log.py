"""Runs random migrations in a database that its source follows, and checks the schema log afterwards.

The log must have exactly the statements of the committed transactions. In its own order, they must make the same schema
as in that of their commits.
"""

from __future__ import annotations

from collections import Counter
from typing import Any
from unittest.mock import patch

import msgspec

from monitoring.server.moving.access import Access, access_change, source_change
from nodes.sql.ddl import databases
from tests.sim.checks.reference_model import require
from tests.sim.scripting import run
from tests.sim.workloads.migrations import DDL, MigrationWorkload, Table
from txstore.protocol import schema_log
from txstore.protocol.requests import DEFAULT_DATABASE
from txstore.protocol.roles import ADMIN
from txstore.protocol.schema_log import LoggedStatement, SourceServer

LOGGED = set(DDL) - {"truncate"}
SOURCE = SourceServer("shop", 18, "mover", ((ADMIN, "postgres"),), (ADMIN,))


class SchemaLogWorkload(MigrationWorkload):
    def _set_up(self) -> None:
        super()._set_up()
        self.simulation.until_committed([("schema", [schema_log.CREATE_TABLE])])
        for change in (access_change(DEFAULT_DATABASE, Access.FOLLOWED), source_change(DEFAULT_DATABASE, SOURCE)):
            with patch.object(databases, "BUILT_IN", ()):  # the clients work in the default database
                assert run(self.simulation, change.sql, change.context) == []

    def _check(self) -> None:
        rows = run(self.simulation, f"SELECT statements FROM {schema_log.TABLE} ORDER BY seen_version, version")
        logged = [each.sql for (text,) in rows for each in msgspec.json.decode(text, type=list[LoggedStatement])]
        steps = [step for _, steps in self._history() for step in steps if step.kind in LOGGED]
        committed = [step.sql for step in steps]
        require(Counter(logged) == Counter(committed), "4 atomicity", f"the log has {logged} instead of {committed}")
        by_sql = {step.sql: step for step in steps}
        tables: dict[str, Table] = {}
        for sql in logged:
            by_sql[sql].replay(tables, 0)
        require(_schema_of(tables) == _schema_of(self._replay()), "4 atomicity", f"{logged} has the wrong order")


def _schema_of(tables: dict[str, Table]) -> dict[str, Any]:
    return {name: (list(table.defaults), sorted(table.indexes)) for name, table in tables.items()}
