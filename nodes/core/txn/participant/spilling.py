"""A shard's leader spills the row images of a large interactive transaction to the store.

A *row image* describes one changed row, and a *step* is one Execute of the transaction at this shard (steps.py).

If a step leaves too many images in memory, they go through the log as `Spill` entries before the next step runs. The
store installs them at once, and hides them from snapshots until the commit. Their rows stay locked as before. After an
abort or a rollback to a savepoint, one `DiscardSpills` gives up hundreds of them, and purging.py cleans up later.
`UndoSpill` does both for the newest spill, which takes little time. A transaction has one entry in flight at a time, so
other transactions get their turns in between.

A schema change within a transaction is always spilled, after the images of its tables
(docs/architecture/sql.md#schema-changes). So all images in memory fit the store's definitions, and `UndoSpill` takes a
change back only after all later spills. A change of privileges locks only definitions (`Change.locked_ids`), so others
go on writing its tables, and may spill rows.

*Invariants*: spilled rows stay locked until they are committed or given up, also under a new leader. A step
runs, and a transaction prepares, only when the store has exactly the spills of the step that it keeps. A spill's
timestamp is drawn under its locks and before the prepare, so it is above all earlier versions and below the commit's.
See docs/architecture/transactions.md#large-transactions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import partial

from nodes.core.host import Host
from nodes.core.locks import LockTable, Mode, Resource
from nodes.core.txn.entries import DiscardSpills, PurgeRows, Spill, UndoSpill, encode
from nodes.core.txn.messages import Finish
from nodes.core.txn.participant.active_txn import ActiveState, ActiveTxn
from nodes.core.txn.participant.purging import PURGED_KEYS, Purger
from nodes.core.txn.participant.state import ShardState
from nodes.core.txn.participant.write_set import TableWrites, Write
from nodes.sql import keys
from nodes.sql.images import Image
from nodes.sql.schema import CATALOG_TABLE, UNCOMMITTED, Change, EntryKind
from txstore.errors import ErrorInfo, SnapshotTooOld

MAX_BUFFERED_ROWS = 4_096  # a transaction keeps this many images in memory before it begins to spill
KEPT_ROWS = 250  # it keeps this many images once it has begun, or has locked a table
SPILL_ROWS = 1_000  # limits the images in one Spill entry
DISCARDED_SPILLS = 200  # limits one DiscardSpills entry, for which the store rewrites the record of each spill
MAX_DROPPED_SPILLS = 500  # a rollback purges a new table down to these, because dropping it blocks the event loop
ROW_BYTES = 1 << 10  # in these limits, a larger row counts as one row for each ROW_BYTES

Batch = list[Image] | Change  # the content of one Spill entry


class _SpillJob:
    """Holds the entries that are still to be proposed for one transaction.

    The job gives up the spills after the first `base_count`, spills the `batches`, and calls `callback`, which is None
    if the transaction has ended. The entry in flight is applied when the transaction has `target_count` spills.
    """

    __slots__ = ("target_count", "base_count", "batches", "callback")

    def __init__(self, base_count: int, batches: Sequence[Batch], callback: Callable[[], None] | None) -> None:
        self.base_count = base_count
        self.batches = deque(batches)
        self.callback = callback
        self.target_count = 0


class Spiller:
    """Decides when a transaction spills, and proposes the entries that write its spills or give them up.

    It belongs to one participant. A new leader gives up the spills of all transactions that are not prepared.
    `release(txn)` frees the locks of an ended transaction when that is done.
    """

    def __init__(self, state: ShardState, host: Host, locks: LockTable, release: Callable[[bytes], None]) -> None:
        self._state = state
        self._host = host
        self._locks = locks
        self.purger = Purger(state, host)
        self._release = release
        self._jobs: dict[bytes, _SpillJob] = {}
        for txn, record in state.prepared.items():
            if record.spilled_tables:
                locks.rebuild_spilled(txn, record.spilled_tables)
        for txn, spilled in state.spilled.items():
            if txn not in state.prepared:
                locks.rebuild_spilled(txn, spilled.tables)
                self.abandon(txn)

    @property
    def txns(self) -> list[bytes]:
        """Returns the transactions whose spills it is writing or undoing."""
        return list(self._jobs)

    def is_busy_with(self, txn: bytes) -> bool:
        return txn in self._jobs

    # -- the end of a step

    def may_spill_rows(self, active: ActiveTxn) -> bool:
        """Returns whether the transaction has enough images that its next step could spill them."""
        return _weight(active.writes.tables.values()) > min(KEPT_ROWS, SPILL_ROWS)

    def check_room(self, active: ActiveTxn) -> ErrorInfo | None:
        """Returns an error if the transaction may have to spill while the disks cannot be written."""
        if self._host.refusal is None or not self.may_spill_rows(active):
            return None
        return copy(self._host.refusal)

    # -- the beginning of a step

    def prepare_step(self, active: ActiveTxn, callback: Callable[[], None]) -> None:
        """Brings the store to the state that the step builds on, spills what is due, and calls `callback`."""
        base = active.writes.base
        spills = base.spills
        # After a rollback to a savepoint, the later spills are given up first. They may include schema changes, and the
        # images in memory fit only the earlier definitions.
        if spills < self._state.spills_of(active.txn):
            self._run_job(active, spills, [], partial(self._on_rolled_back, active, callback))
            return
        if active.finish == Finish.KEEP_OPEN:
            self._locks.spill(active.txn, self._state.engine.new_lock_file)
        ddl = base.ddl
        due = self._largest_tables(active) if ddl is None else self._locked_tables(active)
        taken = active.writes.take_for_spill(due) if due else []
        batches: list[Batch] = [batch for writes in taken for batch in _batches(writes)]
        if ddl is not None:
            batches.append(ddl)
        if not batches:
            callback()
            return
        base.spills += len(batches)
        base.ddl = None
        for table in [] if ddl is None else ddl.locked_ids:
            active.last_commits.setdefault(table, self._state.watches.last_commit(table))
        self._run_job(active, spills, batches, callback)

    def _on_rolled_back(self, active: ActiveTxn, callback: Callable[[], None]) -> None:
        """Goes on with `prepare_step`. The images that are back in memory may have been in the discarded spills, so
        their keys are purged first.
        """
        entries: deque[PurgeRows] = deque()
        for id, writes in active.writes.tables.items():
            if id in self._state.discarded and (table := self._state.engine.table(id)) is not None:
                types = [table.columns[position].type for position in table.primary_key]
                written = [list(keys.decode(types, key)) for key in writes.by_key]
                for start in range(0, len(written), PURGED_KEYS):
                    entries.append(PurgeRows(active.txn, id, written[start : start + PURGED_KEYS]))
        active.transition(ActiveState.SPILLING)
        self._purge_next(active, entries, callback)

    def _purge_next(self, active: ActiveTxn, entries: deque[PurgeRows], callback: Callable[[], None]) -> None:
        if entries:
            self.purger.purge_rows(entries.popleft(), partial(self._purge_next, active, entries, callback))
        else:
            active.transition(ActiveState.IDLE)
            self.prepare_step(active, callback)

    def _run_job(self, active: ActiveTxn, spills: int, batches: list[Batch], callback: Callable[[], None]) -> None:
        """Goes back to the first `spills` spills and adds the `batches`. The transaction is SPILLING meanwhile."""

        def ready() -> None:
            active.transition(ActiveState.IDLE)
            callback()

        active.transition(ActiveState.SPILLING)
        self._start(active.txn, _SpillJob(spills, batches, ready))

    def _locked_tables(self, active: ActiveTxn) -> list[int]:
        """Returns the tables with images that it has locked whole. None of these may stay at a schema change."""
        held = self._locks.held_by(active.txn)
        return [table for table in active.writes.tables if _holds_exclusive(held, table)]

    def _largest_tables(self, active: ActiveTxn) -> list[int]:
        """Returns the tables with the most images, so that the others have few enough to stay in memory."""
        tables = active.writes.tables
        kept_rows = min(KEPT_ROWS, SPILL_ROWS)
        remaining = _weight(tables.values())
        if remaining <= kept_rows:
            return []
        # A scan under a table lock would have to restore all images in each step.
        is_early = active.txn in self._state.spilled or bool(self._locked_tables(active))
        if remaining <= MAX_BUFFERED_ROWS and not is_early:
            return []
        due: list[int] = []
        for weight, table in sorted([(_weight([tables[table]]), table) for table in tables], reverse=True):
            entry = self._state.engine.table(table)
            # The leader reads the rows of sequences and of the catalog in ways of its own.
            if (
                remaining > kept_rows
                and entry is not None
                and entry.kind != EntryKind.SEQUENCE
                and table != CATALOG_TABLE
            ):
                due.append(table)
                remaining -= weight
        return due

    # -- the end of a transaction

    def abandon(self, txn: bytes) -> bool:
        """Starts to give up the spills of a transaction that has ended. Returns whether it has any."""
        self.purger.cancel(txn)
        job = self._jobs.get(txn)
        if job is not None:
            job.base_count = 0
            job.batches = deque()
            job.callback = None
        elif txn in self._state.spilled:
            self._start(txn, _SpillJob(0, [], None))
        return txn in self._jobs

    def step_down(self) -> None:
        self._jobs.clear()

    # -- entries

    def resume(self) -> None:
        """Continues the jobs whose entries are applied."""
        if not self._jobs or self._state.has_unwritten_ddl:
            return
        for txn, job in list(self._jobs.items()):
            if self._state.spills_of(txn) == job.target_count:
                self._advance(txn, job)

    def _start(self, txn: bytes, job: _SpillJob) -> None:
        self._jobs[txn] = job
        self._advance(txn, job)

    def _advance(self, txn: bytes, job: _SpillJob) -> None:
        """Proposes the job's next entry, or ends the job if none is left."""
        count = self._state.spills_of(txn)
        if count > job.base_count and count in self._state.spilled[txn].ddl and (table := self._large_new_table(txn)):
            job.target_count = count  # so `resume` comes back here
            self.purger.purge(table)
        elif count > job.base_count:
            # A schema change is undone alone. So is a single spill of rows, which takes little time.
            last_ddl = max(self._state.spilled[txn].ddl, default=0)
            kept = job.target_count = min(count - 1, max(job.base_count, last_ddl, count - DISCARDED_SPILLS))
            self._host.propose(encode(UndoSpill(txn, count) if kept == count - 1 else DiscardSpills(txn, kept)))
        elif job.batches:
            job.target_count = job.base_count = count + 1
            self._host.timestamp(partial(self._spill, txn, count + 1, job.batches.popleft()))
        else:
            del self._jobs[txn]
            if job.callback is None:
                self._release(txn)
            else:
                job.callback()

    def _large_new_table(self, txn: bytes) -> int:
        """Returns the id of a table that `txn` has created, and that has too many rows to remove it at once, or 0."""
        for table, count in self._state.discarded.items():
            entry = self._state.engine.table(table)
            if count > MAX_DROPPED_SPILLS and table in self._state.spilled[txn].tables and entry is not None:
                try:
                    self._state.engine.check_version(table, entry.version, UNCOMMITTED - 1)
                except SnapshotTooOld:
                    return table
        return 0

    def _spill(self, txn: bytes, number: int, batch: Batch, ts: int) -> None:
        if txn in self._jobs:  # otherwise this leadership is over
            entry = Spill(txn, number, ts, [], batch) if isinstance(batch, Change) else Spill(txn, number, ts, batch)
            self._host.propose(encode(entry))


def _holds_exclusive(held: Mapping[Resource, Mode], table: int) -> bool:
    return held.get((table, b"")) == Mode.X


def _weight(tables: Iterable[TableWrites]) -> int:
    """Returns how many rows the images of these tables count as. Wide rows count as several (ROW_BYTES)."""
    rows = 0
    size = 0
    for table in tables:
        rows += len(table.by_key)
        size += max(table.size, table.old_bytes)
    return max(rows, size // ROW_BYTES)


def _batches(writes: list[Write]) -> list[list[Image]]:
    """Divides the images of one table into batches that count as at most SPILL_ROWS rows, or have a single image."""
    batches: list[list[Image]] = []
    room = 0
    for write in writes:
        size = max(write.size, write.image.old_bytes, ROW_BYTES)
        if size > room:
            batches.append([])
            room = SPILL_ROWS * ROW_BYTES
        batches[-1].append(write.image)
        room -= size
    return batches
