"""Runs schema changes within an interactive transaction (decision 018).

    each statement:  plan ── lock entries and names ── passes ── spill on the user shards ── private catalog
    the commit:      store the sequences ── give `s0` the net change ── two-phase commit

A change is *spilled*: the user shards put it into their stores before the commit, as they do with the writes of a large
transaction. Savepoints and aborts undo these spills like those of rows. The transaction plans its later statements in a
`PrivateCatalog`, which has its changes. A *pass* is a backfill over a table's existing rows (schema_changes.py).

Ids and versions come from a range that a transaction of its own has reserved on `s0`. So they are never used twice, and
`s0` is locked only for moments.

*Invariant*: a change is planned with a catalog that was current after the transaction had all of the change's locks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from nodes.gateway.base.errors import StalePlan, table_changed
from nodes.gateway.base.private_catalog import PrivateCatalog
from nodes.gateway.execution.access import NO_OP, LockingAccess
from nodes.gateway.execution.executor import Executor
from nodes.gateway.execution.multi_step import TxnBody, run_internal_txn
from nodes.gateway.execution.schema_changes import SchemaChanger, wait_for_catalog
from nodes.gateway.execution.sequences import TxnSequences
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.statements import decoded
from nodes.sql.ddl import truncation
from nodes.sql.ddl.passes import TablePass
from nodes.sql.ddl.planner import CatalogCommit, DdlPlan, Fill, catalog_fragments
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.plan import BoundStatement
from nodes.sql.prepare import refuse_locks_on_system_tables
from nodes.sql.schema import Change, EntryKind, Fragment, Lock, LockMode, OnCommit, SequenceState, TableDef, as_change
from nodes.sql.sequences import shard_of
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError
from txstore.protocol.classifier import is_truncate
from txstore.protocol.requests import Result, Results, Statement
from txstore.protocol.workload import COORDINATION_TABLES

# So many versions are kept in reserve, because a statement that finds too few is planned twice.
MIN_SPARE = 8
# The first range has this many versions. A later one has twice as many as the transaction has used, if that is more.
MIN_RESERVED = 32
SAVEPOINT = "ddl".ljust(64)  # no client can use so long a name


class TransactionalDdl:
    """Runs the schema changes of one transaction.

    It may use the catalog versions above `last_version` and up to `reserved`. `on_planned` gets the plan of each query
    that fills a new table. The coroutines raise the StoreError that the client should get.
    """

    def __init__(self, gateway: Services, access: LockingAccess, user: int) -> None:
        self.gateway = gateway
        self.access = access
        self.user = user
        self.sequences = TxnSequences(gateway.sequences, access, gateway.host)
        self.last_version = self.reserved = 0
        self._used = 0  # how many versions it has used
        self.on_planned: Callable[[list[BoundStatement]], None] = partial(refuse_locks_on_system_tables, user=user)

    @property
    def catalog(self) -> PrivateCatalog:
        """Returns the catalog with the transaction's changes so far."""
        return self.access.catalog or PrivateCatalog(self.gateway.catalog)

    @property
    def written(self) -> set[int]:
        """Returns the ids of the tables that statements other than schema changes have written."""
        return {table for _, table in self.access.written}

    async def run(self, statements: list[Statement], now_us: int, deadline: int) -> Results:
        """Runs DDL statements, and returns one result for each. If one fails, all are undone."""
        results: list[Result] = []
        # The savepoint also undoes a CREATE TABLE AS whose query stops at an advisory lock, so that it can run again.
        with self.access.atomic(SAVEPOINT):
            for number, statement in enumerate(statements):
                try:
                    changer = await self._change(statement, now_us, deadline)
                    if changer.fill is None:
                        results.append(Result(notices=changer.warnings))
                    else:
                        results.append(await self._fill(statement, changer.fill, now_us, deadline))
                except StoreError as error:
                    error.info.statement = number
                    raise
        return results

    async def run_grants(self, statements: list[Statement], now_us: int, deadline: int) -> None:
        """Makes one change of GRANTs that have the same context."""
        await self._change(statements[0], now_us, deadline, *statements[1:])

    async def _change(self, statement: Statement, now_us: int, deadline: int, *more: Statement) -> _TxnSchemaChanger:
        """Plans and makes one change, of this statement and any `more`. Returns the finished changer."""
        if self.reserved - self.last_version < MIN_SPARE and not is_truncate(statement.sql):
            await self.reserve(MIN_SPARE, deadline)
        self.access.note_context(statement.context)
        written = self.access.written
        changer = _TxnSchemaChanger(self, [statement, *more], deadline, statement.now_us or now_us)
        await changer.run(await self.access.with_verified_errors(changer.plan(), deadline), self.access)
        # What the passes have copied does not count as written, but what a TRUNCATE has deleted does.
        self.access.written = written | changer.deleted
        return changer

    async def _fill(self, statement: Statement, fill: Fill, now_us: int, deadline: int) -> Result:
        """Gives a table or a materialized view the rows of its query (decision 023)."""
        if fill.before:
            await self._change(replace(statement, sql=fill.before), now_us, deadline)
        insert = replace(statement, sql=fill.insert, context=fill.context, is_internal=False)
        executor = Executor(self.gateway, self.access, self.user, deadline)
        results = await executor.run_with_locks([insert], now_us, self.on_planned)
        (result,) = msgspec.msgpack.decode(msgspec.msgpack.encode(results), type=list[Result])
        if fill.after:
            await self._change(replace(statement, sql=fill.after), now_us, deadline)
        return replace(result, tag=f"SELECT {result.row_count}") if fill.is_new_table else replace(result, row_count=0)

    async def reserve(self, needed: int, deadline: int) -> None:
        """Reserves a new range of at least `needed` versions, by raising the version of `s0` in an internal
        transaction.
        """
        count = max(needed, MIN_RESERVED, 2 * self._used)
        ends = list[int]()  # the internal transaction may run several times, and the last run counts

        async def work(access: LockingAccess) -> None:
            ends.append(await self._change_catalog(access, Change(0), count, deadline))

        await run_internal_txn(self.gateway, self.user, deadline, work, self.access.session.priority)
        self.last_version = ends[-1] - count
        self.reserved = ends[-1]
        await wait_for_catalog(self.gateway, deadline)

    async def spill(self, fragment: Fragment, change: Change, deadline: int) -> None:
        """Applies `change`, which `fragment` carries, on the user shards and in the private catalog."""
        catalog = self.catalog.after(change)
        self._used += change.version - self.last_version
        self.last_version = change.version
        await self.on_user_shards(replace(fragment, spills_ddl=True), deadline)
        self.access.move_modes(partial(_name_after, self.catalog, catalog))
        self.access.catalog = catalog
        for entry in change.put:
            if entry.kind == EntryKind.SEQUENCE:
                self.sequences.adopt(entry)

    async def on_user_shards(self, fragment: Fragment, deadline: int) -> None:
        """Runs the fragment on every user shard, as one step."""
        await self.access.run({shard: [fragment] for shard in self.gateway.host.shards.names}, deadline)

    async def before_commit(self, deadline: int) -> None:
        """Runs the transaction's last steps: it drops the tables with ON COMMIT DROP, stores the states of its
        sequences, and gives `s0` the net change.
        """
        names = ", ".join([entry.sql_name for entry in self.catalog.own_entries if entry.on_commit == OnCommit.DROP])
        if names and (context := self.access.temp_context) is not None:
            await self._change(Statement(f"DROP TABLE {names} CASCADE", context=context), 0, deadline)
        if parts := self.sequences.writes(self.catalog.table_of):
            try:
                await self.access.run(parts, deadline)
            except StalePlan:
                raise table_changed() from None
        if (change := self.catalog.net_change(self.written)).ids:
            await self._change_catalog(self.access, change, 1, deadline)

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


class _TxnSchemaChanger(SchemaChanger):
    """Makes one change. Its staged entries and its passes belong to the transaction, which locks their tables."""

    def __init__(self, txn: TransactionalDdl, statements: list[Statement], deadline: int, now_us: int) -> None:
        # The statements lose `is_internal`, which would let a client library change reserved tables for its user. That
        # user could keep the transaction open, and the table's name locked.
        super().__init__(
            txn.gateway, [replace(statement, is_internal=False) for statement in statements], txn.user, deadline, now_us
        )
        self._txn = txn
        self.fill: Fill | None = None  # the query that fills its new table, according to its last plan
        self._sequences = txn.sequences
        self._request.empty_tables = txn.catalog.empty_tables(txn.written)
        self._request.may_delete = True
        self.deleted: set[tuple[str, int]] = set()  # what `_truncate` has added to `LockingAccess.written`
        self._locked: set[Lock] = set()
        self._min_version = 0  # the catalog's version after the last of these locks was granted

    async def plan(self, is_current: bool = False) -> DdlPlan:
        self._request.layer = self._txn.catalog.layer
        self._request.last_version = self._txn.last_version
        return await super().plan(is_current)

    async def _advance(self, change: DdlPlan, access: LockingAccess) -> bool:
        """Works as in the base class, but first gets enough versions and all locks, and runs the deferred checks
        that rely on the old definitions.
        """
        self.fill = change.fill
        if change.truncated:
            return await self._truncate(change, access)
        txn = self._txn
        fragment = change.commit.broadcast or NO_OP
        ddl = Change(0) if fragment.ddl is None else as_change(fragment.ddl)
        # The change needs a new range if it outgrows this one, or if one of its tables has a later version.
        if ddl.version > txn.reserved or any(version > txn.last_version for _, version in fragment.tables):
            await txn.reserve(len(ddl.put), self._deadline)
            return False
        if not self._min_version or not self._locked.issuperset(fragment.locks):
            self._refuse_coordination_tables(fragment.locks)
            await self._lock(fragment, ddl)
        if self._predates_locks(change):
            return False
        await access.with_verified_errors(self._run_pending_checks(set(ddl.ids), access), self._deadline)
        return await super()._advance(change, access)

    async def _truncate(self, change: DdlPlan, access: LockingAccess) -> bool:
        """Locks the tables of a TRUNCATE, and deletes their rows if they are few. Returns whether the change is
        complete.

        If they are many, the next plan replaces the tables.
        """
        shards = self._context.shards.names
        measurements = [truncation.measurement(stored) for stored in change.truncated]
        answers = await access.run(dict.fromkeys(shards, measurements), self._deadline)
        if not self._locked.issuperset(locks := [measurement.locks[0] for measurement in measurements]):
            await self._on_locked(locks)
        if self._predates_locks(change):
            return False
        # A shard returns [rows, bytes] for each table that is not empty there.
        sizes = [
            (position, row)
            for shard in shards
            for position, answer in enumerate(decoded(answers[shard]))
            for row in answer.rows
        ]
        rows = sum([row[0] for _, row in sizes])
        size = sum([row[1] for _, row in sizes])
        if rows > truncation.MAX_DELETED_ROWS or size > truncation.MAX_DELETED_BYTES:
            self._request.may_delete = False
            return False
        ids = {stored.table.id for stored in change.truncated}
        await access.with_verified_errors(self._run_pending_checks(ids, access), self._deadline)
        if deletions := [
            deletion for position in dict(sizes) for deletion in truncation.deletions(change.truncated[position])
        ]:
            await access.run(dict.fromkeys(shards, deletions), self._deadline)
            self.deleted = {(shard, deletion.tables[0][0]) for shard in shards for deletion in deletions}
        return True

    def _refuse_coordination_tables(self, locks: list[Lock]) -> None:
        """Raises NotSupported if a user's change would lock one of the COORDINATION_TABLES."""
        for lock in locks if self._user else []:
            if (entry := self._txn.catalog.table_of(lock.table)) and entry.name in COORDINATION_TABLES:
                message = f"a view of {entry.name} within a transaction, because its lock could stop everybody else"
                raise NotSupported(f"{message}: send the statement alone")

    async def _lock(self, fragment: Fragment, ddl: Change) -> None:
        """Takes the locks that the change's fragment names.

        Once the transaction has locked a sequence, it must advance that itself (`TxnSequences`). A step that fails may
        keep some of its locks, so each sequence gets a step of its own, whose outcome leaves no doubt.
        """
        txn = self._txn
        locks = fragment.locks
        step = replace(NO_OP, revocation=fragment.revocation)
        sequences = {
            id: entry for id in ddl.ids if (entry := txn.catalog.table_of(id)) and entry.kind == EntryKind.SEQUENCE
        }
        if other_locks := [lock for lock in locks if lock.table not in sequences]:
            await txn.on_user_shards(replace(step, locks=other_locks), self._deadline)
        for id, sequence in sequences.items():
            locking = replace(step, locks=[Lock(id, b"", LockMode.X)])
            await txn.access.run({shard_of(sequence, self._context.shards): [locking]}, self._deadline)
            txn.sequences.adopt(sequence)
        await self._on_locked(locks)

    def _predates_locks(self, change: DdlPlan) -> bool:
        """Returns whether the change was planned with a catalog from before its locks were granted."""
        return change.commit.catalog[0].catalog < self._min_version

    async def _on_locked(self, locks: list[Lock]) -> None:
        """Notes new locks, and refreshes the catalog, so that the next plan sees all that their last holders have
        changed.
        """
        await self._statements.refresh_catalog(self._deadline)
        self._locked.update(locks)
        self._min_version = self._gateway.catalog.version

    async def _run_pending_checks(self, ids: set[int], access: LockingAccess) -> None:
        """Runs the deferred checks that involve the entries with these ids, because they rely on the old definitions.

        One that holds now is done, because a later write that could violate it brings its own check. Raises BadRequest
        if one fails, or if deferred triggers wait for one of the tables.
        """
        for name in {event.table for event in access.events}:
            if (entry := self._txn.catalog.table(name)) is not None and entry.id in ids:
                message = f'cannot change the schema because table "{entry.local_name}" has pending trigger events'
                raise BadRequest(message, sqlstate="55006", detail={"hint": "Run SET CONSTRAINTS ALL IMMEDIATE first."})
        try:
            await self._reads(access).check([check for check in access.deferred if _relies_on(check, ids)])
        except ConstraintViolation as error:
            table = error.info.detail["table"]
            hint = "Satisfy the deferred constraint before the schema change."
            message = f'cannot change the schema because table "{table}" has pending trigger events'
            raise BadRequest(message, sqlstate="55006", detail={"more": error.info.message, "hint": hint}) from None
        access.deferred = [check for check in access.deferred if not _relies_on(check, ids)]

    async def _apply(self, commit: CatalogCommit, access: LockingAccess) -> None:
        if (fragment := commit.broadcast) is not None and fragment.ddl is not None:
            await self._txn.spill(fragment, as_change(fragment.ddl), self._deadline)

    async def _stage(self, commit: CatalogCommit, access: LockingAccess) -> None:
        await self._apply(commit, access)

    async def _lock_entries(self, commit: CatalogCommit, access: LockingAccess) -> None:
        """Does nothing, because `_advance` has taken these locks."""

    async def _backfill(self, backfill: TablePass, access: LockingAccess) -> None:
        await super()._backfill(replace(backfill, is_online=False, is_private=True), access)

    async def _run_internal_txn(self, work: TxnBody, priority: bytes = b"") -> None:
        """Runs `work` within the client's transaction, and not in one of its own."""
        with self._txn.access.atomic():  # a page that is too large must be undone, because a smaller one follows
            await work(self._txn.access)

    async def _read_last_values(self, sequences: list[TableDef]) -> None:
        with self._gateway.sequences.inherit_priority([sequence.id for sequence in sequences], self._txn.access):
            await super()._read_last_values(sequences)

    async def _locked_state(self, sequence: TableDef, access: LockingAccess) -> SequenceState:
        return await self._sequences.take(sequence, 0, self._deadline, self._lock_timeout_ms)


def _name_after(before: PrivateCatalog, after: PrivateCatalog, name: str) -> str | None:
    """Returns the name that an entry has after a change, or None if it is dropped.

    An entry whose table was copied keeps its name, but not its id.
    """
    old = before.table(name)
    new = None if old is None else after.table_of(old.id) or after.table(name)
    return None if new is None else new.name


def _relies_on(check: ConstraintCheck, ids: set[int]) -> bool:
    return not ids.isdisjoint([check.constraint.id, check.child.table.id, check.parent.table.id])
