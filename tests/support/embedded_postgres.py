"""Gives a test process the embedded PostgreSQL of a node, so that it runs a worker's tasks itself.

After `start()`, `work.run(engine)` works for every task of nodes/postgres. `Schema` plans single statements with it.
"""

from __future__ import annotations

import atexit
import subprocess
import sys
from contextlib import closing
from functools import cache
from pathlib import Path

import nodes
from nodes.postgres.client.temp_files import space
from nodes.postgres.ddl.changes import PlanDdl
from nodes.postgres.planning.analysis import analyse
from nodes.postgres.worker import with_database
from nodes.sql.binding import Binder
from nodes.sql.ddl.planner import DdlPlan, DdlRequest
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.kinds import Plan
from nodes.sql.schema import SYSTEM_TABLE, Change, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.sql.text import ParameterStyle, style_of
from nodes.storage.sqlite.engine import SqliteEngine
from tests.support.schema_changes import putting
from txstore.protocol.requests import DEFAULT_CONTEXT, DEFAULT_TIMES, Params

_SUPERVISOR = """
from nodes.postgres.server.process import PostgresServer
server = PostgresServer()
print(server.socket_dir, flush=True)
server.supervise(0)
"""


@cache
def start() -> None:
    """Starts the server at the first call. It ends with this process, even if that is killed. Processes that are forked
    before the first task share it."""
    pipe = subprocess.PIPE
    root = Path(nodes.__file__).parents[1]
    child = subprocess.Popen([sys.executable, "-c", _SUPERVISOR], cwd=root, stdin=pipe, stdout=pipe, process_group=0)
    atexit.register(child.communicate)
    assert child.stdout is not None, "it is a pipe"
    directory = child.stdout.readline().decode().strip()
    assert directory, "the embedded PostgreSQL does not start"
    space.root = Path(directory)


def empty() -> None:
    """Drops all that the embedded PostgreSQL holds, so that PostgreSQL's plans no longer depend on what ran before."""
    with closing(Schema().engine) as engine:
        with_database(engine, 0, lambda database: None)


class Schema:
    """Holds the catalog that the given DDL creates, and plans statements for `shards` user shards. `changes` lists the
    changes that another engine must apply to get the same tables."""

    def __init__(self, *ddl: str, shards: int = 1) -> None:
        start()
        self.shards = ShardMap(shards)
        self.changes: list[Change] = []
        self.engine = SqliteEngine(None)
        _define(self.engine, [putting(SYSTEM_TABLE)], 0)
        for sql in ddl:
            self.change(sql)

    def table(self, name: str) -> TableDef:
        table = self.engine.table_named(name)
        assert table is not None, f"the catalog has no {name}"
        return table

    def plan_change(self, *ddl: str) -> DdlPlan:
        """Plans a schema change without applying it. Raises a StoreError."""
        request = DdlRequest(list(ddl), self.shards, 0, "0-test", is_alone=True, may_delete=False)
        return PlanDdl(request).run(self.engine)

    def change(self, *ddl: str) -> None:
        """Applies a schema change as if all tables were empty."""
        plan = self.plan_change(*ddl)
        if plan.planned.fragment is not None:
            self.changes.append(plan.planned.change)
            _define(self.engine, self.changes[-1:], 0)
        if plan.needs_staging:
            self.change(*ddl)

    def define_in(self, engine: SqliteEngine, ts: int = 1) -> SqliteEngine:
        """Creates the tables in a new engine, as the first entry of its log."""
        _define(engine, self.changes, ts)
        return engine

    def plan(self, sql: str, style: ParameterStyle = ParameterStyle.NUMBERED) -> Plan:
        """Raises a StoreError."""
        return with_database(
            self.engine, 0, lambda database: analyse(database, (sql, style, False, DEFAULT_TIMES, DEFAULT_CONTEXT))
        )

    def bind(self, sql: str, params: Params | None = None, number: int = 0) -> BoundStatement:
        return Binder(self.plan(sql, style_of(params or []))).bind(number, params or [], self.shards)


def _define(engine: SqliteEngine, changes: list[Change], ts: int) -> None:
    engine.begin()
    for ddl in changes:
        engine.define(ddl, ts)
    engine.advance(engine.applied + 1, 1)
    engine.commit()
