"""Reads the unfit rows (unfit.py) again after the source has changed them, and gives the store those that fit now.

That happens at a matching point, where the store has exactly the commits of a snapshot. The whole table is read,
because a damaged index would hide rows from a search.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from copy import deepcopy

from msgspec.structs import replace

from monitoring.server.moving import loading, writing
from monitoring.server.moving.changes import Change, Table, Truncate
from monitoring.server.moving.errors import MoveError, is_transient
from monitoring.server.moving.follower import Follower
from monitoring.server.moving.record import Progress, Record
from monitoring.server.moving.source import slots, snapshots
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.unfit import UnfitTable
from txstore.protocol.requests import MAX_TIMEOUT_MS

SNAPSHOT_WAIT_S = 3
PAUSE_FACTOR = 4  # the mover applies nothing while it reads, so it then follows for this many times as long
ROWS_PER_REPORT = 10_000


def open_new_snapshot(source: Source, move: str, wait_s: int, resources: ExitStack) -> tuple[Connection, int]:
    """Returns a snapshot of the source, which lasts as long as `resources`, and its position in the source's log."""
    with slots.create_slot(source, move, is_temporary=True, wait_s=wait_s) as exported:
        return resources.enter_context(snapshots.open_snapshot(source, exported.name)), exported.lsn


class Rereader:
    """Tends the unfit rows of the `tables`, for the move with this `name`.

    It keeps `progress` current. It calls `on_progress` often, which may raise an exception to stop it.
    """

    def __init__(
        self,
        record: Record,
        source: Source,
        name: str,
        tables: list[Table],
        progress: Progress,
        on_progress: Callable[[], None],
    ) -> None:
        self._record = record
        self._source = source
        self._name = name
        self._tables = {table.oid: table for table in tables}
        self._progress = progress
        self._on_progress = on_progress
        self._due_at = 0.0

    def reread_if_due(self, follower: Follower) -> None:
        if time.monotonic() >= self._due_at:
            self.reread(follower)

    def reread(self, follower: Follower) -> None:
        """Finds a matching point, and reads the changed rows there. It gives up if the source has no snapshot now."""
        if not self._changed_tables():
            self._progress.problem = ""
            return
        started_at = time.monotonic()
        self._progress.activity = "reading the unfit rows again"
        with ExitStack() as resources:
            if (point := self._take_snapshot(resources)) is not None:
                snapshot, lsn = point
                while self._record.state.lsn < lsn:
                    self._on_progress()
                    follower.apply_batch(lsn)
                self.reread_from(snapshot)
        self._progress.activity = ""
        self._due_at = time.monotonic() + PAUSE_FACTOR * (time.monotonic() - started_at)

    def reread_from(self, snapshot: Connection) -> None:
        """Reads the changed rows from a snapshot. The store must have exactly its commits."""
        for table in self._changed_tables():
            with closing(snapshots.copy_rows(snapshot, table)) as rows:
                if self._record.state.unfit[table.oid].is_suspended:
                    self._copy_again(table, rows)
                else:
                    self._insert_again(table, rows)

    def _changed_tables(self) -> list[Table]:
        return [self._tables[oid] for oid, entry in self._record.state.unfit.items() if entry.is_changed]

    def _take_snapshot(self, resources: ExitStack) -> tuple[Connection, int] | None:
        try:
            point = open_new_snapshot(self._source, self._name, SNAPSHOT_WAIT_S, resources)
        except MoveError as error:
            if is_transient(error):
                raise
            self._progress.problem = f"the unfit rows cannot be read again yet, because {error}"
            return None
        self._progress.problem = ""
        return point

    def _insert_again(self, table: Table, rows: Iterator[list[str | None]]) -> None:
        record = self._record
        unfit = deepcopy(record.state.unfit)
        entry = unfit.pop(table.oid)
        inserts: list[Change | Truncate] = []
        for number, values in enumerate(rows):
            row = dict(zip(table.columns, values, strict=True))
            if entry.has(table, row):
                inserts.append(Change(table, None, row))
            if number % ROWS_PER_REPORT == 0:
                self._on_progress()
        with record.cluster.transaction(timeout=MAX_TIMEOUT_MS / 1000) as txn:
            writing.apply_changes(txn, record.database, inserts, unfit)
            if table.oid in unfit:
                unfit[table.oid].is_changed = False
            state = replace(record.state, unfit=unfit)
            txn.submit([record.guard(), record.saving(state)])
        record.state = state

    def _copy_again(self, table: Table, rows: Iterator[list[str | None]]) -> None:
        """The table stays suspended until the end, so a kill in the middle does no harm."""
        record = self._record
        entry = UnfitTable(str(table))

        def show(_count: int, problem: str) -> None:
            self._progress.problem = problem
            self._on_progress()

        writing.empty_table(record.cluster, record.database, table, record.guard())
        loading.load_rows(record.cluster, record.database, table, rows, record.guard(), show, entry)
        unfit = {oid: kept for oid, kept in {**record.state.unfit, table.oid: entry}.items() if kept.rows}
        record.advance(replace(record.state, unfit=unfit))
