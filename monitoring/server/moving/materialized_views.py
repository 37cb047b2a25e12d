"""Copies the rows of materialized views into the store. Their queries do not run, because the result could differ.

The stream of changes says nothing about a REFRESH. So the record has the version of each view that the store holds,
and a view is copied again once the source has another one. That check takes no time that grows with the rows.

*Invariant*: the record has a view's version only while the store has all rows of that version.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing

from msgspec.structs import replace

from monitoring.server.moving import loading
from monitoring.server.moving.access import mover_statement
from monitoring.server.moving.errors import SourceUnavailable, UnfitRows
from monitoring.server.moving.record import Progress, Record
from monitoring.server.moving.source import catalog, locks, snapshots, views
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.source.catalog import MaterializedView
from monitoring.server.moving.unfit import UnfitTable
from txstore.wording import counted

CHECK_EVERY_S = 1.0
REST_PER_COPY = 4  # the follower stands still during a copy, so it then gets this many times as long


def changed_views(record: Record, conn: Connection) -> list[MaterializedView]:
    """Returns the source's views whose versions are not those in the record."""
    versions = record.state.view_versions
    return [view for view in catalog.materialized_views(conn) if versions.get(view.table.oid) != view.version]


class ViewCopier:
    """Copies the views that have changed. It calls `on_progress` often, which may raise an exception to stop it."""

    def __init__(
        self, record: Record, source: Source, control: Connection, progress: Progress, on_progress: Callable[[], None]
    ) -> None:
        self._record = record
        self._source = source
        self._control = control
        self._progress = progress
        self._on_progress = on_progress
        self._due_at = 0.0
        self._refusals: dict[MaterializedView, str] = {}  # why the store cannot hold these versions

    def copy(self) -> None:
        """Raises UnfitRows if the store refuses a row, SourceUnavailable if a REFRESH interferes, or a MoveError."""
        if changed_views(self._record, self._control):
            with snapshots.open_snapshot(self._source) as snapshot:
                self.copy_from(snapshot)
                refused = [self._refusals[view] for view in changed_views(self._record, snapshot)]
            if refused:
                raise UnfitRows("; ".join(refused))

    def copy_if_due(self, say: Callable[[str], object]) -> None:
        """Works like `copy` now and then. A view that cannot be copied does not keep the tables from being followed."""
        started_at = time.monotonic()
        if started_at < self._due_at:
            return
        known = set(self._refusals)
        try:
            self.copy()
        except SourceUnavailable:
            pass  # the follower notices an outage too
        except UnfitRows as error:
            if set(self._refusals) != known:
                say(str(error))
        now = time.monotonic()
        self._due_at = now + max(CHECK_EVERY_S, REST_PER_COPY * (now - started_at))

    def copy_from(self, snapshot: Connection) -> None:
        """Gives the store the rows that the views have in the snapshot, except those that it refuses."""
        activity = self._progress.activity
        try:
            for view in changed_views(self._record, snapshot):
                if view not in self._refusals:
                    self._copy_view(snapshot, view)
        finally:
            self._progress.activity = activity

    def _copy_view(self, snapshot: Connection, view: MaterializedView) -> None:
        record = self._record
        table = view.table
        # In a restore, a REFRESH only empties the view, and says whether it is populated.
        sql = f"REFRESH MATERIALIZED VIEW {table.sql_name} WITH {'DATA' if view.is_populated else 'NO DATA'}"
        emptying = replace(mover_statement(record.database, sql), is_restore=True)
        others = {oid: version for oid, version in record.state.view_versions.items() if oid != table.oid}
        record.advance(replace(record.state, view_versions=others), emptying)

        def show(count: int, outage: str) -> None:
            self._progress.activity = outage or f"copying the materialized view {table}: {counted(count, 'row')}"
            self._on_progress()

        unfit = UnfitTable(str(table))
        if view.is_populated:
            with locks.brief_waits(snapshot), closing(views.read_rows(snapshot, table)) as rows:
                loading.load_rows(record.cluster, record.database, table, rows, record.guard(), show, unfit)
        if unfit.rows:
            self._refusals[view] = f"{next(iter(unfit.rows.values()))}. Correct that, and refresh the view"
        else:
            record.advance(replace(record.state, view_versions={**others, table.oid: view.version}))
