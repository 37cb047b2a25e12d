"""Any table can be sampled, in a few of SQLite's steps for each row. A sample tells the number of distinct values."""

from __future__ import annotations

import time
from contextlib import closing

import msgspec
import pytest

from nodes.sql import sampling
from nodes.sql.fragments import ShardRows
from nodes.sql.schema import BIGINT, DOUBLE, TEXT, ColumnDef, TableDef
from nodes.storage.sqlite.connection import NO_TABLES, open_file
from nodes.storage.sqlite.layout import Layout
from tests.nodes.sql.fuzz.rounds import Round

ROWS = 50_000
DISTINCT = (2, 100, 5_003, ROWS)


@pytest.mark.parametrize("tenant_type", [BIGINT, DOUBLE, TEXT])
def test_a_sample_steps_over_the_rows_of_one_tenant_only_once(tenant_type):
    names = [f"c{count}" for count in DISTINCT]
    columns = (ColumnDef("tenant", tenant_type), *[ColumnDef(name, BIGINT) for name in ("id", *names)])
    table = TableDef(5, "t", 1, 1, columns, (0, 1), (0,))
    plan = sampling.plan_sample(table, [])
    fragment = sampling.read_sample(table, plan, 0, plan.stride(ROWS), ROWS)
    values = ", ".join(f"n * n % 1000003 % {count}" if count < ROWS else "n" for count in DISTINCT)
    numbers = f"WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT {ROWS})"
    with closing(open_file(None, time.monotonic)) as connection:
        connection.execute(Layout(table).create)
        connection.execute(f"{numbers} INSERT INTO {table.physical} SELECT 1, 1.0, n, {values} FROM numbers")
        rows = connection.run(fragment.snapshot_sql, [*fragment.params, 1], NO_TABLES)
        assert connection.sandbox.steps < 15 * ROWS
    assert sampling.SAMPLE_ROWS / 2 < len(rows) <= sampling.SAMPLE_ROWS
    answer = msgspec.Raw(msgspec.msgpack.encode([ShardRows(rows, len(rows))]))
    statistics = sampling.ComputeStatistics(plan, ROWS, [answer]).run()
    assert [1 / statistics.average_selectivity((f'"{name}"',)) for name in names] == pytest.approx(DISTINCT, rel=0.3)


class SetUpRound(Round):
    def fill(self) -> None:
        """Creates random tables with indexes and rows."""
        self._set_up()


@pytest.mark.long
@pytest.mark.fuzz
def test_any_table_can_be_analyzed(nodes, seed):
    databases = nodes("event loop")
    with databases.ours.sql_server().connect() as session:
        for number in range(12):
            databases.clear()
            SetUpRound(databases, seed + number).fill()
            assert session.execute("ANALYZE").statusmessage == "ANALYZE"
