"""Runs the canary: a real transaction over two shards, followed by a snapshot of its table.

Each host has ROWS own rows. Each probe adds one to a row and subtracts one from a row on another shard, so a
snapshot whose sum is not zero has seen half a transaction. The canary finds two such rows by reading them, because a
reply names the shards that it used. If all of the host's rows are on one shard, it takes the first two.

*Invariants*: a probe is retried only once, and only if the table or its rows were missing. A transaction with an
unknown outcome is fenced, and the fence gives the result. A probe ends within BUDGET_S, unless it creates the table.
"""

import time
from collections.abc import Sequence
from typing import Any

from monitoring.checks.rules import CanaryResult
from monitoring.checks.states import HealthState
from txstore.client import Cluster
from txstore.errors import (
    UNDEFINED_TABLE,
    UNIQUE_VIOLATION,
    ConstraintViolation,
    ExpectationFailed,
    OutcomeUnknown,
    StoreError,
)
from txstore.protocol.requests import Reply, Request, Statement, TxnState
from txstore.protocol.workload import CANARY_TABLE, CREATE_CANARY

TABLE = CANARY_TABLE
ROWS = 8
BUDGET_S = 8.0
STEP_S = 3.0  # the longest timeout of one request
TABLE_EXISTS = "42P07"  # SQLSTATE duplicate_table

INSERT_ROWS = f"INSERT INTO {TABLE} (id, turns) VALUES " + ", ".join(f"(${number}, 0)" for number in range(1, ROWS + 1))
UPDATE_ROW = f"UPDATE {TABLE} SET turns = turns + $1 WHERE id = $2"
SELECT_ROW = f"SELECT turns FROM {TABLE} WHERE id = $1"
SUM = f"SELECT sum(turns) FROM {TABLE}"


class Canary:
    """Runs one probe on the rows of the host with the number `host`. Only one thread may use it.

    `pair` has the ids of two rows on different shards, or is None until they are found. It can be passed to the next
    Canary.
    """

    def __init__(self, cluster: Cluster, pair: tuple[int, int] | None = None, host: int = 0) -> None:
        self._rows = list(range(host * ROWS + 1, (host + 1) * ROWS + 1))
        self.pair = pair
        self._cluster = cluster
        self._ends_at = time.monotonic() + BUDGET_S

    def run(self) -> CanaryResult:
        """Runs one probe. Raises StoreError if the transaction did not happen or its outcome stays unknown."""
        try:
            return self._try_once()
        except StoreError as error:
            # Each statement expects one row, so ExpectationFailed means that this host's rows do not exist yet.
            if not (isinstance(error, ExpectationFailed) or error.info.sqlstate == UNDEFINED_TABLE):
                raise
            self._create_table()
            return self._try_once()

    def _try_once(self) -> CanaryResult:
        """Commits one transfer between the two rows, and then checks that a snapshot of the table adds up to zero."""
        first, second = self.pair = self.pair or self._find_pair()
        began = time.monotonic()
        try:
            # Each statement is (SQL, [amount, id of the row], the number of rows that it must change).
            reply = self._submit([(UPDATE_ROW, [1, first], 1), (UPDATE_ROW, [-1, second], 1)])
            message = f"committed on {' and '.join(reply.shards)}" if reply.shards else "committed, its answer was lost"
            if len(reply.shards) == 1:
                self.pair = None  # the rows have moved, or there is one shard only: look again next time
        except OutcomeUnknown as error:
            message = self._resolve(error)
        took_ms = round((time.monotonic() - began) * 1000, 1)
        total = int(self._submit([(SUM, [], 1)]).results[0].rows[0][0])
        if total != 0:
            return CanaryResult(HealthState.FAIL, f"a snapshot of {TABLE} adds up to {total} instead of zero", took_ms)
        return CanaryResult(HealthState.OK, f"{message}, in {took_ms:.0f} ms", took_ms)

    def _resolve(self, error: OutcomeUnknown) -> str:
        """Fences the transaction, which aborts it unless it has committed.

        Returns a message if it committed, and raises StoreError otherwise.
        """
        if not error.info.transaction:
            raise error
        status = self._cluster.fence(error.info.transaction, timeout=self._step_s())
        if status.state == TxnState.COMMITTED:
            return "committed, as its status says"
        if status.state == TxnState.ABORTED:
            raise StoreError(f"{error}; fenced: it did not happen", transaction=status.id) from error
        raise error

    def _find_pair(self) -> tuple[int, int]:
        """Returns two rows on different shards, or the first two if all are on one."""
        first, *others = self._rows
        shard_of_first = self._shards_of(first)
        for row in others:
            if self._shards_of(row) != shard_of_first:
                return first, row
        return first, others[0]

    def _shards_of(self, row: int) -> list[str]:
        return self._submit([(SELECT_ROW, [row], 1)]).shards

    def _create_table(self) -> None:
        """Creates the table and its rows, unless another canary already has."""
        # Each step names the error that means it was done before.
        for sql, params, error_class, sqlstate in (
            (CREATE_CANARY, [], StoreError, TABLE_EXISTS),
            (INSERT_ROWS, self._rows, ConstraintViolation, UNIQUE_VIOLATION),
        ):
            self._ends_at = time.monotonic() + BUDGET_S
            try:
                self._submit([(sql, params, -1)])
            except error_class as error:
                if error.info.sqlstate != sqlstate:
                    raise
        self.pair = None

    def _submit(self, statements: Sequence[tuple[str, list[Any], int]]) -> Reply:
        """Runs one transaction. Each statement is (SQL, parameters, expected number of rows or -1 for any)."""
        batch = [Statement(sql, params, expect_rows) for sql, params, expect_rows in statements]
        return self._cluster.submit(Request(batch, max(1, round(self._step_s() * 1000))))

    def _step_s(self) -> float:
        """Returns the timeout of the next request, which ends with the probe's budget at the latest."""
        return max(0.001, min(STEP_S, self._ends_at - time.monotonic()))
