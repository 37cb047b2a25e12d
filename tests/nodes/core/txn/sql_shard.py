"""Provides a leader of s1, the only user shard, that takes statements as SQL text."""

from __future__ import annotations

from functools import lru_cache

from msgspec.structs import replace

from nodes.core.txn.messages import Execute, Finish
from nodes.sql import keys
from nodes.sql.binding import Binder
from nodes.sql.fragments import Fragment
from nodes.sql.plans.kinds import DdlStatementPlan, Plan
from nodes.sql.schema import CATALOG_TABLE, TEXT, EntryKind
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite.engine import SqliteEngine
from tests.nodes.core.txn.fakes import ShardReplica, execute
from tests.nodes.storage.bank import commits, stopped_clock
from tests.support.embedded_postgres import Schema

LINES = "CREATE TABLE lines (a BIGINT, b INT, c TEXT, d INT NOT NULL, PRIMARY KEY (a, b, c))"
ROWS = """INSERT INTO lines VALUES (1, 1, 'x', 0), (1, 1, 'y', 0), (1, 2, 'x', 0), (1, 3, 'x', 9),
    (2, 1, 'x', 0), (2, 2, 'y', 0)"""


schema_of = lru_cache(maxsize=1)(Schema)


@lru_cache(maxsize=1_000)
def plan_of(schema: Schema, sql: str) -> Plan:
    return schema.plan(sql)


class SqlShard(ShardReplica):
    """Holds one table. The shard must be able to run each statement by itself."""

    def __init__(self, create: str = LINES, rows: str = ROWS) -> None:
        self.schema = schema_of(create)
        self.table_def = [table for table in self.schema.engine.tables() if table.kind == EntryKind.TABLE][-1]
        engine = self.schema.define_in(SqliteEngine(None, clock=stopped_clock))
        commits(engine, 2, self.fragment(rows))
        super().__init__(engine)

    def fragment(self, sql: str, number: int = 0) -> Fragment:
        plan = plan_of(self.schema, sql)
        if isinstance(plan, DdlStatementPlan):
            # The change takes effect at the commit, as on `s0`, so that it needs no steps.
            return replace(self.schema.plan_change(sql).planned.fragment, spills_ddl=False)
        assert plan.pushdown is not None, f"{sql} is gathered"
        return Binder(plan).bind(number, [], ShardMap(1)).fragments[1]

    def run_sql(self, txn: bytes, *sql: str, finish: int = Finish.PREPARE, timeout_ms: int = 10_000) -> None:
        """Runs these statements as one transaction, with locks."""
        fragments = [self.fragment(one, number=number) for number, one in enumerate(sql)]
        message: Execute = execute(txn, *fragments, finish=finish, timeout_ms=timeout_ms)
        self.receive(message)

    def held(self, txn: bytes) -> str:
        """Formats the transaction's locks in key order, like `IX, SIX 1, IX 1 2, X 1 2 x`. A definition has `D`."""
        types = [self.table_def.columns[i].type for i in self.table_def.primary_key]
        found = []
        for (table, key), mode in sorted(self.locks.held_by(txn).items()):
            values = [str(value) for value in keys.decode([TEXT] if table == CATALOG_TABLE else types, key)]
            found.append(" ".join([mode.name if table > 0 else "D", *values]))
        return ", ".join(found)
