"""Manages the tables of one run, and translates a history's operations to SQL.

A table's name has the prefix `txstore_selfcheck_`, the run's time and a random part, so concurrent runs do not collide.
A run drops its own tables, and those that other runs left more than ORPHAN_AGE_S ago.

*Invariant*: a workload's initial rows are inserted at most once, however often that is retried.
"""

import re
import secrets
import threading
import time
from typing import Any, NamedTuple
from uuid import uuid4

from monitoring.selfcheck.checker.history import MicroOp, OpKind
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.requests import Result, Statement

PREFIX = "txstore_selfcheck_"
ORPHAN_AGE_S = 86_400
# The group in this pattern is the run's time, in hexadecimal seconds since 1970.
NAME = re.compile(rf"{PREFIX}([0-9a-f]{{8}})[0-9a-f]{{4}}_\w+")
DDL_TIMEOUT_S = 10.0
RETRY_TIMEOUT_S = 30.0
PAUSE_S = 0.2
SCHEMAS = {
    "lists": "id BIGINT PRIMARY KEY, items TEXT NOT NULL",
    "registers": "id BIGINT PRIMARY KEY, value BIGINT",
    "sets": "grp BIGINT, id BIGINT, value BIGINT NOT NULL, PRIMARY KEY (grp, id)",
    "sets of one shard": "grp BIGINT, id BIGINT, value BIGINT NOT NULL, PRIMARY KEY (grp, id)",
    "accounts": "book BIGINT, id BIGINT, balance BIGINT NOT NULL CHECK (balance >= 0), PRIMARY KEY (book, id)",
    "ledger": "book BIGINT, id BIGINT, source BIGINT, target BIGINT, amount BIGINT, PRIMARY KEY (book, id)",
    "claims": "id BIGINT PRIMARY KEY, grp BIGINT UNIQUE, value BIGINT NOT NULL",
    "children": "id BIGINT PRIMARY KEY, grp BIGINT REFERENCES {run}parents, value BIGINT, UNIQUE (grp, id)",
    "late children": "id BIGINT PRIMARY KEY, value BIGINT,"
    " grp BIGINT REFERENCES {run}parents DEFERRABLE INITIALLY DEFERRED",
}
SHARDED_BY_ID = ("sets", "accounts", "ledger")  # sharded by the second key column, so that a group spans many shards
# The SQL of each kind of operation. A set is all rows with one `grp`. Every inserted `value` is a multiple of three, so
# a scan has a predicate that all of them match.
SQL = {
    OpKind.APPEND: "UPDATE {} SET items = items || $1 WHERE id = $2",
    OpKind.LIST: "SELECT items FROM {} WHERE id = $1",
    OpKind.WRITE: "UPDATE {} SET value = $1 WHERE id = $2",
    OpKind.VALUE: "SELECT value FROM {} WHERE id = $1",
    OpKind.INSERT: "INSERT INTO {} (grp, id, value) VALUES ($1, $2, $3)",
    OpKind.SCAN: "SELECT id FROM {} WHERE grp = $1 AND value % 3 = 0",
}
COMPARE_AND_SET = "UPDATE {} SET value = $1 WHERE id = $2 AND value = $3"


class Key(NamedTuple):
    """The key of a history's operation: the row of `table` whose `id` is `number`, or the set of rows with
    that `grp`."""

    table: str
    number: int

    def __str__(self) -> str:
        return f"{self.table}/{self.number}"


class ScratchTables:
    """Manages the tables of one run. Callers name a table by its suffix, as in `Key`."""

    def __init__(self, cluster: Cluster, now_s: float | None = None) -> None:
        self.cluster = cluster
        self.run = f"{PREFIX}{int(time.time() if now_s is None else now_s):08x}{secrets.token_hex(2)}_"
        self._created: list[str] = []

    def name(self, table: str) -> str:
        """Returns the full name of a table of this run."""
        return self.run + table

    def create(self, tables: dict[str, str]) -> None:
        """Creates tables, given as a mapping from name to a key of SCHEMAS."""
        for table, schema in tables.items():
            columns = SCHEMAS[schema].format(run=self.run)
            sharding = " SHARD BY (id)" if schema in SHARDED_BY_ID else ""
            self._created.append(table)
            execute_with_retries(self.cluster, f"CREATE TABLE IF NOT EXISTS {self.name(table)} ({columns}){sharding}")

    def drop(self) -> None:
        """Drops this run's tables, the newest first, because it may refer to an older one."""
        for table in reversed(self._created):
            execute_with_retries(self.cluster, f"DROP TABLE IF EXISTS {self.name(table)}")

    def drop_orphans(self) -> None:
        """Drops the old tables of runs that could not clean up."""
        oldest = time.time() - ORPHAN_AGE_S
        for table in self.cluster.tables(after=PREFIX, timeout=DDL_TIMEOUT_S):
            match = NAME.fullmatch(table.name)
            # The tables come in the order of their names, so no later one has the prefix.
            if not table.name.startswith(PREFIX):
                return
            if match and int(match[1], 16) < oldest:
                execute_with_retries(self.cluster, f"DROP TABLE IF EXISTS {table.name} CASCADE")

    # -- operations

    def statement(self, operation: MicroOp) -> Statement:
        """Returns the SQL for an operation. It must affect exactly one row, except for a scan."""
        key = operation.key
        value = operation.value
        assert isinstance(key, Key), "the keys of workloads are places"
        sql = SQL[operation.kind].format(self.name(key.table))
        if operation.kind == OpKind.APPEND:
            return Statement(sql, [f" {value}", key.number], 1)
        if operation.kind == OpKind.WRITE:
            return Statement(sql, [value, key.number], 1)
        if operation.kind == OpKind.INSERT:
            return Statement(sql, [key.number, value, 3 * value], 1)
        return Statement(sql, [key.number], -1 if operation.kind == OpKind.SCAN else 1)

    def compare_and_set(self, key: Key, old: int, new: int) -> Statement:
        """Returns a compare-and-set that writes the register only if its value is `old`."""
        return Statement(COMPARE_AND_SET.format(self.name(key.table)), [new, key.number, old], 1)


def with_result(operation: MicroOp, result: Result) -> MicroOp:
    """Fills in the value that a read returned. A write is returned unchanged."""
    rows: list[list[Any]] = result.rows
    if operation.kind == OpKind.LIST:
        return operation._replace(value=tuple(map(int, rows[0][0].split())))
    if operation.kind == OpKind.VALUE:
        return operation._replace(value=rows[0][0])
    if operation.kind == OpKind.SCAN:
        return operation._replace(value=frozenset(row[0] for row in rows))
    return operation


class RowSeeder:
    """Inserts a table's initial rows in batches, ahead of the workload."""

    def __init__(self, scratch: ScratchTables, table: str, columns: str, rows: str, batch: int = 200) -> None:
        """Prepares to fill the `columns` of `table`, for `batch` numbers in each INSERT.

        `rows` is the VALUES text for one number, with `{0}` as its placeholder, such as "({0}, NULL)".
        """
        self._scratch = scratch
        self._table = table
        self._columns = columns
        self._rows = rows
        self._batch = batch
        self._lock = threading.Lock()
        self._filled = 0  # The rows of all lower numbers exist.
        # A retry of a batch uses the same key, so the store applies the batch only once.
        self._idempotency_key = uuid4()

    def seed(self, number: int) -> None:
        """Ensures that the rows of all numbers below `number` exist. After a StoreError, it may be called again."""
        with self._lock:
            while self._filled < number:
                batch = range(self._filled, self._filled + self._batch)
                values = ", ".join(self._rows.format(row_number) for row_number in batch)
                sql = f"INSERT INTO {self._scratch.name(self._table)} ({self._columns}) VALUES {values}"
                self._scratch.cluster.execute_many(
                    [(sql, [])], timeout=DDL_TIMEOUT_S, idempotency_key=self._idempotency_key
                )
                self._filled = self._filled + self._batch
                self._idempotency_key = uuid4()


def execute_with_retries(cluster: Cluster, sql: str) -> None:
    """Retries an idempotent statement until it succeeds. Raises the last error after RETRY_TIMEOUT_S, or at once if the
    request itself is at fault.
    """
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            cluster.execute_many([(sql, [])], timeout=DDL_TIMEOUT_S)
            return
        except StoreError as error:
            if (error.status < 500 and not error.info.retryable) or time.monotonic() > deadline:
                raise
            time.sleep(PAUSE_S)
