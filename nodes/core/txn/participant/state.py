"""Applies a shard's log entries, in the same way on every replica (docs/architecture/transactions.md).

Applied entries stay in memory until `flush` writes them in one local transaction, about once a second. So each page is
written once for many entries, and most prepared transactions end before they are written. Lookups check memory first. A
statement that reads the store flushes first, unless it touches no unwritten row. An *image* is one changed row, and a
*spill* is a batch of a large transaction's uncommitted images (spilling.py).

*Invariants*: the first CommitTxn, PrepareTxn or AbortTxn for an id counts, and answers all later ones, unless
UnprepareTxn takes it back. A prepared id ends once. An unknown id below the watermarks has no effect.
Each entry advances the applied slot by one, and the engine stores that slot atomically with the rows. Reopening the
store and applying the later entries gives the same state as never restarting.
An entry that cannot be applied or written raises `ReplicaStopped`, and this object is then unusable.
While the store is blocked (`StoreBlocked`), applied entries stay in memory and reads that need a flush are refused.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from nodes.core.engine import Engine, Evaluation, SchemaChangeUnwritten, SpillInfo, StoreBlocked, Watermarks
from nodes.core.entry import Entry
from nodes.core.locks import CONFLICT, Mode, Resource
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Configuration, Split, decode_members
from nodes.core.txn.entries import (
    AbortTxn,
    AdvanceWatermarks,
    CommitTxn,
    DiscardSpills,
    EndTxn,
    OutcomeRecord,
    PrepareTxn,
    PurgeRows,
    PurgeSpill,
    ShardEntry,
    Spill,
    SpillEntry,
    UndoSpill,
    UnprepareTxn,
    decode_outcome,
    decode_outcome_head,
    decode_prepared,
    decode_shard_entry,
    encode,
)
from nodes.core.txn.id_filter import IdFilter
from nodes.core.txn.participant.watches import Watches
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from nodes.sql.images import WIDE_BYTES, Image
from nodes.sql.locks import INTENTION_MODES
from nodes.sql.schema import CATALOG_TABLE, TEXT, UNCOMMITTED, Change, definition_id
from txstore.errors import ReplicaStopped, SnapshotTooOld
from txstore.protocol import ids

# Applied entries are written to the store every FLUSH_TICKS, and earlier when they reach one of the other limits.
MAX_IMAGES = 1_000
FLUSH_TICKS = 20
FLUSH_ENTRIES = 1_000
FLUSH_BYTES = 1 << 20

GC_BATCH = 500  # each tick deletes up to this many records below the watermarks


class ShardState:
    """Holds a shard's replicated state on one replica: the store, and the applied entries that it lacks so far.

    `engine` is the store. The `prepared` transactions, and those that have `spilled` uncommitted writes to the store,
    are also kept in memory, and so is the number of `discarded` spills in each table (purging.py).
    `watermarks`, `applied` and `epoch` reflect the last applied entry, even if it is not
    written yet. `split` is set once the shard has retired. `on_flush` lets a split repeat each write in the children's
    stores.
    """

    def __init__(self, group: str, engine: Engine) -> None:
        self.group = group
        self.engine = engine
        self.prepared: dict[bytes, PrepareTxn] = {txn: decode_prepared(record) for txn, record in engine.prepared()}
        self.spilled = engine.spilled()
        self.discarded = engine.discarded()
        self.applied = engine.applied
        self.epoch = engine.epoch
        self.watermarks = engine.watermarks
        self.watches = Watches(self.watermarks.largest_ts)
        self.split: Split | None = None if engine.configuration is None else engine.configuration.members.split
        if self.split is not None:
            self.watches.on_split()
        self.on_flush: Callable[[Flush], None] | None = None
        self.on_rows: Callable[[Sequence[Image]], None] | None = None  # gets the rows of each commit and spill
        self._needs_gc = True
        self._write_buffer = WriteBuffer()
        self._bytes = 0  # the size of its entries
        # These earlier buffers are too large to share a local transaction. Only a blocked store leaves any unwritten.
        self._backlog: deque[Flush] = deque()
        self._flush_at = ids.group_code(group) % FLUSH_TICKS  # staggers the flushes of a node's shards
        self._ended = IdFilter(engine.newest_outcome())

    @property
    def largest_ts(self) -> int:
        """Returns the largest applied commit timestamp."""
        return self.watermarks.largest_ts

    def apply(self, entries: list[Entry]) -> list[tuple[Entry, ShardEntry]]:
        """Applies the entries, and returns each with its decoded form. Leaves out no-ops and membership changes.

        Raises SchemaChangeUnwritten after the last entry, if a committed schema change cannot be written. After any
        other error, some of the entries may be missing.
        """
        decoded: list[tuple[Entry, ShardEntry]] = []
        for entry in entries:
            if entry.slot != self.applied + 1:
                raise ReplicaStopped(f"{self.group}: slot {entry.slot} cannot follow the applied slot {self.applied}")
            if self._write_buffer.is_large:
                self._backlog.append(self._newest_flush())
                self._begin_buffer()
            data = entry.data
            if data.startswith(CONFIG_CHANGE_PREFIX):
                self._write_buffer.members = Configuration(entry.slot, decode_members(data))
                self._on_split(self._write_buffer.members.members.split)
            elif data:
                shard_entry = decode_shard_entry(data)
                decoded.append((entry, shard_entry))
                self._apply_one(shard_entry, data)
            self.applied = entry.slot
            self.epoch = max(self.epoch, entry.epoch)
            self._bytes += len(data)
        if self._write_buffer.has_ddl or (self._backlog and any(flush.buffer.has_ddl for flush in self._backlog)):
            try:
                self.flush()
            except StoreBlocked as error:
                raise SchemaChangeUnwritten(str(error)) from error
        elif (
            self.applied - self.engine.applied >= FLUSH_ENTRIES
            or self._bytes >= FLUSH_BYTES
            or self._write_buffer.is_full
            or self._backlog
        ):
            self._try_to_flush()
        return decoded

    def _on_split(self, split: Split | None) -> None:
        if split is not None and (self.prepared or self.spilled or self.discarded or self.largest_ts > split.ts):
            raise ReplicaStopped(f"{self.group}: it has split before all its transactions had ended")
        self.split = split
        if split is not None:
            self.watches.on_split()

    def flush(self) -> None:
        """Writes all applied entries to the store. Raises StoreBlocked or ReplicaStopped.

        Each buffer has its own local transaction, which needs room on the disk for all the rows that it changes. So a
        replica that has fallen behind needs no more room than one that has not.
        """
        while self._backlog:
            self._write(self._backlog[0])
            self._backlog.popleft()
        if self.applied != self.engine.applied:
            self._write(self._newest_flush())
            self._begin_buffer()

    def _newest_flush(self) -> Flush:
        """Returns the local transaction that would write the current buffer."""
        first_slot = self._backlog[-1].slots.stop if self._backlog else self.engine.applied + 1
        return Flush(range(first_slot, self.applied + 1), self.epoch, self._write_buffer, self.watermarks, self._bytes)

    def _begin_buffer(self) -> None:
        self._write_buffer = WriteBuffer()
        self._bytes = 0

    def _write(self, flush: Flush) -> None:
        engine = self.engine
        try:
            engine.begin()
            flush.buffer.write(engine)
            engine.set_watermarks(flush.watermarks)
            for slot in flush.slots:
                engine.advance(slot, flush.epoch)
            engine.commit()
        except BaseException:
            engine.rollback()
            raise
        if self.on_flush is not None:
            self.on_flush(flush)
        self._needs_gc |= flush.buffer.advances_watermarks

    def _buffers(self) -> list[WriteBuffer]:
        """Returns all unwritten buffers."""
        return [*[flush.buffer for flush in self._backlog], self._write_buffer]

    def _try_to_flush(self) -> None:
        with suppress(StoreBlocked):
            self.flush()

    def evaluate(self, fragments: Sequence[Fragment], staged: Sequence[Image], budget_ms: float) -> Evaluation:
        """Evaluates like the engine, but also sees unwritten entries. May raise BudgetExceeded."""
        self.flush_for(fragments)
        return self.engine.evaluate(fragments, staged, budget_ms)

    def flush_for(self, fragments: Sequence[Fragment]) -> None:
        """Flushes if the fragments might read unwritten changes."""
        if self._backlog or self._write_buffer.overlaps(fragments):
            self.flush()

    def flush_spills(self) -> None:
        """Flushes if the store lacks an entry that changes spills."""
        if self._backlog or self._write_buffer.is_full:
            self.flush()

    def has_foreign_spills(self, table: int, txn: bytes) -> bool:
        """Returns whether the table's current rows may include uncommitted ones that are not those of `txn`."""
        return table in self.discarded or any(
            table in spilled.tables for owner, spilled in self.spilled.items() if owner != txn
        )

    def may_have_any(self, names: tuple[str, ...], ts: int) -> bool:
        """Returns whether an object in the catalog may have one of the names at `ts`. A plan that needs them absent is
        then stale.

        A prepared schema change that locks such a name counts too, because its client may have heard of its commit
        before this shard has. This check needs no lock, so a statement and a CREATE never wait for each other.
        """
        for name in names:
            is_known = self.engine.knows_name(name)
            if is_known and self.engine.had_name(name, ts):
                return True
            for prepared in self.prepared.values():
                is_ddl = prepared.ddl is not None or (is_known and prepared.txn in self.spilled)
                if is_ddl and prepared.min_commit_ts < ts and _locks_name(prepared, name):
                    return True
        return False

    def are_current(self, grants: list[tuple[str, int, int]]) -> bool:
        """Returns whether the catalog entries from which a plan takes its privileges are unchanged, with no change
        prepared.

        Each of the `grants` is (name, id, version), where version 0 means that the entry must be absent. This needs no
        lock: every schema change prepares on all shards, so one that a client has heard of is prepared or committed
        here.
        """
        changing = [prepared for prepared in self.prepared.values() if self._changes_schema(prepared)]
        for name, id, version in grants:
            if not version:
                # A snapshot at UNCOMMITTED - 1 sees every commit, and no spilled schema change.
                if self.may_have_any((name,), UNCOMMITTED - 1):
                    return False
            elif not self._is_last_committed(id, version) or [
                change for change in changing if (definition_id(id), b"", Mode.X) in change.locks
            ]:
                return False
        return True

    def _changes_schema(self, prepared: PrepareTxn) -> bool:
        return prepared.ddl is not None or (prepared.txn in self.spilled and bool(self.spilled[prepared.txn].ddl))

    def _is_last_committed(self, id: int, version: int) -> bool:
        """Returns whether `version` is the newest committed version of the catalog entry `id`."""
        entry = self.engine.table(id)
        if entry is not None and entry.version == version:
            return True
        try:  # an open transaction may have spilled a change
            return self.engine.check_version(id, version, UNCOMMITTED - 1)
        except SnapshotTooOld:
            return False

    def spills_of(self, txn: bytes) -> int:
        """Returns how many spills of the transaction are applied, and neither committed nor undone."""
        spilled = self.spilled.get(txn)
        return 0 if spilled is None else spilled.count

    @property
    def has_unwritten_ddl(self) -> bool:
        """Returns whether a blocked store lacks a spilled schema change, or has yet to undo one."""
        return any(buffer.has_spilled_ddl for buffer in self._buffers())

    def is_commit_group_of(self, txn: bytes) -> bool:
        """Returns whether this shard may decide the transaction, and so must keep its outcome for clients."""
        return ids.commit_group_of(txn) == self.group or ids.anchor_of(txn) == self.group

    def is_too_old(self, txn: bytes) -> bool:
        """Returns whether this id is too old to be started here."""
        return ids.time_of(txn) <= self.watermarks.txn_horizon

    def is_expired(self, txn: bytes) -> bool:
        """Returns whether a record of this id may have been deleted."""
        watermarks = self.watermarks
        return ids.time_of(txn) <= (
            watermarks.outcome_horizon if self.is_commit_group_of(txn) else watermarks.txn_horizon
        )

    @property
    def is_idle(self) -> bool:
        """Returns whether no transaction is unfinished, and nothing has to be written or deleted."""
        has_spills = self.spilled or self.discarded
        return not (self.prepared or has_spills or self._needs_gc) and self.applied == self.engine.applied

    def tick(self, now: int) -> None:
        """Flushes when that is due, and deletes a batch of the data below the written watermarks."""
        self.watches.tick(now)
        if now % FLUSH_TICKS == self._flush_at:
            self._try_to_flush()
        if self._needs_gc:
            with suppress(StoreBlocked):
                self._needs_gc = self.engine.collect_garbage(GC_BATCH)

    def outcome(self, txn: bytes) -> OutcomeRecord | None:
        """Returns the record of a transaction that has ended here, or None if there is none or it was deleted."""
        if txn not in self._ended:
            return None
        recent = [buffer.outcomes[txn][0] for buffer in self._buffers() if txn in buffer.outcomes]
        record = recent[0] if recent else self.engine.outcome(txn, self.is_commit_group_of(txn))
        return None if record is None else decode_outcome(record)

    def commits_before(self, cursor: bytes) -> tuple[dict[bytes, int], bytes]:
        """Returns the commit timestamps (0 for an abort) of one page of the ids below `cursor` whose commit group this
        shard is, and the next cursor (b"" after the last page)."""
        page = self.engine.own_outcomes_before(cursor)
        next_cursor = page[-1][0] if page else b""
        page += [
            (txn, record)
            for buffer in self._buffers()
            for txn, (record, is_own) in buffer.outcomes.items()
            if is_own and next_cursor <= txn < cursor
        ]
        return {txn: decode_outcome_head(record).commit_ts for txn, record in page}, next_cursor

    def _apply_one(self, entry: ShardEntry, data: bytes) -> None:
        if self.split is not None and isinstance(entry, PrepareTxn | CommitTxn | Spill):
            raise ReplicaStopped(f"{self.group}: {entry.txn.hex()} cannot follow the split")
        if isinstance(entry, PrepareTxn):
            self._on_prepare(entry, data)
        elif isinstance(entry, EndTxn):
            self._on_end(entry)
        elif isinstance(entry, CommitTxn):
            self._on_commit(entry)
        elif isinstance(entry, AbortTxn):
            self._on_abort(entry)
        elif isinstance(entry, Spill):
            self._on_spill(entry)
        elif isinstance(entry, UndoSpill):
            self._on_undo_spill(entry)
        elif isinstance(entry, DiscardSpills):
            self._on_discard(entry)
        elif isinstance(entry, PurgeSpill | PurgeRows):
            self._on_purge(entry)
        elif isinstance(entry, UnprepareTxn):
            self._remove_prepared(entry.txn)
        elif self.split is None:  # a late entry must not change what the children begin with
            self._on_advance_watermarks(entry)

    def _on_prepare(self, entry: PrepareTxn, data: bytes) -> None:
        if entry.txn in self.prepared or self._is_ended(entry.txn) or self.is_too_old(entry.txn):
            return
        self.prepared[entry.txn] = entry
        self._write_buffer.prepared[entry.txn] = data

    def _remove_prepared(self, txn: bytes) -> PrepareTxn | None:
        prepared = self.prepared.pop(txn, None)
        # A prepare that is still in the current buffer only has to leave it.
        if prepared is not None and self._write_buffer.prepared.pop(txn, None) is None:
            self._write_buffer.ended.append(txn)
        return prepared

    def _on_end(self, entry: EndTxn) -> None:
        prepared = self._remove_prepared(entry.txn)
        if prepared is None:
            self._end_unprepared(entry)
            return
        self._record_outcome(entry.txn, OutcomeRecord(entry.commit, entry.commit_ts))
        if entry.commit:
            self._write_buffer.change(prepared.ddl, prepared.images, prepared.locks, entry.commit_ts)
            if (spilled := self.spilled.pop(entry.txn, None)) is not None:
                self._write_buffer.publish(entry, spilled)
                for table in sorted(spilled.tables):
                    self.watches.record(table, entry.commit_ts)
            if prepared.ddl is not None:
                for table in prepared.ddl.dropped:
                    self.watches.record(table, entry.commit_ts)
            self._record_commit(prepared.images, entry.commit_ts)

    def _end_unprepared(self, entry: EndTxn) -> None:
        """Applies an EndTxn for an id that is not prepared: a duplicate, or an abort that bars a late prepare."""
        outcome = self.outcome(entry.txn)
        if outcome is None and self.is_expired(entry.txn):
            return
        if outcome is None and entry.commit:
            raise ReplicaStopped(f"{self.group}: cannot commit {entry.txn.hex()}, which was never prepared here")
        if outcome is None:
            self._record_outcome(entry.txn, OutcomeRecord(False, 0, "aborted"))
        elif outcome.commit != entry.commit:
            raise ReplicaStopped(f"{self.group}: {entry.txn.hex()} ended twice, with different outcomes")

    def _on_commit(self, entry: CommitTxn) -> None:
        if self._is_ended(entry.txn) or self.is_too_old(entry.txn):
            return
        if entry.txn in self.prepared:
            raise ReplicaStopped(f"{self.group}: a one-shard commit names {entry.txn.hex()}, which is prepared")
        seen_ts = 0 if entry.commit_ts else self.largest_ts
        self._record_outcome(entry.txn, OutcomeRecord(True, entry.commit_ts, "", entry.rows, seen_ts))
        if entry.images:
            self._write_buffer.change(None, entry.images, entry.locks, entry.commit_ts)
        self._record_commit(entry.images, entry.commit_ts)

    def _on_abort(self, entry: AbortTxn) -> None:
        if not self._is_ended(entry.txn) and entry.txn not in self.prepared and not self.is_expired(entry.txn):
            self._record_outcome(entry.txn, OutcomeRecord(False, 0, entry.reason, error=entry.error))

    def _on_spill(self, entry: Spill) -> None:
        if entry.number != self.spills_of(entry.txn) + 1:
            raise ReplicaStopped(f"{self.group}: spill {entry.number} of {entry.txn.hex()} is not its next one")
        spilled = self.spilled.setdefault(entry.txn, SpillInfo(0))
        spilled.count += 1
        if entry.ddl is None:
            spilled.tables.add(entry.images[0].table)
            spilled.rows[entry.number] = entry.images[0].table
            if self.on_rows is not None:
                self.on_rows(entry.images)
        else:
            spilled.tables.update(entry.ddl.locked_ids)
            spilled.ddl.add(entry.number)
        self._write_buffer.spill(entry, spilled)

    def _on_undo_spill(self, entry: UndoSpill) -> None:
        spilled = self.spilled.get(entry.txn)
        if spilled is None or entry.number != spilled.count:
            raise ReplicaStopped(f"{self.group}: spill {entry.number} of {entry.txn.hex()} is not its newest one")
        spilled.count -= 1
        spilled.rows.pop(entry.number, None)
        if not spilled.count:
            del self.spilled[entry.txn]
        self._write_buffer.spill(entry, spilled)
        # This comes last, because the buffer looks up whether the undone spill was a schema change.
        spilled.ddl.discard(entry.number)

    def _on_discard(self, entry: DiscardSpills) -> None:
        spilled = self.spilled.get(entry.txn)
        if spilled is None or not max(spilled.ddl, default=0) <= entry.kept < spilled.count:
            raise ReplicaStopped(f"{self.group}: {entry.txn.hex()} cannot discard its spills after {entry.kept}")
        tables = [spilled.rows.pop(number) for number in range(entry.kept + 1, spilled.count + 1)]
        for table in tables:
            self.discarded[table] = self.discarded.get(table, 0) + 1
        spilled.count = entry.kept
        if not spilled.count:
            del self.spilled[entry.txn]
        self._write_buffer.clean_up(entry, set(tables))

    def _on_purge(self, entry: PurgeSpill | PurgeRows) -> None:
        if entry.table not in self.discarded:
            return  # a PurgeSpill has finished this table meanwhile
        if isinstance(entry, PurgeSpill):
            self.discarded[entry.table] -= 1
            if not self.discarded[entry.table]:
                del self.discarded[entry.table]
        self._write_buffer.clean_up(entry, {entry.table})

    def _on_advance_watermarks(self, entry: AdvanceWatermarks) -> None:
        watermarks = self.watermarks
        txn_horizon = max(watermarks.txn_horizon, entry.txn_horizon)
        outcome_horizon = max(watermarks.outcome_horizon, entry.outcome_horizon)
        horizon = max(watermarks.horizon, entry.horizon)
        self.watermarks = Watermarks(txn_horizon, outcome_horizon, horizon, watermarks.largest_ts)
        self._write_buffer.advances_watermarks = True

    def _is_ended(self, txn: bytes) -> bool:
        return self.outcome(txn) is not None

    def _record_commit(self, images: Sequence[Image], commit_ts: int) -> None:
        if images and self.on_rows is not None:
            self.on_rows(images)
        for image in images:
            self.watches.record(image.table, commit_ts)
        if commit_ts > self.watermarks.largest_ts:
            self.watermarks = msgspec.structs.replace(self.watermarks, largest_ts=commit_ts)

    def _record_outcome(self, txn: bytes, outcome: OutcomeRecord) -> None:
        self._ended.add(txn)
        self._write_buffer.outcomes[txn] = (encode(outcome), self.is_commit_group_of(txn))


class WriteBuffer:
    """Buffers the changes that a shard's replica has applied but not yet written to its store.

    It tells from the locks of the unwritten commits whether a statement needs a flush (`overlaps`). Locks form a tree
    of table, key prefixes and rows (nodes/core/locks.py). A commit that changed the row (7, 1) has put that row into
    `rows`, or else the prefix (7) or the table if it had locked all of that. The nodes above that lock are in
    `ancestors`.

    *Invariant*: a statement by full keys gets the same result without a flush, unless one of its planned locks is in
    `rows`. That holds because these locks name every row that it reads, and all nodes above them
    (nodes/sql/binding.py). A read of a key range also needs a flush if the range is among the `ancestors`.

    `prepared` and `outcomes` hold encoded records. `ended` lists the ids whose stored prepare must be deleted.
    See docs/architecture/storage.md#buffered-writes.
    """

    __slots__ = (
        "_changes", "image_count", "advances_watermarks", "ancestors", "ended", "has_ddl", "has_spilled_ddl",
        "members", "outcomes", "prepared", "rows", "_undone", "_weight",
    )  # fmt: skip

    def __init__(self) -> None:
        self.prepared: dict[bytes, bytes] = {}
        self.ended: list[bytes] = []
        self.outcomes: dict[bytes, tuple[bytes, bool]] = {}  # id -> (record, whether this shard is the commit group)
        self.members: Configuration | None = None
        self.rows: set[Resource] = set()  # the rows, ranges and tables that the unwritten changes had locked
        self.ancestors: set[Resource] = set()  # the tables and key prefixes above `rows`
        self._undone: set[SpillInfo] = set()  # an undo may have changed any of their tables
        # Tables are looked up only in the engine, so a committed schema change must be written at once.
        self.has_ddl = False
        self.has_spilled_ddl = False  # this may wait for a blocked store, because its tables stay locked
        self.advances_watermarks = False
        # These are in log order. A tuple is a commit as (ddl, images, commit_ts), and an EndTxn commits spills.
        self._changes: list[tuple[Change | None, Sequence[Image], int] | SpillEntry | EndTxn] = []
        self.image_count = 0  # as `_weight`, but each spill or undo counts as MAX_IMAGES
        self._weight = 0

    def change(
        self, ddl: Change | None, images: Sequence[Image], locks: Sequence[tuple[int, bytes, Mode]], commit_ts: int
    ) -> None:
        """Adds the changes of a commit that held these locks."""
        self._changes.append((ddl, images, commit_ts))
        weight = _weight_of(images)
        self.image_count += weight
        self._weight += weight
        for table, key, mode in locks:
            if CONFLICT[mode][Mode.S]:  # only a write takes such a lock
                (self.ancestors if mode == Mode.IX else self.rows).add((table, key))
        self.has_ddl |= ddl is not None

    def spill(self, entry: Spill | UndoSpill, spilled: SpillInfo) -> None:
        """Adds an entry of a transaction with these spills.

        The buffer then counts as full, so each such entry is written at once. Many more may follow.
        """
        self._changes.append(entry)
        self.image_count += MAX_IMAGES
        if isinstance(entry, Spill):
            self._weight += _weight_of(entry.images)
            tables = [entry.images[0].table] if entry.ddl is None else entry.ddl.ids
            self.rows.update([(table, b"") for table in tables])
        else:  # an undo does not name its tables, and copying all would make the rollback of a migration quadratic
            self._undone.add(spilled)
        self.has_spilled_ddl |= entry.number in spilled.ddl

    def clean_up(self, entry: DiscardSpills | PurgeSpill | PurgeRows, tables: set[int]) -> None:
        """Adds an entry that discards or purges spills in these tables. It makes the buffer full, like a spill."""
        self._changes.append(entry)
        self.image_count += MAX_IMAGES
        self._weight += MAX_IMAGES if isinstance(entry, PurgeSpill) else 0
        self.rows.update([(table, b"") for table in tables])

    def publish(self, entry: EndTxn, spilled: SpillInfo) -> None:
        """Adds the commit of a transaction's spills. It makes the buffer full, because its locks may not name them."""
        self._changes.append(entry)
        self.image_count += MAX_IMAGES
        self.rows.update([(table, b"") for table in spilled.tables])
        self.has_ddl |= bool(spilled.ddl)

    @property
    def is_full(self) -> bool:
        """Returns whether the buffer should be written without waiting for more entries."""
        return self.image_count >= MAX_IMAGES

    @property
    def is_large(self) -> bool:
        """Returns whether writing even more rows at once would take too long, or too much room on the disk."""
        return self._weight >= MAX_IMAGES

    def overlaps(self, fragments: Sequence[Fragment]) -> bool:
        """Returns whether the fragments might read an unwritten change. New watermarks and committed schema changes
        always count, because the engine checks each snapshot and each plan against them.
        """
        if self.has_ddl or self.advances_watermarks or (self._undone and self._overlaps_undone(fragments)):
            return True
        rows = self.rows
        for fragment in fragments if rows else ():
            if (not fragment.point or fragment.rows is not None) and self._overlaps_ranges(fragment):
                return True
            for lock in fragment.locks:
                if (lock.table, lock.key) in rows:
                    return True
        return False

    def _overlaps_undone(self, fragments: Sequence[Fragment]) -> bool:
        """Returns whether the fragments use a table in which an unwritten UndoSpill may change rows."""
        used = {table for fragment in fragments for table, _ in fragment.tables}
        used.update([lock.table for fragment in fragments for lock in fragment.locks])
        return not all(used.isdisjoint(spilled.tables) for spilled in self._undone)

    def _overlaps_ranges(self, fragment: Fragment) -> bool:
        """Returns whether a range that the fragment searches has unwritten changes. A statement that writes or locks
        the rows that it finds may look beyond its planned locks, so its whole tables count.
        """
        ranges = [(lock.table, lock.key) for lock in fragment.locks if lock.mode not in INTENTION_MODES]
        if not ranges or fragment.writes or fragment.rows is not None:
            ranges = [(table, b"") for table, _ in fragment.tables]
        return any(resource in self.ancestors or resource in self.rows for resource in ranges)

    def write(self, engine: Engine) -> None:
        """Writes the changes, between the engine's `begin` and `commit`."""
        engine.drop_prepared(self.ended)
        engine.put_prepared(self.prepared.items())
        self.write_rows(engine)
        for is_commit_group in (False, True):
            records = [(txn, record) for txn, (record, is_own) in self.outcomes.items() if is_own == is_commit_group]
            engine.put_outcomes(records, is_commit_group)
        if self.members is not None:
            engine.set_members(*self.members)

    def write_rows(self, engine: Engine) -> None:
        """Writes only the rows and the definitions."""
        for change in self._changes:
            if isinstance(change, EndTxn):
                engine.publish_spills(change.txn, change.commit_ts)
            elif isinstance(change, Spill) and change.ddl is not None:
                engine.spill_ddl(change.txn, change.number, change.ddl, change.ts)
            elif isinstance(change, Spill):
                engine.spill(change.txn, change.number, change.images, change.ts)
            elif isinstance(change, UndoSpill):
                engine.undo_spill(change.txn, change.number)
            elif isinstance(change, DiscardSpills):
                engine.discard_spills(change.txn, change.kept)
            elif isinstance(change, PurgeSpill):
                engine.purge_spill(change.table)
            elif isinstance(change, PurgeRows):
                engine.purge_rows(change.table, change.keys)
            else:
                _commit(engine, *change)


class Flush(NamedTuple):
    """Describes one local transaction for the entries at `slots`, which have `size` bytes and end in `epoch`."""

    slots: range
    epoch: int
    buffer: WriteBuffer
    watermarks: Watermarks
    size: int

    def write_rows(self, engine: Engine) -> None:
        """Repeats these writes in the store of a split's child. Raises ReplicaStopped unless that store is at the slot
        before `slots`.
        """
        for slot in self.slots:
            engine.advance(slot, 0)
        self.buffer.write_rows(engine)
        engine.set_watermarks(self.watermarks)


def _weight_of(images: Sequence[Image]) -> int:
    """Counts the images. Each counts once more for every WIDE_BYTES of the version that it replaces."""
    return len(images) + sum([image.old_bytes for image in images]) // WIDE_BYTES


def _commit(engine: Engine, ddl: Change | None, images: Sequence[Image], commit_ts: int) -> None:
    if ddl is not None:
        engine.define(ddl, commit_ts)
    if images:
        engine.install(images, commit_ts)


def _locks_name(prepared: PrepareTxn, name: str) -> bool:
    """Returns whether a prepared schema change may create `name`. Such a change locks its new names, or else all names
    (nodes/sql/ddl/planner.py).
    """
    return any((CATALOG_TABLE, key, Mode.X) in prepared.locks for key in (keys.encode([TEXT], [name]), b""))
