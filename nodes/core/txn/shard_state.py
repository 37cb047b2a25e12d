"""Applies a shard's log entries, in the same way on every replica (docs/architecture/5-shard-transactions.md).

Applied entries stay in memory until `flush` writes them in one local transaction, once a second. So each page is
written once for many entries, and most prepared transactions end before they are written. Lookups check memory first. A
statement that reads the store flushes first, unless it touches no unwritten row.

*Invariants*: the first CommitTxn, PrepareTxn or AbortTxn for an id counts, and answers all later ones. A prepared id
ends once. An unknown id below the marks has no effect. Each entry advances the applied slot by one, and the engine
stores that slot atomically with the rows. Reopening the store and applying the later entries gives the same state as
never restarting. An entry that cannot be applied or written raises `ReplicaStopped`, and this object is then unusable.
While the store is blocked (`StoreBlocked`), applied entries stay in memory and reads that need a flush are refused.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from nodes.core.engine import Engine, Evaluation, Marks, Spilled, StoreBlocked
from nodes.core.entry import Entry
from nodes.core.membership import MARK, Configuration, decode_members
from nodes.core.txn.entries import (
    AbortTxn,
    CommitTxn,
    EndTxn,
    MoveMarks,
    OutcomeRecord,
    PrepareTxn,
    ShardEntry,
    Spill,
    Unspill,
    decode_outcome,
    decode_outcome_head,
    decode_prepared,
    decode_shard_entry,
    encode,
)
from nodes.core.txn.remembered import RememberedIds
from nodes.core.txn.unwritten import Unwritten
from nodes.core.txn.watches import Watches
from nodes.sql.schema import Fragment, Image, as_change
from txstore.errors import ReplicaStopped
from txstore.protocol import ids

FLUSH_TICKS = 20
FLUSH_ENTRIES = 1_000
FLUSH_BYTES = 1 << 20
FORGET_A_TICK = 500


class ShardState:
    """The engine holds the replicated state, and prepared transactions are also kept in memory. `marks`, `applied` and
    `epoch` reflect the last applied entry, even if it is not written yet."""

    def __init__(self, group: str, engine: Engine) -> None:
        self.group = group
        self.engine = engine
        self.prepared: dict[bytes, PrepareTxn] = {txn: decode_prepared(record) for txn, record in engine.prepared()}
        self.spilled = engine.spilled()
        self.applied, self.epoch, self.marks = engine.applied, engine.epoch, engine.marks
        self.watches = Watches(self.marks.largest_ts)
        self._has_to_forget = True
        self._unwritten = Unwritten()
        self._bytes = 0  # the size of the entries since the last flush
        self._flush_at = ids.group_code(group) % FLUSH_TICKS  # staggers the flushes of a node's shards
        self._ended = RememberedIds(engine.newest_outcome())

    @property
    def largest_ts(self) -> int:
        """Returns the largest applied commit timestamp."""
        return self.marks.largest_ts

    def apply(self, entries: list[Entry]) -> list[tuple[Entry, ShardEntry]]:
        """Applies the entries, and returns each with its decoded form. Leaves out no-ops and membership changes."""
        decoded: list[tuple[Entry, ShardEntry]] = []
        for entry in entries:
            if entry.slot != self.applied + 1:
                raise ReplicaStopped(f"{self.group}: slot {entry.slot} cannot follow the applied slot {self.applied}")
            data = entry.data
            if data.startswith(MARK):
                self._unwritten.members = Configuration(entry.slot, decode_members(data))
            elif data:
                decoded.append((entry, each := decode_shard_entry(data)))
                self._apply_one(each, data)
            self.applied, self.epoch = entry.slot, max(self.epoch, entry.epoch)
            self._bytes += len(data)
        if self._unwritten.has_ddl:
            self.flush()
        elif (
            self.applied - self.engine.applied >= FLUSH_ENTRIES or self._bytes >= FLUSH_BYTES or self._unwritten.is_full
        ):
            self._try_to_flush()
        return decoded

    def flush(self) -> None:
        """Writes all applied entries to the store in one local transaction."""
        engine = self.engine
        if self.applied == engine.applied:
            return
        try:
            engine.begin()
            self._unwritten.write(engine)
            engine.set_marks(self.marks)
            for slot in range(engine.applied + 1, self.applied + 1):
                engine.advance(slot, self.epoch)
            engine.commit()
        except BaseException:
            engine.rollback()
            raise
        self._has_to_forget |= self._unwritten.moves_marks
        self._unwritten, self._bytes = Unwritten(), 0

    def _try_to_flush(self) -> None:
        with suppress(StoreBlocked):
            self.flush()

    def evaluate(self, fragments: Sequence[Fragment], earlier: Sequence[Image], budget_ms: float) -> Evaluation:
        """Evaluates like the engine, but also sees unwritten entries. May raise TakesLong."""
        self.write_for(fragments)
        return self.engine.evaluate(fragments, earlier, budget_ms)

    def write_for(self, fragments: Sequence[Fragment]) -> None:
        """Flushes if the fragments might read unwritten changes."""
        if self._unwritten.concerns(fragments):
            self.flush()

    def spills_of(self, txn: bytes) -> int:
        """Returns how many spills of the transaction are applied, and neither committed nor undone."""
        spilled = self.spilled.get(txn)
        return 0 if spilled is None else spilled.count

    def is_home_of(self, txn: bytes) -> bool:
        return ids.home_of(txn) == self.group

    def is_late(self, txn: bytes) -> bool:
        """Returns whether this id is too old to be started here."""
        return ids.time_of(txn) <= self.marks.late

    def is_expired(self, txn: bytes) -> bool:
        """Returns whether a record of this id may have been deleted."""
        marks = self.marks
        return ids.time_of(txn) <= (marks.home if self.is_home_of(txn) else marks.late)

    def tick(self, now: int) -> None:
        """Flushes when that is due, and deletes a batch of the data below the written marks."""
        self.watches.tick(now)
        if now % FLUSH_TICKS == self._flush_at:
            self._try_to_flush()
        if self._has_to_forget:
            with suppress(StoreBlocked):
                self._has_to_forget = self.engine.forget(FORGET_A_TICK)

    def outcome(self, txn: bytes) -> OutcomeRecord | None:
        if txn not in self._ended:
            return None
        recent = self._unwritten.outcomes.get(txn)
        record = recent[0] if recent is not None else self.engine.outcome(txn, self.is_home_of(txn))
        return None if record is None else decode_outcome(record)

    def commits_before(self, cursor: bytes) -> tuple[dict[bytes, int], bytes]:
        """Returns the commit timestamps (0 for an abort) of one page of the ids below `cursor` whose home this shard
        is, and the next cursor (b"" after the last page)."""
        page = self.engine.home_outcomes_before(cursor)
        end = page[-1][0] if page else b""
        page += [(txn, each[0]) for txn, each in self._unwritten.outcomes.items() if each[1] and end <= txn < cursor]
        return {txn: decode_outcome_head(record).commit_ts for txn, record in page}, end

    def _apply_one(self, entry: ShardEntry, data: bytes) -> None:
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
        elif isinstance(entry, Unspill):
            self._on_unspill(entry)
        else:
            self._on_move(entry)

    def _on_prepare(self, entry: PrepareTxn, data: bytes) -> None:
        if entry.txn in self.prepared or self._is_ended(entry.txn) or self.is_late(entry.txn):
            return
        self.prepared[entry.txn] = entry
        self._unwritten.prepared[entry.txn] = data

    def _on_end(self, entry: EndTxn) -> None:
        prepared = self.prepared.pop(entry.txn, None)
        if prepared is None:
            self._end_unprepared(entry)
            return
        if self._unwritten.prepared.pop(entry.txn, None) is None:
            self._unwritten.ended.append(entry.txn)
        self._remember(entry.txn, OutcomeRecord(entry.commit, entry.commit_ts))
        if entry.commit:
            self._unwritten.change(prepared.ddl, prepared.images, prepared.locks, entry.commit_ts)
            if (spilled := self.spilled.pop(entry.txn, None)) is not None:
                self._unwritten.revealed[entry.txn] = entry.commit_ts
                for table in sorted(spilled.tables):
                    self.watches.note(table, entry.commit_ts)
            if prepared.ddl is not None:
                for table in as_change(prepared.ddl).dropped:
                    self.watches.note(table, entry.commit_ts)
            self._note_commit(prepared.images, entry.commit_ts)

    def _end_unprepared(self, entry: EndTxn) -> None:
        known = self.outcome(entry.txn)
        if known is None and self.is_expired(entry.txn):
            return
        if known is None and entry.commit:
            raise ReplicaStopped(f"{self.group}: cannot commit {entry.txn.hex()}, which was never prepared here")
        if known is None:
            self._remember(entry.txn, OutcomeRecord(False, 0, "aborted"))
        elif known.commit != entry.commit:
            raise ReplicaStopped(f"{self.group}: {entry.txn.hex()} ended twice, with different outcomes")

    def _on_commit(self, entry: CommitTxn) -> None:
        if self._is_ended(entry.txn) or self.is_late(entry.txn):
            return
        if entry.txn in self.prepared:
            raise ReplicaStopped(f"{self.group}: a one-shard commit names {entry.txn.hex()}, which is prepared")
        seen_ts = 0 if entry.commit_ts else self.largest_ts
        self._remember(entry.txn, OutcomeRecord(True, entry.commit_ts, "", entry.rows, seen_ts))
        if entry.images:
            self._unwritten.change(None, entry.images, entry.locks, entry.commit_ts)
        self._note_commit(entry.images, entry.commit_ts)

    def _on_abort(self, entry: AbortTxn) -> None:
        if not self._is_ended(entry.txn) and entry.txn not in self.prepared and not self.is_expired(entry.txn):
            self._remember(entry.txn, OutcomeRecord(False, 0, entry.reason, error=entry.error))

    def _on_spill(self, entry: Spill) -> None:
        if entry.number != self.spills_of(entry.txn) + 1:
            raise ReplicaStopped(f"{self.group}: spill {entry.number} of {entry.txn.hex()} is not its next one")
        spilled = self.spilled.setdefault(entry.txn, Spilled(0))
        spilled.count += 1
        spilled.tables.add(entry.images[0].table)
        self._unwritten.spill(entry, spilled.tables)

    def _on_unspill(self, entry: Unspill) -> None:
        spilled = self.spilled.get(entry.txn)
        if spilled is None or entry.number != spilled.count:
            raise ReplicaStopped(f"{self.group}: spill {entry.number} of {entry.txn.hex()} is not its newest one")
        spilled.count -= 1
        if not spilled.count:
            del self.spilled[entry.txn]
        self._unwritten.spill(entry, spilled.tables)

    def _on_move(self, entry: MoveMarks) -> None:
        marks = self.marks
        late, home, horizon = (
            max(marks.late, entry.late),
            max(marks.home, entry.home),
            max(marks.horizon, entry.horizon),
        )
        self.marks = Marks(late, home, horizon, marks.largest_ts)
        self._unwritten.moves_marks = True

    def _is_ended(self, txn: bytes) -> bool:
        return self.outcome(txn) is not None

    def _note_commit(self, images: Sequence[Image], commit_ts: int) -> None:
        for image in images:
            self.watches.note(image.table, commit_ts)
        if commit_ts > self.marks.largest_ts:
            self.marks = msgspec.structs.replace(self.marks, largest_ts=commit_ts)

    def _remember(self, txn: bytes, outcome: OutcomeRecord) -> None:
        self._ended.add(txn)
        self._unwritten.outcomes[txn] = (encode(outcome), self.is_home_of(txn))
