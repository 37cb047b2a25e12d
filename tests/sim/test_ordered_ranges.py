"""Each way to find the first rows of an order locks what it relies on, and sees the right rows in any situation.

A plain scan of all rows, sorted in Python, gives the expected answers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import pytest

from nodes.messages import TableSample
from nodes.sql.gather.estimates import Frequencies, TableStatistics
from tests.sim.env.timeline import MS
from tests.sim.lockstep import Client, LockstepCluster, lockstep
from tests.sim.splitting import begin, call, forget_splits, rows
from txstore.errors import StoreError
from txstore.protocol.messages import TxnOp

pytestmark = pytest.mark.slow

ROWS = 600
SETUP = (
    "CREATE TABLE tasks (id int PRIMARY KEY, team int NOT NULL, due int, is_done boolean NOT NULL, name text NOT NULL)",
    f"""INSERT INTO tasks SELECT n, n % 3, CASE WHEN n % 100 > 0 THEN n * 7 % {ROWS} / 2 END, n % 50 = 0, 'n' || n
        FROM generate_series(1, {ROWS}) AS n""",
    "CREATE INDEX ON tasks (team)",
    "CREATE INDEX ON tasks (due)",
    "CREATE INDEX ON tasks (name)",
    "CREATE INDEX ON tasks (id) WHERE is_done",
)
COLUMNS = ('"id"', '"team"', '"due"', '"is_done"', '"name"')
LAST = 10**6  # sorts NULL after all values


class Task(NamedTuple):
    id: int
    team: int
    due: int | None
    is_done: bool
    name: str

    def due_or(self, null: int) -> int:
        return null if self.due is None else self.due


class Query(NamedTuple):
    """Selects the ids of the tasks that pass `where`, sorted by `order`, within the `page`."""

    clauses: str
    order: Callable[[Task], Any]
    page: slice = slice(None)
    where: Callable[[Task], bool] = lambda task: True

    def sql(self, is_inline: bool = True) -> str:
        """PostgreSQL must evaluate the statement unless it `is_inline`, because no inline plan has `greatest`."""
        return f"SELECT {'id' if is_inline else 'greatest(id, 0)'} FROM tasks {self.clauses}"

    def expected(self, tasks: list[Task]) -> list[list[int]]:
        return [[task.id] for task in sorted(filter(self.where, tasks), key=self.order)][self.page]


QUERIES = {
    "an offset": Query("ORDER BY due, id DESC LIMIT 5 OFFSET 400", lambda t: (t.due_or(LAST), -t.id), slice(400, 405)),
    "an offset by key": Query("ORDER BY id LIMIT 5 OFFSET 500", lambda t: t.id, slice(500, 505)),
    "ties": Query("ORDER BY due, name LIMIT 5 OFFSET 301", lambda t: (t.due_or(LAST), t.name), slice(301, 306)),
    "nulls first": Query("ORDER BY due NULLS FIRST, id LIMIT 9", lambda t: (t.due_or(-1), t.id), slice(9)),
    "a filter": Query(
        "WHERE name LIKE '%7' ORDER BY due, id LIMIT 5",
        lambda t: (t.due_or(LAST), t.id),
        slice(5),
        lambda t: t.name.endswith("7"),
    ),
    "a prefix": Query(
        "WHERE team = 1 ORDER BY id DESC LIMIT 5 OFFSET 90", lambda t: -t.id, slice(90, 95), lambda t: t.team == 1
    ),
    "a pattern": Query("WHERE name LIKE 'n12%' ORDER BY id", lambda t: t.id, where=lambda t: t.name.startswith("n12")),
    "null": Query("WHERE due IS NULL ORDER BY id", lambda t: t.id, where=lambda t: t.due is None),
    "a partial index": Query("WHERE is_done ORDER BY id LIMIT 3", lambda t: t.id, slice(3), lambda t: t.is_done),
}
# Each of these changes the answers of some queries, although it touches none of their rows.
WRITES = (
    "INSERT INTO tasks VALUES (0, 1, 0, true, 'n127')",
    f"INSERT INTO tasks VALUES ({ROWS + 1}, 1, NULL, false, 'z')",
    "DELETE FROM tasks WHERE id = 1",
    "UPDATE tasks SET name = 'x7' WHERE id = 86",
    "UPDATE tasks SET due = NULL WHERE id = 2",
    "UPDATE tasks SET is_done = true WHERE id = 3",
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LockstepCluster]:
    with lockstep(*SETUP) as cluster:
        yield cluster


def plant(client: Client, row_count: int, selectivity: float) -> None:
    """Makes the gateway believe that each value of each column has this selectivity."""
    gateway = client.driver.gateway
    table = gateway.catalog.table("tasks")
    assert table is not None
    frequencies = {(column,): Frequencies(selectivity, selectivity) for column in COLUMNS}
    statistics = TableStatistics(0, row_count, frequencies)
    gateway.table_statistics.put(TableSample(table.id, table.version, 1 << 62, 0, statistics))  # no sample is newer


def run(client: Client, txn: str, sql: str) -> Any:
    """Returns the rows of a statement in a transaction."""
    response = call(client, txn, TxnOp.RUN, sql)
    assert not isinstance(response, StoreError), response
    return response[0].rows


def tasks_of(query: Callable[[str], Any]) -> list[Task]:
    return [Task(*row) for row in query("SELECT * FROM tasks")]


def check_all(query: Callable[[str], Any]) -> None:
    tasks = tasks_of(query)
    for name, each in QUERIES.items():
        for is_inline in (True, False):
            assert query(each.sql(is_inline)) == each.expected(tasks), (name, is_inline)


@pytest.fixture(scope="module")
def tasks_after(cluster: LockstepCluster) -> dict[str, list[Task]]:
    """Has the rows after each one of the WRITES."""
    client = Client(cluster, 1)
    tasks = {}
    for write in WRITES:
        txn = begin(client, write)
        tasks[write] = tasks_of(partial(run, client, txn))
        call(client, txn, TxnOp.ROLLBACK)
    return tasks


@pytest.mark.parametrize("name", QUERIES)
def test_a_serializable_read_blocks_each_write_that_would_change_its_answer(cluster, tasks_after, name):
    reader = Client(cluster, 1)
    plant(reader, 100_000, 0.00002)
    query = QUERIES[name]
    for is_inline in (True, False):
        txn = begin(reader)
        answer = run(reader, txn, query.sql(is_inline))
        conflicting = [write for write, tasks in tasks_after.items() if query.expected(tasks) != answer]
        assert 0 < len(conflicting) < len(WRITES)
        for write in conflicting:
            writer = Client(cluster, 2)
            writer.call(writer.request(write, timeout_ms=100))
            assert isinstance(writer.response, StoreError), write
        assert run(reader, txn, query.sql(is_inline)) == answer
        call(reader, txn, TxnOp.ROLLBACK)
        cluster.run(50 * MS)


def test_statistics_do_not_turn_the_lock_on_a_value_into_one_on_the_table(cluster):
    reader = Client(cluster, 1)
    plant(reader, ROWS, 0.9)
    txn = begin(reader, "SELECT name FROM tasks WHERE team = 1", "SELECT greatest(id, 0) FROM tasks WHERE team = 1")
    writer = Client(cluster, 2)
    other = begin(writer, f"INSERT INTO tasks VALUES ({ROWS + 9}, 2, 5, false, 'z')", "DELETE FROM tasks WHERE id = 2")
    call(writer, other, TxnOp.ROLLBACK)
    call(reader, txn, TxnOp.ROLLBACK)


def test_a_transaction_sees_its_own_writes_and_others_do_not(cluster):
    writer = Client(cluster, 1)
    plant(writer, 100_000, 0.00002)
    txn = begin(writer, *WRITES, "DELETE FROM tasks WHERE id BETWEEN 200 AND 260")
    check_all(partial(run, writer, txn))
    check_all(partial(rows, writer))
    call(writer, txn, TxnOp.ROLLBACK)


@pytest.mark.parametrize(("row_count", "selectivity"), [(10**8, 1e-9), (3, 1.0), (10**6, 0.3)])
def test_wrong_statistics_change_no_answer(cluster, row_count, selectivity):
    client = Client(cluster, 1)
    plant(client, row_count, selectivity)
    check_all(partial(rows, client))


def test_shards_of_different_sizes_skip_their_own_shares():
    with lockstep(*SETUP) as cluster:
        client = Client(cluster, 1)
        plant(client, 100_000, 0.00002)
        cluster.split("s1")

        def with_old_map(sql: str) -> Any:
            forget_splits(client)
            return rows(client, sql)

        check_all(with_old_map)
        explained = [line for (line,) in client.rows("EXPLAIN SELECT id FROM tasks ORDER BY id LIMIT 5 OFFSET $1", 500)]
        assert sum(line.startswith("Read ") for line in explained) == 1, explained
