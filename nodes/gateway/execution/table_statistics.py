"""Keeps the statistics of the tables on which this node's statements have a choice (nodes/sql/estimates.py)."""

from __future__ import annotations

import msgspec

from nodes.gateway.execution.statements import StatementProcessor
from nodes.sql.estimates import UNKNOWN, TableStatistics
from nodes.sql.schema import TableDef
from txstore.protocol.requests import StatementContext

MISESTIMATE_FACTOR = 10  # an estimate is far off if it is wrong by this factor, and by MISESTIMATE_ROWS
MISESTIMATE_ROWS = 100


class StatisticsCache:
    """Has this node's statistics of tables."""

    def __init__(self, statements: StatementProcessor) -> None:
        self._statements = statements
        self._tables: dict[int, TableStatistics] = {}
        self._generation = 0

    def of(self, table: TableDef) -> TableStatistics:
        """Returns the table's current statistics, or UNKNOWN. It never waits."""
        return self._tables.get(table.id, UNKNOWN)

    def shown_to(self, table: TableDef, user: int, context: StatementContext) -> TableStatistics:
        """Returns the statistics on which an EXPLAIN may depend. `context` is that of the user's statement."""
        statistics = self.of(table)
        return statistics if self._statements.authorizer.may_read(user, context, table) else statistics.without_values()

    def report(self, table: TableDef, estimated_rows: float, found_rows: int) -> None:
        """Notes how many rows a search has found. If its estimate was far off, the statistics are dropped."""
        fewer, more = sorted((estimated_rows, float(found_rows)))
        if more > MISESTIMATE_FACTOR * fewer + MISESTIMATE_ROWS:
            self._tables.pop(table.id, None)

    def put(self, table: TableDef, statistics: TableStatistics) -> None:
        """Replaces the table's statistics, and gives them the next generation."""
        self._generation += 1
        self._tables[table.id] = msgspec.structs.replace(statistics, generation=self._generation)
