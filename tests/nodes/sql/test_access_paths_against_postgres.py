"""Statistics choose how rows are read, and change no answer.

Random statements over skewed tables run here and on PostgreSQL: with missing, right and wrong statistics, after their
transaction's own writes at each isolation level, and while shards split.
"""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import pytest
from psycopg.conninfo import make_conninfo

from tests.nodes.sql.differential import PATHS, PostgresClient, QueryOutcome, database_pair, difference
from tests.nodes.sql.fuzz import skewed
from tests.nodes.sql.fuzz.rounds import by_value
from tests.nodes.sql.fuzz.skewed import SkewedGenerator, Statement
from txstore.client import Cluster
from txstore.errors import BadRequest

ONLY_ANALYZE_SAMPLES = "nodes.gateway.execution.table_statistics:MAX_QUEUED=0"
# With these, an index often finds too many rows, keys take several fragments, and a page needs several tries.
SMALL_LIMITS = (
    "nodes.sql.gather.costs:MAX_ENTRIES=40",
    "nodes.sql.gather.ordered_ranges:DEVIATIONS=0",
    "nodes.sql.gather.ordered_ranges:LIMIT_GROWTH=3",
    "nodes.sql.gather.row_filters:MAX_LOOKUP_KEYS=200",
    "nodes.sql.gather.reads:MAX_VALUES=50",
)
LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
RUNS_PER_SHAPE = 2


class Comparison:
    """Runs the same statements in a session of each database, and collects the `differences`."""

    def __init__(self, theirs: PostgresClient, ours: PostgresClient, operator: Cluster, seed: int) -> None:
        self.counts = Counter[str]()
        self.differences: list[str] = []
        self._theirs = theirs
        self._ours = ours
        self._operator = operator
        self._rng = random.Random(seed)
        self._situation = ""

    def run(self, *texts: str) -> None:
        for sql in texts:
            for database in (self._theirs, self._ours):
                outcome = database.query(sql)
                assert not outcome.error, f"{sql}: {outcome}"

    def compare(self, statistics: str, shapes: int) -> None:
        """Compares queries of so many shapes, and half as many in a transaction at each level."""
        self._situation = f"{statistics} statistics"
        self._queries(shapes)
        for level in LEVELS:
            self._situation = f"{statistics} statistics, {level}"
            self.run(f"BEGIN ISOLATION LEVEL {level}")
            for _ in range(max(1, shapes // 6)):
                self._statement(SkewedGenerator(self._rng.getrandbits(32), self._rng).write())
                self._queries(3)
            self.run(self._rng.choice(("COMMIT", "ROLLBACK")))

    def compare_during_split(self, shard: str) -> None:
        """Compares queries and writes from the order to split until the shard has retired."""
        self._situation = f"during the split of {shard}"
        for _ in range(500):
            with suppress(BadRequest):  # the balancer has not heard of its leader yet
                if any(each.group == shard and each.is_retired for each in self._operator.split_shard(shard).groups):
                    return
            self._statement(SkewedGenerator(self._rng.getrandbits(32), self._rng).write())
            self._queries(2)
        pytest.fail(f"{shard} has not split")

    def estimated_rows(self, sql: str) -> int:
        """Returns the first estimate that EXPLAIN shows."""
        explained = str(self._ours.query(f"EXPLAIN {sql}").rows)
        estimate = re.search(r"estimated=(\d+)", explained)
        assert estimate, explained
        return int(estimate[1])

    def _queries(self, shapes: int) -> None:
        for shape in [self._rng.getrandbits(32) for _ in range(shapes)]:
            for _ in range(RUNS_PER_SHAPE):
                self._statement(SkewedGenerator(shape, self._rng).query())

    def _statement(self, statement: Statement) -> None:
        theirs, ours = (_by_value(each.query(statement.sql, statement.params)) for each in (self._theirs, self._ours))
        assert not theirs.error, f"{statement}: {theirs}"
        self.counts[f"{statement.sql.split()[0]} {'with' if theirs.row_count else 'without'} rows"] += 1
        if diff := difference(theirs, ours, statement.is_ordered):
            self.differences.append(f"{self._situation}: {statement.sql} -- {statement.params}{diff}")
        # After an error or a wrong write, all later answers would differ.
        assert not diff or (not ours.error and statement.sql.startswith("SELECT")), "\n".join(self.differences)


def _by_value(outcome: QueryOutcome) -> QueryOutcome:
    return outcome._replace(rows=by_value(list(outcome.rows)))


@contextmanager
def comparison(constants: Sequence[str], seed: int) -> Iterator[Comparison]:
    with database_pair([ONLY_ANALYZE_SAMPLES, *constants]) as databases:
        server = databases.ours.sql_server()
        ours = PostgresClient(make_conninfo(**server.options()))
        with ours.connection, server.cluster.operator() as operator:
            yield Comparison(databases.theirs, ours, operator, seed)


@pytest.mark.long
@pytest.mark.parametrize(
    ("constants", "shapes"),
    [
        pytest.param(PATHS["event loop"], 6, id="few"),
        pytest.param(PATHS["event loop"], 36, id="event loop", marks=pytest.mark.fuzz),
        pytest.param([*PATHS["event loop"], *SMALL_LIMITS], 36, id="small limits", marks=pytest.mark.fuzz),
        pytest.param([*PATHS["workers"], *SMALL_LIMITS], 24, id="workers", marks=pytest.mark.fuzz),
    ],
)
def test_no_statistics_change_an_answer(constants, shapes, seed):
    seed += shapes + len(constants)
    with comparison(constants, seed) as both:
        both.run(*skewed.SCHEMA, *[f"CREATE INDEX ON {index}" for index in skewed.INDEXES])
        if seed % 2:
            both.run("ANALYZE")
        both.run(*skewed.rows_sql(seed))
        both.compare("empty" if seed % 2 else "missing", shapes)
        both.run("ANALYZE")
        both.compare("right", shapes)
        both.compare_during_split("s1")
        both.run(*skewed.INVERSION)
        assert both.estimated_rows("SELECT md5(name) FROM issues WHERE state = 'stuck'") < skewed.ISSUES / 10
        both.compare("wrong", shapes)
        both.compare_during_split("s2")
    assert not both.differences, "\n".join(both.differences)
    assert both.counts["SELECT with rows"] > both.counts["SELECT without rows"]
    assert both.counts["UPDATE with rows"] > 0
