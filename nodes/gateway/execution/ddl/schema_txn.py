"""Keeps the schema changes of one transaction, and publishes them at its commit.

A change is *spilled*: the user shards put it into their stores before the commit, as they do with the writes of a large
transaction. Savepoints and aborts undo these spills like those of rows. The transaction plans its later statements in a
`PrivateCatalog`, which has its changes.

Ids and versions come from a range that a transaction of its own has reserved on `s0`. So they are never used twice, and
`s0` is locked only for moments.
See docs/architecture/sql.md#schema-changes.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from nodes.gateway.catalog.private import PrivateCatalog
from nodes.gateway.execution.access import NO_OP, LockingAccess
from nodes.gateway.execution.multi_step import run_internal_txn
from nodes.gateway.execution.sequences import TxnSequences
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.sql.ddl.planner import PlannedChange, catalog_fragments
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock, LockMode
from nodes.sql.schema import CATALOG_TABLE, Change, EntryKind, TableDef
from nodes.sql.sequences import shard_of
from txstore.errors import StoreError

# If more statements may follow, a range has at least this many versions, and twice as many as were used so far.
MIN_RESERVED = 32
CATALOG_WAIT_TICKS = 40  # the longest that a reply waits for this node's catalog to have its change


class SchemaTxn:
    """The part of a transaction that concerns the catalog.

    It may use the catalog versions above `last_version` and up to `reserved`. The coroutines raise StalePlan, or the
    StoreError that the client should get.
    """

    def __init__(self, gateway: Services, access: LockingAccess, user: int) -> None:
        self.gateway = gateway
        self.access = access
        self.user = user
        self.sequences = TxnSequences(gateway.sequences, access, gateway.host)
        self.last_version = 0
        self.reserved = 0
        self._used = 0  # how many versions it has used

    @property
    def catalog(self) -> PrivateCatalog:
        """Returns the catalog with the transaction's changes so far."""
        return self.access.catalog or PrivateCatalog(self.gateway.catalog)

    @property
    def written(self) -> set[int]:
        """Returns the ids of the tables that statements other than schema changes have written."""
        return {table for _, table in self.access.written}

    def has_versions_for(self, planned: PlannedChange) -> bool:
        """Returns whether the change uses the next versions of the transaction's range.

        A table's versions must grow. So the range is of no use if one of the tables already has a later version.
        """
        if planned.fragment is None:
            return True
        is_newest = all(version <= self.last_version for _, version in planned.fragment.tables)
        return is_newest and planned.last_used == self.last_version and planned.change.version <= self.reserved

    async def reserve(self, planned: PlannedChange, is_alone: bool, deadline: int) -> None:
        """Reserves a new range with room for this change, by raising the version of `s0` in an internal transaction.

        A change that `is_alone` in its transaction gets no spare versions, because object ids have only 32 bits.
        """
        needed = planned.change.version - planned.last_used
        count = needed if is_alone else max(needed, MIN_RESERVED, 2 * self._used)
        ends = list[int]()  # the internal transaction may run several times, and the last run counts

        async def work(access: LockingAccess) -> None:
            ends.append(await self._change_catalog(access, Change(0), count, deadline))

        await run_internal_txn(self.gateway, self.user, deadline, work, self.access.session.priority)
        self.last_version = ends[-1] - count
        self.reserved = ends[-1]
        await wait_for_catalog(self.gateway, deadline)

    async def lock(self, planned: PlannedChange, deadline: int) -> None:
        """Takes the `contended_locks` of a change.

        Once the transaction has locked a sequence, it must advance that itself (`TxnSequences`). A step that fails may
        keep some of its locks, so each sequence gets a step of its own, whose outcome leaves no doubt. The definitions
        come last, so that a change which waits for a table's users does not keep a REVOKE waiting for them too.
        """
        if planned.fragment is None:
            return
        step = replace(NO_OP, revocation=planned.fragment.revocation)
        locks = planned.contended_locks
        changed = [] if planned.change.is_of_privileges else planned.fragment.tables
        entries = [self.catalog.table_of(id) for id, _ in changed]
        sequences = {entry.id: entry for entry in entries if entry is not None and entry.kind == EntryKind.SEQUENCE}
        if other_locks := [lock for lock in locks if not lock.is_on_definition and lock.table not in sequences]:
            await self._run_on_user_shards(replace(step, locks=other_locks), deadline)
        for sequence in sequences.values():
            await self.lock_sequence(sequence, step, deadline)
        if definition_locks := [lock for lock in locks if lock.is_on_definition]:
            await self._run_on_user_shards(replace(step, locks=definition_locks), deadline)

    async def lock_sequence(self, sequence: TableDef, step: Fragment, deadline: int) -> None:
        """Adds the lock on a sequence to the empty `step`, runs that, and lets the transaction advance the sequence."""
        locking = replace(step, locks=[Lock(sequence.id, b"", LockMode.X)])
        await self.access.run({shard_of(sequence, self.gateway.host.shards): [locking]}, deadline)
        self.sequences.adopt(sequence)

    async def lock_catalog(self, deadline: int) -> None:
        """Locks the catalog on `s0` against the commits and the reservations of all transactions, including its own."""
        await self.access.run({"s0": [replace(NO_OP, locks=[Lock(CATALOG_TABLE, b"", LockMode.S)])]}, deadline)

    async def spill(self, planned: PlannedChange, deadline: int) -> None:
        """Applies a change on the user shards and in the private catalog."""
        if planned.fragment is None:
            return
        change = planned.change
        catalog = self.catalog.after(change, planned.max_layer_bytes)
        self._used += change.version - self.last_version
        self.last_version = change.version
        await self._run_on_user_shards(planned.fragment, deadline)
        self.access.rename_modes(partial(_name_after, self.catalog, catalog))
        self.access.catalog = catalog
        for entry in change.put:
            if entry.kind == EntryKind.SEQUENCE and not change.is_of_privileges:
                self.sequences.adopt(entry)

    async def publish(self, deadline: int) -> None:
        """Runs the last steps before the commit: it stores the states of the sequences, and gives `s0` the net change.

        `s0` comes last, so that a change which waits for its table does not delay changes of other tables.
        """
        if parts := self.sequences.writes(self.catalog.table_of):
            try:
                await self.access.run(parts, deadline)
            except StalePlan:
                raise table_changed() from None
        if (change := self.catalog.net_change(self.written)).ids:
            await self._change_catalog(self.access, change, 1, deadline)

    async def _run_on_user_shards(self, fragment: Fragment, deadline: int) -> None:
        await self.access.run({shard: [fragment] for shard in self.gateway.host.shards.names}, deadline)

    async def _change_catalog(self, access: LockingAccess, change: Change, increase: int, deadline: int) -> int:
        """Sends `change` to `s0` as a step of `access`, and raises the catalog's version by `increase`. Returns the new
        version.

        `s0` refuses the step if another change has come first. It then waits for that version, and tries again. The
        refused step keeps its lock on the catalog, so no further change can get in between.
        """
        catalog = self.gateway.catalog
        while True:
            existing = [entry for id in change.ids if (entry := catalog.table_of(id)) is not None]
            stamped = replace(change, version=catalog.version + increase)
            try:
                await access.run({"s0": catalog_fragments(catalog.version, stamped, existing)}, deadline)
                return stamped.version
            except StalePlan as stale:
                version = stale.version
            await self.gateway.statements.catch_up(version, deadline)


async def wait_for_catalog(gateway: Services, deadline: int) -> None:
    """Waits briefly until this node's catalog has a committed change. It raises no error.

    Otherwise the client's next statement would be planned twice, and its first run would use up values of sequences.
    """
    with suppress(StoreError):
        await gateway.statements.refresh_catalog(min(deadline, gateway.host.now + CATALOG_WAIT_TICKS))


def _name_after(before: PrivateCatalog, after: PrivateCatalog, name: str) -> str | None:
    """Returns the name that an entry has after a change, or None if it is dropped.

    An entry whose table was copied keeps its name, but not its id.
    """
    old = before.table(name)
    new = None if old is None else after.table_of(old.id) or after.table(name)
    return None if new is None else new.name
