"""Runs verify.py and schema_comparison.py beside the mover, which stands still only to find a matching point.

A *matching point* is a snapshot of the source and a timestamp of the store at which both must have the same rows.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack
from typing import NamedTuple

from msgspec.structs import replace

from monitoring.server.backups import dump
from monitoring.server.backups.terminal import one_line
from monitoring.server.moving import reading, writing
from monitoring.server.moving.changes import SequenceValue, Table
from monitoring.server.moving.errors import MoveError, is_transient
from monitoring.server.moving.findings import listed
from monitoring.server.moving.materialized_views import changed_views
from monitoring.server.moving.record import Answer, Order, Progress, Record
from monitoring.server.moving.schema_comparison import SchemaComparison
from monitoring.server.moving.source import catalog, snapshots
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.verify import Comparison, TableComparison, compare, compare_view
from txstore.errors import StoreError
from txstore.wording import counted

MAX_ROUNDS = 10


class MatchingPoint(NamedTuple):
    """Has the sequences too, since these ignore snapshots.

    The following side draws no values, and gets the other's only when the writes change sides. So it has just been
    given them in the same way, and the comparison shows whether they would arrive.
    """

    snapshot: Connection
    ts: int
    source_sequences: list[SequenceValue]
    store_sequences: list[SequenceValue]


Match = Callable[[ExitStack], MatchingPoint | None]
"""Finds a matching point, whose snapshot it adds to the stack. It returns None if there is none at present."""


def point_for_store(record: Record, control: Connection, snapshot: Connection) -> MatchingPoint:
    """Gives the source's sequences to the store, which must have the rows of the snapshot."""
    cluster = record.cluster
    ts = dump.now(cluster)
    sequences = catalog.read_sequences(control)
    in_store = {(value.schema, value.name) for value in reading.read_sequences(cluster, record.database)}
    shared = [value for value in sequences if (value.schema, value.name) in in_store]
    writing.set_sequences(cluster, record.database, shared, record.guard())
    return MatchingPoint(snapshot, ts, sequences, reading.read_sequences(cluster, record.database))


def point_for_source(record: Record, control: Connection, snapshot: Connection, ts: int) -> MatchingPoint:
    """Gives the store's sequences to the source, whose snapshot must have the store's rows at `ts`."""
    sequences = reading.read_sequences(record.cluster, record.database)
    catalog.set_sequences(control, sequences, is_strict=False)
    return MatchingPoint(snapshot, ts, catalog.read_sequences(control), sequences)


def known_differences(record: Record, control: Connection) -> list[str]:
    """Returns the present differences of the schemas, and those of the rows that the last verification has found."""
    differences = SchemaComparison(control, record.cluster, record.database).differences(dump.now(record.cluster))
    if tables := record.state.differing_tables:
        differences.append(f"the last `verify` has found other rows in {listed(tables)}")
    return differences


def differing_views(record: Record, source: Source, ts: int) -> list[Table]:
    """Compares the materialized views that the source has refreshed since the cutover with the store's at `ts`.

    Nothing but a REFRESH can write one there, and its query may depend on the time or on chance.
    """
    with snapshots.open_snapshot(source) as snapshot:
        refreshed = [view.table for view in changed_views(record, snapshot) if view.is_populated]
        sides = (snapshot, record.cluster, record.database, ts)
        return [view for view in refreshed if not compare_view(*sides, view, lambda *_: None).is_equal]


class Verification:
    """Carries out one `order` to verify.

    A snapshot does not survive a TRUNCATE, so a table that was truncated meanwhile is compared in a further round.
    The record keeps the names of the tables that differ, so that a cutover knows them.
    """

    def __init__(self, order: Order, record: Record, progress: Progress) -> None:
        self.order = order
        self._record = record
        self._schema_differences: list[str] = []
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
        if any(result.is_outdated for result in self._results.values()) and self._rounds < MAX_ROUNDS:
            return None
        comparison = Comparison(list(self._results.values()), self._schema_differences)
        self._record_differences(comparison)
        return Answer(self.order.id, comparison.is_equal, comparison.lines())

    def cancel(self) -> None:
        self._is_cancelled = True

    def _begin_round(self, match: Match) -> None:
        with ExitStack() as resources:
            if (point := match(resources)) is None:
                return
            # The definitions ignore snapshots in part, so they are read while the mover changes none.
            schema = SchemaComparison(point.snapshot, self._record.cluster, self._record.database)
            self._rounds += 1
            self._round = Future()
            arguments = (self._round, resources.pop_all(), point, schema)
            threading.Thread(target=self._run_round, args=arguments, daemon=True).start()

    def _run_round(
        self, result: Future[Comparison], resources: ExitStack, point: MatchingPoint, schema: SchemaComparison
    ) -> None:
        try:
            with resources, reading.holding(self._record.cluster, point.ts):
                result.set_result(self._compare(point, schema))
        except Exception as error:  # the mover's thread raises it
            result.set_exception(error)

    def _compare(self, point: MatchingPoint, schema: SchemaComparison) -> Comparison:
        self._progress.activity = "comparing the schema"
        differences = schema.differences(point.ts) + _sequence_differences(point)
        sides = (point.snapshot, self._record.cluster, self._record.database, point.ts)
        tables = list(filter(self._is_due, catalog.list_tables(point.snapshot)))
        views = [view.table for view in catalog.materialized_views(point.snapshot) if view.is_populated]
        # `compare` takes the tables of earlier rounds for strangers in the store.
        results = [result for result in compare(*sides, tables, self._show).tables if self._is_due(result.table)]
        results += [compare_view(*sides, view, self._show) for view in filter(self._is_due, views)]
        return Comparison(results, differences)

    def _is_due(self, table: Table | str) -> bool:
        return str(table) not in self._results or self._results[str(table)].is_outdated

    def _show(self, step: str, rows: int) -> None:
        if self._is_cancelled:
            raise CancelledError
        self._progress.activity = f"{step}: {counted(rows, 'row')}"

    def _collect(self, comparison: Comparison) -> None:
        self._round = None
        self._schema_differences = comparison.schema
        # An outdated table that has no new result was dropped meanwhile.
        self._results = {name: result for name, result in self._results.items() if not result.is_outdated}
        self._results |= {result.table: result for result in comparison.tables}

    def _record_differences(self, comparison: Comparison) -> None:
        """A table that could not be compared keeps its earlier verdict."""
        state = self._record.state
        differing = [
            result.table
            for result in comparison.tables
            if result.differing_rows or (result.obstacle and result.table in state.differing_tables)
        ]
        if differing != state.differing_tables:
            self._record.advance(replace(state, differing_tables=differing))


def _sequence_differences(point: MatchingPoint) -> list[str]:
    """Leaves out a sequence that only one side has, because the comparison of the schemas names it."""
    in_store = {(value.schema, value.name): value for value in point.store_sequences}
    return [
        f"sequence {value.schema}.{value.name} is {_state(value)} at the source and {_state(other)} in the store"
        for value in point.source_sequences
        if (other := in_store.get((value.schema, value.name), value)) != value
    ]


def _state(value: SequenceValue) -> str:
    return f"{value.last_value}{'' if value.is_called else ' (unused)'}"
