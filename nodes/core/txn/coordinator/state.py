"""Holds a coordinator group's replicated state: decisions, idempotency keys and watermarks.

The first decision for an id counts. Every replica turns a commit into an abort if its idempotency key is already taken:
*taken* by an earlier commit, or *fenced* by a client that has given up on it (idempotency.py).
Applied entries stay in memory until `flush` writes many of them in one local transaction. Lookups check memory first.

*Invariants*: only a commit or a fence takes a key, and it stays taken until the watermark passes its timestamp. Each
fence renews that timestamp. Reopening the store and applying the later entries gives the same state as never
restarting. A decision for an unknown id at or below the watermark has no effect. An unacknowledged commit stays in
memory, and the watermark never passes it. See docs/architecture/transactions.md#two-phase-commit.
"""

from __future__ import annotations

from contextlib import suppress

from nodes.core.engine import CoordinatorWatermarks, DecisionStore, StoreBlocked
from nodes.core.entry import Entry
from nodes.core.membership import CONFIG_CHANGE_PREFIX, Configuration, decode_members
from nodes.core.txn.entries import (
    CoordinatorEntry,
    DecideTxn,
    DoneTxns,
    FenceKey,
    ReserveTimestamps,
    decode_coordinator_entry,
    decode_decision,
    encode,
)
from nodes.core.txn.id_filter import IdFilter
from nodes.core.txn.messages import KeyBinding, KeyRecord, decode_key_record
from txstore.protocol import ids

KEY_TAKEN = "its key belongs to another transaction, or is fenced"
# Applied entries are written to the store when this many wait, or after this long.
FLUSH_ENTRIES = 1_000
FLUSH_TICKS = 20
GC_BATCH = 500  # each tick deletes up to this many expired records of each kind


class CoordinatorState:
    """Applies the entries of a coordinator group on one replica, and looks up decisions and idempotency keys.

    `unacknowledged` holds the commits that some participant has yet to acknowledge. `decided` is the decision that the
    last applied entry made, or None. "The watermark" is `watermarks.outcome_horizon`, up to which records are
    forgotten.
    """

    def __init__(self, store: DecisionStore) -> None:
        self.store = store
        self.watermarks = store.watermarks()
        self.unacknowledged: dict[bytes, DecideTxn] = {
            txn: decode_decision(record) for txn, record in store.unacknowledged()
        }
        self.decided: DecideTxn | None = None
        self.applied = store.applied
        self.seen_ts = 0  # the largest oracle value in an entry that was applied since the start
        self.epoch = store.epoch
        # This filter saves the lookup in the store for most new ids.
        self._decided = IdFilter(ids.max_id_at(store.newest()))
        self._recent: dict[bytes, DecideTxn] = {}  # decided since the last flush
        self._done: dict[bytes, None] = {}  # decided before the last flush, and acknowledged since
        self._keys: dict[bytes, KeyRecord] = {}  # taken or fenced since the last flush
        self._members: Configuration | None = None  # set if the members have changed since the last flush
        self._needs_gc = True
        self._flushed_at = 0

    @property
    def reserved(self) -> int:
        """Returns the highest timestamp that the oracle may have issued."""
        return self.watermarks.reserved

    def decision(self, txn: bytes) -> DecideTxn | None:
        """Returns the decision for `txn`, or None if there is none or it was forgotten."""
        existing = self._recent.get(txn) or self.unacknowledged.get(txn)
        if existing is None and txn in self._decided and (record := self.store.decision(txn)) is not None:
            existing = decode_decision(record)
        return existing

    def commits_before(self, cursor: bytes) -> tuple[dict[bytes, int], bytes]:
        """Returns the commit timestamps (0 for an abort) of one page of the ids below `cursor`, and the next cursor
        (b"" after the last page)."""
        page = self.store.decisions_before(cursor)
        next_cursor = page[-1][0] if page else b""
        decisions = [decode_decision(record) for _, record in page]
        # The decisions that are not flushed yet join the page into whose range of ids they fall.
        decisions += [decision for txn, decision in self._recent.items() if next_cursor <= txn < cursor]
        return {decision.txn: decision.commit_ts for decision in decisions}, next_cursor

    def key(self, key: bytes) -> KeyRecord | None:
        """Returns the record of an idempotency key, unless it has expired."""
        existing = self._keys.get(key)
        if existing is None and (record := self.store.key(key)) is not None:
            existing = decode_key_record(record)
        return existing if existing is not None and existing.created_ts > self.watermarks.outcome_horizon else None

    def is_expired(self, txn: bytes) -> bool:
        """Returns whether a decision for this id may have been forgotten."""
        return ids.time_of(txn) <= self.watermarks.outcome_horizon

    def is_below_watermark(self, since: int) -> bool:
        """Returns whether records from the time `since` may have been forgotten. 0 means that no time was given."""
        return 0 < since <= self.watermarks.outcome_horizon

    def newest(self) -> int:
        """Returns the latest timestamp of any remembered decision or key, or 0."""
        recent = max(map(ids.time_of, self._recent), default=0)
        return max(self.store.newest(), recent, max((record.created_ts for record in self._keys.values()), default=0))

    def apply(self, entry: Entry) -> CoordinatorEntry | None:
        """Applies an entry and returns it decoded. Returns None for a no-op or a membership change."""
        assert entry.slot == self.applied + 1, "entries must arrive without gaps"
        self.decided = None
        self.applied = entry.slot
        self.epoch = max(self.epoch, entry.epoch)
        if entry.data.startswith(CONFIG_CHANGE_PREFIX):
            self._members = Configuration(entry.slot, decode_members(entry.data))
            return None
        if not entry.data:
            return None
        decoded = decode_coordinator_entry(entry.data)
        if isinstance(decoded, DecideTxn):
            self.seen_ts = max(self.seen_ts, decoded.commit_ts)
            self._on_decide(decoded)
        elif isinstance(decoded, DoneTxns):
            self._on_done(decoded)
        elif isinstance(decoded, ReserveTimestamps):
            reserved = max(self.watermarks.reserved, decoded.until)
            self.watermarks = CoordinatorWatermarks(reserved, self.watermarks.outcome_horizon)
        elif isinstance(decoded, FenceKey):
            self.seen_ts = max(self.seen_ts, decoded.created_ts)
            self._on_fence(decoded)
        else:  # ExpireDecisions
            horizon = max(self.watermarks.outcome_horizon, decoded.until)
            self.watermarks = CoordinatorWatermarks(self.watermarks.reserved, horizon)
            self._needs_gc = True
        return decoded  # type: ignore[no-any-return]

    def _on_decide(self, decision: DecideTxn) -> None:
        if self.decision(decision.txn) is not None or self.is_expired(decision.txn):
            return
        if decision.commit and decision.binding is not None:
            decision = self._take_key(decision, decision.binding)
        self.decided = self._recent[decision.txn] = decision
        self._decided.add(decision.txn)
        if decision.commit:
            self.unacknowledged[decision.txn] = decision

    def _take_key(self, decision: DecideTxn, binding: KeyBinding) -> DecideTxn:
        """Takes the key and returns the commit, or returns an abort if the key is taken already."""
        txn = decision.txn
        ts = decision.commit_ts
        if self.key(binding.key) is not None:
            return DecideTxn(txn, commit=False, commit_ts=0, participants=[], reason=KEY_TAKEN)
        self._keys[binding.key] = KeyRecord(
            txn, commit_ts=ts, created_ts=ts, digest=binding.digest, result=binding.result
        )
        return DecideTxn(txn, commit=True, commit_ts=ts, participants=decision.participants, reason="")

    def _on_fence(self, fence: FenceKey) -> None:
        """Fences the key or renews its fence, unless it is taken or its record may have expired."""
        existing = self.key(fence.key)
        if self.is_below_watermark(fence.since) or (existing is not None and existing.txn):
            return
        created_ts = max(fence.created_ts, existing.created_ts if existing is not None else 0)
        self._keys[fence.key] = KeyRecord(txn=b"", commit_ts=0, created_ts=created_ts)

    def _on_done(self, entry: DoneTxns) -> None:
        for txn in entry.txns:
            # A commit that is not flushed yet has no mark in the store that would have to be removed.
            if self.unacknowledged.pop(txn, None) is not None and txn not in self._recent:
                self._done[txn] = None

    def tick(self, now: int) -> None:
        """Flushes when that is due, and deletes a batch of expired records."""
        is_due = self.applied - self.store.applied >= FLUSH_ENTRIES or now - self._flushed_at >= FLUSH_TICKS
        if is_due:
            self._flushed_at = now
            with suppress(StoreBlocked):  # the changes stay in memory until the store is writable again
                self.flush()
        # The store deletes by the watermark that it has stored, so this waits for a flush.
        if self._needs_gc and self.store.applied == self.applied:
            with suppress(StoreBlocked):
                self._needs_gc = self.store.collect_garbage(GC_BATCH)

    def flush(self) -> None:
        """Writes all applied entries to the store. Raises StoreBlocked if it is not writable at the moment."""
        store = self.store
        if self.applied == store.applied:
            return
        try:
            store.begin()
            unacked = [txn for txn in self._recent if txn in self.unacknowledged]
            decided = ((txn, encode(decision)) for txn, decision in self._recent.items())
            store.put(decided, unacked, self._done, self.watermarks)
            store.put_keys((key, record.created_ts, encode(record)) for key, record in self._keys.items())
            if self._members is not None:
                store.set_members(*self._members)
            for slot in range(store.applied + 1, self.applied + 1):
                store.advance(slot, self.epoch)
            store.commit()
        except BaseException:
            store.rollback()
            raise
        self._recent.clear()
        self._done.clear()
        self._keys.clear()
        self._members = None
