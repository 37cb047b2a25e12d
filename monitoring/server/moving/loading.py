"""Inserts the rows of a table's copy into the store, in many transactions of which several are in flight.

It leaves out a row that the store cannot hold, and notes it as unfit (unfit.py).
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from uuid import uuid4

from monitoring.server.moving import writing
from monitoring.server.moving.changes import Row, Table
from monitoring.server.moving.errors import RETRY_S, is_outage
from monitoring.server.moving.unfit import UnfitTable, identity_of, is_caused_by_row
from txstore.client import Cluster
from txstore.client.bulk.batches import BATCH_ROWS
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.moved_rows import AddedRows, Texts
from txstore.protocol.requests import Request, Statement

MAX_DOUBT_S = 1_800.0  # the nodes forget an idempotency key after twice this time (`outcomes_kept_ms`)
BATCHES_IN_FLIGHT = 3  # of one table; a worker converts one while the shards write another and commit a third


def load_rows(
    cluster: Cluster,
    database: str,
    table: Table,
    rows: Iterable[list[str | None]],
    guard: Statement,
    progress: Callable[[int, str], object],
    unfit: UnfitTable,
) -> int:
    """Inserts rows that have the values of `table.columns`, in many transactions. Returns the number of those read.

    It waits out an outage of the store. It adds the refused rows to `unfit`, and stops when that is suspended.

    It calls `progress` in the caller's thread, at least once a second while it waits, with the number of rows that are
    done and with the present outage, or "". Before it raises an error, it waits for the requests in flight.
    """
    loader = _Loader(cluster, database, table, guard, unfit)
    count = 0
    in_flight: deque[Future[int]] = deque()

    def await_oldest() -> None:
        nonlocal count
        while wait([in_flight[0]], RETRY_S).not_done:
            progress(count, loader.outage)
        count += in_flight.popleft().result()
        progress(count, loader.outage)

    with ThreadPoolExecutor(BATCHES_IN_FLIGHT, "load rows") as threads:
        try:
            for batch in writing.batches(rows, writing.size_of, BATCH_ROWS):
                if len(in_flight) == BATCHES_IN_FLIGHT:
                    await_oldest()
                if unfit.is_suspended:
                    break
                in_flight.append(threads.submit(loader.load, list(batch)))
            while in_flight:
                await_oldest()
            in_flight.append(threads.submit(loader.remove_twins))
            await_oldest()
        finally:
            loader.is_stopped.set()
    return count


class _Loader:
    """Commits the batches of one table, for several threads. `outage` says why the store does not take one."""

    def __init__(self, cluster: Cluster, database: str, table: Table, guard: Statement, unfit: UnfitTable) -> None:
        self.outage = ""
        self.is_stopped = threading.Event()
        self._cluster = cluster
        self._database = database
        self._table = table
        self._guard = guard
        self._unfit = unfit
        self._possible_twins: list[Row] = []

    def load(self, rows: list[Texts]) -> int:
        """Commits the rows, or their two halves if they are too large or one is unfit. Returns their number."""
        table = self._table
        count = len(rows)
        if self._unfit.rows:
            rows = [values for values in rows if not self._unfit.has(table, self._row(values))]
        if not rows or self._unfit.is_suspended or self.is_stopped.is_set():
            return count
        try:
            self._commit([writing.move_statement(self._database, table, None, AddedRows(table.columns, rows))])
        except StoreError as error:
            if len(rows) > 1 and writing.may_pass_in_halves(error):
                middle = len(rows) // 2
                self.load(rows[:middle])
                self.load(rows[middle:])
            elif is_caused_by_row(error):
                self._leave_out(self._row(rows[0]), error)
            else:
                raise
        return count

    def remove_twins(self) -> int:
        """Removes the rows that have the identity of an unfit one, when all batches are done. It adds 0 rows.

        This takes a failed guard for a missing row, so the caller's next guard must notice that.
        """
        for row in () if self._unfit.is_suspended else self._possible_twins:
            writing.remove_if_stored(self._commit, self._database, self._table, row)
        return 0

    def _row(self, values: Texts) -> Row:
        return dict(zip(self._table.columns, values, strict=True))

    def _leave_out(self, row: Row, error: StoreError) -> None:
        self._unfit.add(self._table, row, error)
        if writing.may_have_twin(self._table, error):
            self._possible_twins.append(identity_of(self._table, row))

    def _commit(self, statements: list[Statement]) -> None:
        """Repeats the request under one idempotency key until its outcome is known, so it happens at most once."""
        request = Request([self._guard, *statements], round(writing.TIMEOUT_S * 1000), key=str(uuid4()))
        doubt_ends_at = float("inf")
        while True:
            sent_at = time.time()  # the monotonic clock stands still while the host sleeps
            try:
                self._cluster.submit(request)
            except StoreError as error:
                if not is_outage(error):
                    self.outage = ""
                    raise
                if error.info.outcome != TxnOutcome.DID_NOT_HAPPEN:
                    doubt_ends_at = min(doubt_ends_at, sent_at + MAX_DOUBT_S)
                self.outage = f"{error}; trying again"
                if self.is_stopped.wait(RETRY_S) or time.time() > doubt_ends_at:
                    raise
            else:
                self.outage = ""
                return
