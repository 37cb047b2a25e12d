"""A shard's leader cleans up after the rollback of a large transaction, which has released its locks at once.

The rollback only *discards* the transaction's spills (spilling.py). Their versions stay in the store until they are
*purged*: one spill in each tick, so that other users are not slowed down. Meanwhile, a read skips these versions, as a
snapshot does (snapshot_isolation.py). A write needs the current rows, so it first has the keys purged that it has
locked. If it cannot name its keys, as in a schema change, it waits for the whole table.

*Invariant*: no fragment writes a key that has discarded versions, and no schema change meets any.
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
            found = None if [] in prefixes else self._state.engine.discarded_keys(table, prefixes)
            if found is None:
                self._await_table(txn, table, callback)
                return True
            if found:
                self.purge_rows(PurgeRows(txn, table, found[:PURGED_KEYS]), callback)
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
                needs |= {id: [[]] for id in fragment.ddl.locked_ids if id in discarded}
            elif fragment.sql and not fragment.can_read_snapshot:
                for id, version in fragment.tables:
                    table = self._state.engine.table(id)
                    if id in discarded and table is not None and table.fits(version):  # a stale plan is refused
                        needs.setdefault(id, []).extend(_used_prefixes(fragment, table))
        return needs

    def _await_table(self, txn: bytes, table: int, callback: Callable[[], None]) -> None:
        self._awaited_tables[txn] = table, callback
        self._purge(table)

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
        for txn, (table, _) in list(self._awaited_tables.items()):
            if table in self._state.discarded:
                self._purge(table)
            elif txn in self._awaited_tables:  # otherwise an earlier one has just wounded it
                self._awaited_tables.pop(txn)[1]()

    def tick(self) -> None:
        """Purges one spill.

        Measured with three nodes on two cores: at full speed, that takes half the time, but the p99 of other users'
        writes is 800 ms instead of 80.
        """
        if self._state.discarded:
            self._purge(next(iter(self._state.discarded)))

    def _purge(self, table: int) -> None:
        if not self._is_purging:
            self._is_purging = True
            self._host.propose(encode(PurgeSpill(table, next(iter(self._state.discarded[table])))))


def _used_prefixes(fragment: Fragment, table: TableDef) -> Prefixes:
    """Returns the keys and key prefixes under which the fragment may use rows of the table."""
    locked = fragment.locked_keys(table.id)
    if table.is_inverted and fragment.batch and locked == [b""]:
        return fragment.batch  # it deletes the entries of these rows, whose keys begin with them
    types = [table.columns[position].type for position in table.primary_key]
    return [list(keys.decode(types, key)) for key in locked]
