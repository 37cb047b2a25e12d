"""Runs a comparison (verify.py) beside the mover, which stands still only to find a matching point.

A *matching point* is a snapshot of the source and a timestamp of the store at which both must have the same rows.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack

from txstore.errors import StoreError
from txstore.server.backups.terminal import one_line
from txstore.server.moving.changes import Table
from txstore.server.moving.errors import MoveError, is_transient
from txstore.server.moving.record import Answer, Order, Progress, Record
from txstore.server.moving.source.address import Connection
from txstore.server.moving.verify import Comparison, TableComparison, compare
from txstore.wording import counted

MAX_ROUNDS = 10

Match = Callable[[ExitStack], tuple[Connection, int] | None]
"""Finds a matching point, whose snapshot it adds to the stack. It returns None if the order is withdrawn meanwhile."""


class Verification:
    """Carries out one `order` to verify.

    A snapshot does not survive a TRUNCATE, so a table that was truncated meanwhile is compared in a further round.
    """

    def __init__(self, order: Order, record: Record, tables: list[Table], progress: Progress) -> None:
        self.order = order
        self._record = record
        self._remaining = tables
        self._progress = progress
        self._results: dict[str, TableComparison] = {}
        self._rounds = 0
        self._round: Future[Comparison] | None = None
        self._is_cancelled = False

    def advance(self, match: Match) -> Answer | None:
        """Begins a round, or collects its result. Returns the answer once there is one, and never waits for it."""
        try:
            if self._round is None:
                self._begin_round(match)
                return None
            if not self._round.done():
                return None
            self._collect(self._round.result())
        except (MoveError, StoreError) as error:
            if is_transient(error):
                raise
            return Answer(self.order.id, False, [one_line(f"The two sides could not be compared: {error}.")])
        if self._remaining and self._rounds < MAX_ROUNDS:
            return None
        comparison = Comparison(list(self._results.values()))
        return Answer(self.order.id, comparison.is_equal, comparison.lines())

    def cancel(self) -> None:
        self._is_cancelled = True

    def _begin_round(self, match: Match) -> None:
        with ExitStack() as resources:
            if (point := match(resources)) is None:
                return
            self._rounds += 1
            self._round = Future()
            threading.Thread(target=self._compare, args=(self._round, resources.pop_all(), *point), daemon=True).start()

    def _compare(self, result: Future[Comparison], resources: ExitStack, snapshot: Connection, ts: int) -> None:
        record = self._record
        try:
            with resources:
                result.set_result(compare(snapshot, record.cluster, record.database, ts, self._remaining, self._show))
        except Exception as error:  # the mover's thread raises it
            result.set_exception(error)

    def _show(self, step: str, rows: int) -> None:
        if self._is_cancelled:
            raise CancelledError
        self._progress.activity = f"{step}: {counted(rows, 'row')}"

    def _collect(self, comparison: Comparison) -> None:
        self._round = None
        compared = {str(table) for table in self._remaining}
        for result in comparison.tables:
            # A later round takes the tables of earlier ones for strangers in the store.
            if result.table in compared or result.table not in self._results:
                self._results[result.table] = result
        self._remaining = [table for table in self._remaining if self._results[str(table)].is_outdated]
