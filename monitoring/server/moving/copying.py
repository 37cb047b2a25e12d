"""Copies the schema and the rows from the source.

All tables come from the snapshot at which the slot begins, unless the mover is killed. Then the complete tables stay,
and the others come from a newer snapshot. The follower skips the changes that a table's snapshot already has, so the
copy is consistent once it has passed the newest snapshot. PostgreSQL's own subscriptions work in the same way.

The snapshot lasts as long as the attempt, so the copy waits out an outage of the store instead of ending that.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import closing

from msgspec.structs import replace

from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.moving import loading, schema, writing
from monitoring.server.moving.changes import Table
from monitoring.server.moving.errors import RETRY_S, SchemaChanged, is_outage
from monitoring.server.moving.record import Phase, Plan, Progress, Record, State
from monitoring.server.moving.source import catalog, publication, schema_watch, slots, snapshots
from monitoring.server.moving.source.address import Connection, Source
from monitoring.server.moving.source.slots import ExportedSnapshot
from monitoring.server.moving.unfit import UnfitTable
from txstore.client.loading import Progress as ShowRows
from txstore.errors import StoreError

WAITING_FOR_SNAPSHOT = "waiting for the source's open transactions to end"


class Copier:
    """Makes the copy for the move with this `name`, with up to `concurrency` tables at once.

    It keeps `progress` current. It calls `on_progress` often, which may raise an exception to stop it.
    """

    def __init__(
        self,
        record: Record,
        source: Source,
        control: Connection,
        name: str,
        concurrency: int,
        progress: Progress,
        on_progress: Callable[[], None],
    ) -> None:
        self._record = record
        self._source = source
        self._control = control
        self._name = name
        self._concurrency = concurrency
        self._progress = progress
        self._on_progress = on_progress
        self._state_lock = threading.Lock()

    def begin(self, say: Callable[[str], object]) -> None:
        """Creates the publication, the slot and the schema, and copies the tables of the slot's snapshot."""
        record = self._record
        self._progress.activity = "publishing the tables"
        tables = publication.publish(self._control, self._name)
        plan = Plan(tables, schema_watch.fingerprints(self._control))
        if catalog.list_tables(self._control) != tables:
            raise SchemaChanged("the source's tables have changed just now: run the command again")
        self._progress.activity = WAITING_FOR_SNAPSHOT
        with slots.create_slot(self._source, self._name) as exported:
            notes = schema.copy_schema(
                record.cluster, self._source, exported.name, self._name, record.database, record.guard(), self._show
            )
            schema_watch.check_schema(self._control, plan.fingerprints)
            record.advance(State(Phase.COPYING, exported.lsn), record.saving(plan))
            for note in notes:
                say(note)
            self._copy(plan, exported)

    def complete(self, plan: Plan) -> None:
        """Copies the tables that are not complete yet."""
        while tables := self._remaining(plan):
            self._progress.activity = "emptying the incomplete tables"
            for table in tables:
                writing.empty_table(self._record.cluster, self._record.database, table, self._record.guard())
            self._progress.activity = WAITING_FOR_SNAPSHOT
            with slots.create_slot(self._source, self._name, is_temporary=True) as exported:
                self._copy(plan, exported)

    def _remaining(self, plan: Plan) -> list[Table]:
        return [table for table in plan.tables if table.oid not in self._record.state.copied_at]

    def _show(self, activity: str) -> None:
        self._progress.activity = activity
        self._on_progress()

    def _copy(self, plan: Plan, exported: ExportedSnapshot) -> None:
        progress = self._progress
        self._show("")
        schema_watch.check_schema(self._control, plan.fingerprints)
        sizes = catalog.table_sizes(self._control)
        # The largest tables begin first, so that none of them runs alone at the end.
        tables = sorted(self._remaining(plan), key=lambda table: sizes[table.oid].table_bytes, reverse=True)
        earlier_rows = sum(sizes[oid].rows for oid in self._record.state.copied_at)
        progress.total_tables = len(plan.tables)
        progress.copied_tables = len(plan.tables) - len(tables)
        progress.total_rows = sum(sizes[table.oid].rows for table in plan.tables)

        def show(step: str, rows: int) -> None:
            progress.copied_rows = earlier_rows + rows
            self._show("")

        jobs = ParallelJobs(self._concurrency, show)
        jobs.run("copying", lambda table, show_rows: self._copy_table(exported, table, show_rows), tables)

    def _copy_table(self, exported: ExportedSnapshot, table: Table, show_rows: ShowRows) -> None:
        record = self._record
        unfit = UnfitTable(str(table))

        def show(count: int, outage: str) -> None:
            self._progress.problem = outage
            show_rows(count)

        try:
            with (
                snapshots.open_snapshot(self._source, exported.name) as snapshot,
                closing(snapshots.copy_rows(snapshot, table)) as rows,
            ):
                count = loading.load_rows(record.cluster, record.database, table, rows, record.guard(), show, unfit)
        except snapshots.SnapshotOutdated:
            return  # the table was truncated since, so `complete` takes it from a later snapshot
        while outage := self._save_table(table, exported.lsn, unfit):
            show(count, outage)
            time.sleep(RETRY_S)
        show(count, "")

    def _save_table(self, table: Table, lsn: int, unfit: UnfitTable) -> str:
        """Saves that the table is complete. Returns "", or else the outage that has prevented it."""
        record = self._record
        with self._state_lock:
            state = replace(record.state, copied_at={**record.state.copied_at, table.oid: lsn})
            if unfit.rows:
                state.unfit = {**state.unfit, table.oid: unfit}
            try:
                record.advance(state)
            except StoreError as error:
                if not is_outage(error):
                    raise
                return f"{error}; trying again"
            self._progress.copied_tables = len(state.copied_at)
        return ""
