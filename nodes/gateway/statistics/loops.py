"""Finds N+1 loops: a session sends one statement for each item, where one for all items would do.

Django's usual loop runs in autocommit, so no transaction shows where it begins or ends. A *series* is the calls of one
text that follow each other closely. A worker makes series too, so a series is a loop only if its *parent*, the
statement before it, explains it:

- the parent has returned many rows, and there is a call for each of them, or
- the parent and all calls belong to one transaction, or
- the parent has inserted a row, and the calls insert one each, as for the lines of an order.

Without such a parent, only a *burst* of an ORM's reads of one object is a loop. Its values come from elsewhere.

A series is judged when it ends, because a worker's count also passes every number on its way. It ends when its
parent runs again, when the session goes on to other work, or after a pause.

*Invariant*: a session keeps at most MAX_SERIES series, and none of their values.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.core.replicated_log import TICK_MS
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.run_state import RunState
from txstore.protocol.sqlcommenter import tags_of
from txstore.protocol.workload import LoopCounts

MIN_CALLS = 5
MIN_LOOSE_CALLS = 10  # fewer must be reads, and exactly one for each row of the parent
MAX_GAP = 8  # the body of a loop has at most this many statements, besides those of inner loops
MAX_SERIES = 2 * MAX_GAP
MAX_CALLS_PER_ROW = 3  # a row may have several foreign keys to one table
MAX_CHILD_ROWS = 1_000  # a session that makes more calls without a transaction or a list is a worker
BATCH_ROWS = 50  # calls that return or change this many rows each are batches already
VIEW_CHARACTERS = 100
QUIET_TICKS = 2_000 // TICK_MS  # a pause of this length ends a series
BURST_PAUSE_S = 0.02  # on average; a client that polls sleeps longer


class Series:
    """The calls of one text in a session. `position` numbers the last of them among the session's statements.

    `last_rows`, `txn` and the tick `called_at` also describe the last call. The attributes `parent_*` keep those
    of the `parent` text.
    """

    __slots__ = (
        "begun_at", "called_at", "calls", "comment", "database", "gap", "is_in_parent_txn", "is_regular", "kind",
        "last_rows", "namespace", "parent", "parent_is_insert", "parent_rows", "position", "rows", "text", "total_s",
        "txn",
    )  # fmt: skip

    def __init__(self, bound: BoundStatement, txn: str, parent: Series | None, now: int) -> None:
        self.text = bound.text
        self.database = bound.caller.database
        self.namespace = bound.labels.namespace
        self.kind = bound.kind
        self.begun_at = now
        self.called_at = now
        self.txn = txn
        self.parent: str = "" if parent is None else parent.text
        self.parent_rows: int = 0 if parent is None else parent.last_rows
        self.parent_is_insert: bool = parent is not None and parent.kind == PlanKind.INSERT
        self.is_in_parent_txn: bool = parent is not None and txn != "" and parent.txn == txn
        self.is_regular = True  # all calls have had the same `gap`
        self.gap = 0
        self.position = 0
        self.calls = 0
        self.rows = 0
        self.last_rows: int = 0
        self.total_s = 0.0
        self.comment = ""

    def is_loop(self) -> bool:
        """Returns whether the parent explains this series, which has ended after MIN_CALLS or more."""
        is_insert = self.kind == PlanKind.INSERT
        if not self.parent or self.rows > self.calls * (1 if is_insert else BATCH_ROWS):
            return False
        if self.calls < MIN_LOOSE_CALLS:
            return self.kind == PlanKind.SELECT and self.is_regular and self.calls == self.parent_rows
        if self.is_in_parent_txn or self.calls == self.parent_rows:
            return True
        # Unrelated requests on one connection also repeat a frequent statement, but at random distances.
        if not self.is_regular:
            return False
        if is_insert and self.parent_is_insert:
            return self.calls <= MAX_CHILD_ROWS
        return self.parent_rows / 2 <= self.calls <= MAX_CALLS_PER_ROW * self.parent_rows

    def is_burst(self) -> bool:
        """Returns whether the session did nothing but read one object after the other, as with Django's `get`."""
        is_get = self.kind == PlanKind.SELECT and self.rows == self.calls and self.text.endswith(" LIMIT ?")
        pauses_s = (self.called_at - self.begun_at - 1) * TICK_MS / 1_000 - self.total_s
        is_dense = self.is_regular and self.gap == 1 and pauses_s <= self.calls * BURST_PAUSE_S
        return is_get and is_dense and MIN_LOOSE_CALLS <= self.calls <= MAX_CHILD_ROWS

    def includes(self, other: Series) -> bool:
        """Returns whether this may be an unfinished loop whose body has the other series, as a child or a sibling."""
        is_in_step = other.parent == self.parent and abs(other.calls - self.calls) <= 1
        return self.calls < self.parent_rows and (other.parent == self.text or is_in_step)


class LoopFinder:
    """Watches the statements of one SQL session, and passes each loop to `on_loop`.

    `comment` returns the comment of the session's present statement (txstore/protocol/sqlcommenter.py).
    """

    def __init__(self, on_loop: Callable[[LoopCounts], None], comment: Callable[[], str]) -> None:
        self._on_loop = on_loop
        self._comment = comment
        self._series: dict[str, Series] = {}  # by text, the least recently called first
        self._position = 0
        self._previous: Series | None = None
        self._many_rows: Series | None = None  # the last one whose call has returned enough rows for a loop
        self._many_rows_position = 0

    def on_call(self, state: RunState, txn: str, seconds: float, now: int) -> bool:
        """Takes a successful statement. `txn` is the id of its transaction, or "", and `now` a tick.

        Returns True if its series has become long enough for a loop. Then call `end_quiet` from time to time.
        """
        bound = state.bound
        if bound.caller.is_further_part:
            self._on_further_rows(state)
            return False
        self._position += 1
        series = self._series.pop(bound.text, None)
        if series is not None:
            gap = self._position - series.position
            parent = self._series.get(series.parent)
            has_new_parent = parent is not None and parent.position > series.position
            max_gap = MAX_GAP
            if series.calls < series.parent_rows and series.last_rows > 1:  # an inner loop may have used these rows
                max_gap += MAX_CALLS_PER_ROW * series.last_rows
            other_list = self._many_rows if self._many_rows_position > series.position else None
            if gap > max_gap or has_new_parent or (other_list is not None and not series.includes(other_list)):
                if series.calls >= MIN_CALLS:
                    self._end(series)
                series = None
            else:
                series.is_regular = series.is_regular and series.gap in (0, gap)
                series.is_in_parent_txn = series.is_in_parent_txn and series.txn == txn
                series.gap = gap
        if series is None:
            follows_many_rows = self._many_rows is not None and self._position - self._many_rows_position <= MAX_GAP
            series = Series(bound, txn, self._many_rows if follows_many_rows else self._previous, now)
            if len(self._series) >= MAX_SERIES:
                self._end(self._series.pop(next(iter(self._series))))
        self._series[bound.text] = series
        self._previous = series
        series.position = self._position
        series.called_at = now
        series.txn = txn
        series.calls += 1
        series.rows += state.row_count
        series.last_rows = state.row_count
        series.total_s += seconds
        if series.calls == MIN_CALLS:
            series.comment = self._comment()
        if state.row_count >= MIN_CALLS and bound.kind == PlanKind.SELECT:
            self._many_rows = series
            self._many_rows_position = self._position
        return series.calls == MIN_CALLS

    def _on_further_rows(self, state: RunState) -> None:
        """Adds a later page of a result, as of a cursor, to the rows that the loops over it may have."""
        for series in self._series.values():
            if series.text == state.bound.text:
                series.last_rows += state.row_count
            elif series.parent == state.bound.text:
                series.parent_rows += state.row_count

    def end_quiet(self, now: int) -> bool:
        """Ends the long series that have paused, as on a connection that is kept. Returns whether one remains."""
        long_series = [series for series in self._series.values() if series.calls >= MIN_CALLS]
        quiet = [series for series in long_series if now - series.called_at >= QUIET_TICKS]
        for series in quiet:
            self._end(self._series.pop(series.text))
        return len(quiet) < len(long_series)

    def close(self) -> None:
        """Ends all series. By default, Django closes its connection after each request."""
        for series in self._series.values():
            self._end(series)
        self._series.clear()

    def _end(self, series: Series) -> None:
        if series.calls < MIN_CALLS or not ((is_explained := series.is_loop()) or series.is_burst()):
            return
        tags = tags_of(series.comment)
        view = (tags.get("controller") or tags.get("route", "")).replace("\0", "")[:VIEW_CHARACTERS]
        before = series.parent if is_explained else ""
        self._on_loop(
            LoopCounts(series.text, series.database, before, view, 1, series.calls, series.total_s, series.namespace)
        )
