"""A shard's leader cleans up after the rollback of a large transaction, which has released its locks at once.

The rollback only *discards* the transaction's spills (spilling.py). Their versions stay in the store until they are
*purged*: one spill at a time, with pauses in which other users are served. Meanwhile, a read skips these versions, as
a snapshot does (snapshot_isolation.py). A write needs the current rows, so it first has the keys purged that it has
locked. One that would have to search for its keys is refused as too large. The gateway then finds them with a read.

A schema change does not wait either. Its constraints were checked on a read, which sees what a purge will restore.

*Invariant*: no fragment writes a key that has discarded versions, and the versions before these fit their table.
See docs/architecture/transactions.md#large-transactions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from nodes.core.host import Host
from nodes.core.txn.entries import PurgeRows, PurgeSpill, encode
from nodes.core.txn.participant.state import ShardState
from nodes.sql import keys
from nodes.sql.fragments import Fragment
from txstore.errors import TooLarge

FIRST_PAUSE_TICKS = 20  # after a rollback, those who have waited for its locks go first
# The pause after a spill is this many times the ticks that its entry took, plus one. So a busy shard purges slowly.
PAUSE_FACTOR = 4
PURGED_KEYS = 1_000  # limits one PurgeRows entry

Prefixes = list[list[Any]]  # the values of keys, of key prefixes, or of the pointers of index entries


class Purger:
    """Proposes the PurgeSpill and PurgeRows entries of one leadership, and lets transactions wait for them.

    A transaction waits for one thing at a time, and its `callback` must then ask again.
    """

    def __init__(self, state: ShardState, host: Host) -> None:
        self._state = state
        self._host = host
        self._is_purging = False  # a PurgeSpill is in flight
        self._proposed_at = 0  # the tick of the last PurgeSpill
        self._pause_ticks = FIRST_PAUSE_TICKS  # what is left of the current pause
        self._awaited_rows: dict[bytes, Callable[[], None]] = {}  # by the id of the waiting transaction

    def delays_evaluation(self, txn: bytes, fragments: Sequence[Fragment], callback: Callable[[], None]) -> bool:
        """Returns whether the fragments, which have their locks, must wait for a purge. Raises StoreBlocked, or
        TooLarge if they may use too many rows to find the discarded ones.
        """
        for (table, are_pointers), prefixes in self._needs(fragments).items():
            self._state.flush_spills()
            in_way = None if [] in prefixes else self._state.engine.discarded_keys(table, prefixes, are_pointers)
            if in_way is None:
                raise TooLarge("the statement searches rows that are being cleaned up after a rollback: repeat it")
            if in_way:
                self.purge_rows(PurgeRows(txn, table, in_way[:PURGED_KEYS]), callback)
                return True
        return False

    def purge_rows(self, entry: PurgeRows, callback: Callable[[], None]) -> None:
        """Proposes the entry, and calls `callback` when it is applied."""
        self._awaited_rows[entry.txn] = callback
        self._host.propose(encode(entry))

    def _needs(self, fragments: Sequence[Fragment]) -> dict[tuple[int, bool], Prefixes]:
        """Returns where the fragments must find no discarded versions, by table and by whether these are pointers. An
        empty prefix stands for the whole table.
        """
        needs: dict[tuple[int, bool], Prefixes] = {}
        for fragment in fragments:
            for id, version in fragment.tables if fragment.sql and not fragment.can_read_snapshot else ():
                table = self._state.engine.table(id)
                if id not in self._state.discarded or table is None or not table.fits(version):
                    continue  # a stale plan is refused anyway
                locked = fragment.locked_keys(id)
                if fragment.batch and not fragment.point:  # see `pointer_deletions` in nodes/sql/gather/changes.py
                    needs.setdefault((id, True), []).extend(fragment.batch)
                else:
                    types = [table.columns[position].type for position in table.primary_key]
                    needs.setdefault((id, False), []).extend([list(keys.decode(types, key)) for key in locked])
        return needs

    def cancel(self, txn: bytes) -> None:
        """Ends the wait of a transaction, if it has one."""
        self._awaited_rows.pop(txn, None)

    def on_applied(self, entry: PurgeSpill | PurgeRows) -> None:
        """Resumes the transaction that has waited for these rows, or begins the pause after a spill."""
        if isinstance(entry, PurgeRows):
            if entry.txn in self._awaited_rows:
                self._awaited_rows.pop(entry.txn)()
            return
        self._is_purging = False
        self._pause_ticks = PAUSE_FACTOR * (self._host.now - self._proposed_at + 1)
        if not self._state.discarded:
            self._pause_ticks = FIRST_PAUSE_TICKS

    def tick(self) -> None:
        """Purges one spill after each pause."""
        if not self._state.discarded:
            return
        if self._pause_ticks:
            self._pause_ticks -= 1
        else:
            self.purge(next(iter(self._state.discarded)))

    def purge(self, table: int) -> None:
        """Proposes to purge one discarded spill of the table, unless such an entry is in flight."""
        if not self._is_purging:
            self._is_purging = True
            self._proposed_at = self._host.now
            self._host.propose(encode(PurgeSpill(table)))
