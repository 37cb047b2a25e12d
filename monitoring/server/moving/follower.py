"""Applies the source's transactions to the store.

*Invariants*:

- A transaction of the store has whole transactions of the source, in their order, and the position after the last one.
  It lacks only their unfit rows, which it saves with that position.
- The slot is told only a position that the store has committed. So a slot beyond the store's position means a loss.
"""

from __future__ import annotations

import time
from copy import deepcopy

from msgspec.structs import replace

from monitoring.server.moving import writing
from monitoring.server.moving.changes import Change, Truncate
from monitoring.server.moving.record import Plan, Record
from monitoring.server.moving.source import schema_watch
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.stream import Begin, ChangeStream, Commit, Reached
from monitoring.server.moving.unfit import UnfitTables
from txstore.client import Transaction
from txstore.protocol.requests import MAX_TIMEOUT_MS

COLLECT_S = 0.25  # a batch waits this long for more transactions, because each commit also checks the source's schema
IDLE_SAVE_S = 2.0  # a position without changes is saved this often, so that the source can free its log
CHUNK_CHANGES = 5_000
CHUNK_BYTES = 4 << 20
NO_LIMIT = 1 << 64  # is above every LSN


class _Chunk:
    """The changes that were read but not yet sent to the store."""

    def __init__(self) -> None:
        self.changes: list[Change | Truncate] = []
        self._size_bytes = 0

    def add(self, change: Change | Truncate) -> None:
        self.changes.append(change)
        if isinstance(change, Change):
            rows = filter(None, (change.old, change.new))
            self._size_bytes += sum(len(value) for row in rows for value in row.values() if value)

    @property
    def is_full(self) -> bool:
        return len(self.changes) >= CHUNK_CHANGES or self._size_bytes >= CHUNK_BYTES


class Follower:
    """Follows a stream from the position in the record's state, which it advances with each commit.

    After an error, it raises that error for each further batch. `current_at` is the time, on this host's clock, up to
    which the store is known to have the source's commits.
    """

    def __init__(self, record: Record, control: Connection, stream: ChangeStream, plan: Plan) -> None:
        self.current_at = time.time()
        self._record = record
        self._control = control
        self._stream = stream
        self._plan = plan
        self._clock_offset_s = _clock_offset_s(control)
        self._read_lsn = record.state.lsn  # all commits below this have been read
        self._begin: Begin | None = None  # that of the source's transaction which is being read
        self._saved_at = 0.0
        self._failure: Exception | None = None

    def apply_batch(self, until_lsn: int = NO_LIMIT) -> None:
        """Applies what arrives within a moment, but no transaction that has committed at or above `until_lsn`."""
        if self._failure is not None:
            # The stream is past the changes of the failed batch, so the next position would skip them.
            raise self._failure
        try:
            self._apply_batch(until_lsn)
        except Exception as error:
            self._failure = error
            raise

    def _apply_batch(self, until_lsn: int) -> None:
        deadline = time.monotonic() + COLLECT_S
        chunk = self._read_chunk(until_lsn, deadline)
        is_due = self._read_lsn >= until_lsn or time.monotonic() >= self._saved_at + IDLE_SAVE_S
        if not chunk.changes and not is_due:
            return
        unfit = deepcopy(self._record.state.unfit)
        # Only the nodes' `txn_timeout_ms` limits its time.
        with self._record.cluster.transaction(timeout=MAX_TIMEOUT_MS / 1000) as txn:
            self._write(txn, chunk, unfit)
            while self._is_within_transaction(until_lsn):
                # The deadline has passed, so the chunk ends with this transaction of the source.
                self._write(txn, self._read_chunk(until_lsn, 0.0), unfit)
            # Decoding shows no DDL, so only this check keeps rows from being applied under an outdated schema.
            schema_watch.check_schema(self._control, self._plan.fingerprints)
            state = replace(self._record.state, lsn=self._read_lsn, unfit=unfit)
            txn.submit([self._record.guard(), self._record.saving(state)])
        self._record.state = state
        self._saved_at = time.monotonic()
        self._stream.acknowledge(state.lsn)

    def _write(self, txn: Transaction, chunk: _Chunk, unfit: UnfitTables) -> None:
        if chunk.changes:
            writing.apply_changes(txn, self._record.database, chunk.changes, unfit)

    def _is_within_transaction(self, until_lsn: int) -> bool:
        return self._begin is not None and self._begin.commit_lsn < until_lsn

    def _read_chunk(self, until_lsn: int, deadline: float) -> _Chunk:
        """Reads until the chunk is full. Between two transactions, it also stops at `until_lsn` or at the deadline."""
        chunk = _Chunk()
        while not chunk.is_full:
            remaining_s = deadline - time.monotonic()
            if self._is_within_transaction(until_lsn):
                remaining_s = COLLECT_S
            elif self._read_lsn >= until_lsn or remaining_s <= 0:
                break
            match self._stream.read(remaining_s):
                case Begin() as begin:
                    self._begin = begin
                    self._read_lsn = max(self._read_lsn, begin.commit_lsn)
                    if not chunk.changes:
                        self.current_at = begin.committed_at + self._clock_offset_s
                case Commit(end_lsn):
                    self._begin = None
                    self._read_lsn = end_lsn
                case Reached(lsn):
                    self._read_lsn = max(self._read_lsn, lsn)
                case Change() as change if self._is_new(change.table.oid):
                    chunk.add(change)
                case Truncate(tables):
                    if newer := tuple(table for table in tables if self._is_new(table.oid)):
                        chunk.add(Truncate(newer))
        if not chunk.changes and self._begin is None:
            self.current_at = time.time()
        return chunk

    def _is_new(self, table_oid: int) -> bool:
        """Returns False if the table was copied from a snapshot that already has the transaction."""
        assert self._begin is not None, "a change belongs to a transaction"
        return self._begin.commit_lsn >= self._record.state.copied_at.get(table_oid, 0)


def _clock_offset_s(control: Connection) -> float:
    """Returns how far this host's clock is ahead of the source's."""
    with source_errors():
        ((source_time,),) = control.execute("SELECT date_part('epoch', clock_timestamp())").fetchall()
    return time.time() - float(source_time)
