"""A shard's leader cleans up after the rollback of a large transaction, which has released its locks at once.

The rollback only *discards* the transaction's spills (spilling.py). Their versions stay in the store until they are
*purged*: one spill at a time, with pauses in which other users are served. Meanwhile, a read skips these versions, as
a snapshot does (snapshot_isolation.py). A write needs the current rows, so it first has the keys purged that it has
locked. If it cannot name its keys, it waits for the whole table. So does a schema change that adds a constraint, which
the store would apply to the versions that a purge restores.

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
from nodes.sql.schema import TableDef

FIRST_PAUSE_TICKS = 20  # after a rollback, those who have waited for its locks go first
# The pause after a spill is this many times the ticks that its entry took, plus one. So a busy shard purges slowly.
PAUSE_FACTOR = 4
PURGED_KEYS = 1_000  # limits one PurgeRows entry

Prefixes = list[list[Any]]  # the values of keys or key prefixes; an empty prefix stands for the whole table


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
        # These two are by the id of the waiting transaction.
        self._awaited_tables: dict[bytes, tuple[int, Callable[[], None]]] = {}
        self._awaited_rows: dict[bytes, Callable[[], None]] = {}

    def delays_locks(self, txn: bytes, fragments: Sequence[Fragment], callback: Callable[[], None]) -> bool:
        """Returns whether the fragments must wait for a whole table. They do that before they lock it, so that they
        hold up nobody else.
        """
        for table, prefixes in self._needs(fragments).items():
            if [] in prefixes:
                self._await_table(txn, table, callback)
                return True
        return False

    def delays_evaluation(self, txn: bytes, fragments: Sequence[Fragment], callback: Callable[[], None]) -> bool:
        """Returns whether the fragments, which have their locks, must wait for a purge. Raises StoreBlocked."""
        for table, prefixes in self._needs(fragments).items():
            self._state.flush_spills()
            in_way = None if [] in prefixes else self._state.engine.discarded_keys(table, prefixes)
            if in_way is None:
                self._await_table(txn, table, callback)
                return True
            if in_way:
                self.purge_rows(PurgeRows(txn, table, in_way[:PURGED_KEYS]), callback)
                return True
        return False

    def purge_rows(self, entry: PurgeRows, callback: Callable[[], None]) -> None:
        """Proposes the entry, and calls `callback` when it is applied."""
        self._awaited_rows[entry.txn] = callback
        self._host.propose(encode(entry))

    def _needs(self, fragments: Sequence[Fragment]) -> dict[int, Prefixes]:
        """Returns where the fragments must find no discarded versions, in the tables that have any."""
        discarded = self._state.discarded
        needs: dict[int, Prefixes] = {}
        for fragment in fragments if discarded else ():
            if fragment.ddl is not None:
                for new in fragment.ddl.put:
                    if new.id in discarded and not _takes_all_rows(new, self._state.engine.table(new.id)):
                        needs[new.id] = [[]]
            elif fragment.sql and not fragment.can_read_snapshot:
                for id, version in fragment.tables:
                    table = self._state.engine.table(id)
                    if id in discarded and table is not None and table.fits(version):  # a stale plan is refused
                        needs.setdefault(id, []).extend(_used_prefixes(fragment, table))
        return needs

    def _await_table(self, txn: bytes, table: int, callback: Callable[[], None]) -> None:
        self._awaited_tables[txn] = table, callback
        self.purge(table)

    def cancel(self, txn: bytes) -> None:
        """Ends the wait of a transaction, if it has one."""
        self._awaited_tables.pop(txn, None)
        self._awaited_rows.pop(txn, None)

    def on_applied(self, entry: PurgeSpill | PurgeRows) -> None:
        """Resumes the transactions that have waited for this entry. An awaited table is purged at full speed."""
        if isinstance(entry, PurgeRows):
            if entry.txn in self._awaited_rows:
                self._awaited_rows.pop(entry.txn)()
            return
        self._is_purging = False
        self._pause_ticks = PAUSE_FACTOR * (self._host.now - self._proposed_at + 1)
        if not self._state.discarded:
            self._pause_ticks = FIRST_PAUSE_TICKS
        for txn, (table, _) in list(self._awaited_tables.items()):
            if table in self._state.discarded:
                self.purge(table)
            elif txn in self._awaited_tables:  # otherwise an earlier one has just wounded it
                self._awaited_tables.pop(txn)[1]()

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
            self._host.propose(encode(PurgeSpill(table, next(iter(self._state.discarded[table])))))


def _takes_all_rows(new: TableDef, old: TableDef | None) -> bool:
    """Returns whether the store accepts every row of a table's `old` definition under the `new` one."""
    if old is None or not {check.expression for check in old.checks} >= {check.expression for check in new.checks}:
        return False
    return all(
        old.columns[position].not_null if position < len(old.columns) else column.missing_value is not None
        for position, column in enumerate(new.columns)
        if column.not_null
    )


def _used_prefixes(fragment: Fragment, table: TableDef) -> Prefixes:
    """Returns the keys and key prefixes under which the fragment may use rows of the table."""
    locked = fragment.locked_keys(table.id)
    if table.is_inverted and fragment.batch and locked == [b""]:
        return fragment.batch  # it deletes the entries of these rows, whose keys begin with them
    types = [table.columns[position].type for position in table.primary_key]
    return [list(keys.decode(types, key)) for key in locked]
