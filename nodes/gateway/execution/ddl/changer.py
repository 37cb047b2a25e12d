"""Makes one schema change within a transaction (docs/architecture/sql.md#schema-changes).

    plan ── reserve versions ── lock entries and names ── backfills ── spill on the user shards

The versions and ids of new entries are *reserved* on `s0`, so that no other change gets them. To *spill* a change is to
apply it before the commit, for this transaction alone (schema_txn.py).

A change with a backfill goes through these stages twice. The first time, it only creates the *staged* entries to which
the backfill writes (backfills.py).

*Invariant*: a change is planned with a catalog that was current after the transaction had all of the change's locks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.execution.access import LockingAccess
from nodes.gateway.execution.ddl.backfills import Backfiller
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.ddl.vacating import vacate
from nodes.gateway.execution.multi_step import run_internal_txn
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads
from nodes.gateway.execution.statements import Rows, decoded
from nodes.gateway.failures.errors import StalePlan, table_changed
from nodes.postgres.ddl.changes import PlanDdl
from nodes.sql.conversion import UNCONVERTED
from nodes.sql.ddl import truncation
from nodes.sql.ddl.planner import DdlPlan, DdlRequest
from nodes.sql.fragments import Fragment
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.locks import Lock
from nodes.sql.prepare import RESERVED_PREFIX, check_reserved_table, may_be_stale
from nodes.sql.schema import TableDef
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, StoreError, TooLarge
from txstore.protocol.requests import Statement
from txstore.protocol.workload import COORDINATION_TABLES, SYSTEM_PREFIX

CLEAN_UP_TICKS = 200  # the time allowed for dropping staged entries
Stage = Callable[[DdlPlan], Awaitable[bool]]  # it returns whether the work is complete, or else needs a new plan


def ddl_request(
    gateway: Services, statements: list[Statement], now_us: int, deadline: int, *, is_alone: bool
) -> DdlRequest:
    """Returns the request for one change of these statements, which get the settings of the first one."""
    host = gateway.host
    first = statements[0]
    # The job's id begins with the time after which others may drop its staged entries (`has_expired`).
    until_ms = host.clock_ms() + (deadline - host.now + CLEAN_UP_TICKS) * TICK_MS
    return DdlRequest(
        [statement.sql for statement in statements],
        host.shards,
        now_us,
        job_id=f"{until_ms * 1000}-{gateway.statements.seed().hex()[-16:]}",
        times=first.times,
        session=first.session,
        context=first.context,
        lock_timeout_ms=first.lock_timeout_ms,
        is_restore=first.is_restore,
        # `is_internal` lets a client library change reserved tables for its user. In a longer transaction, that user
        # could keep the table's name locked.
        is_internal=is_alone and all(statement.is_internal for statement in statements),
        is_alone=is_alone,
    )


async def commit_internal_change(
    gateway: Services, request: DdlRequest, deadline: int, priority: bytes = b""
) -> DdlPlan:
    """Makes a change of the gateway itself in a transaction of its own. Returns the plan that it has carried out.

    It runs as the user 0, which stands for the cluster. See `run_internal_txn` for `priority` and the errors.
    """
    plans = list[DdlPlan]()  # the transaction may run several times, and the last run counts

    async def work(access: LockingAccess) -> None:
        txn = SchemaTxn(gateway, access, user=0)
        plans.append(await SchemaChanger(txn, request, deadline).run())
        await txn.publish(deadline)

    await run_internal_txn(gateway, 0, deadline, work, priority)
    return plans[-1]


class SchemaChanger:
    """Plans and makes the change of one `request`. The coroutines raise the StoreError that the client should get."""

    def __init__(self, txn: SchemaTxn, request: DdlRequest, deadline: int) -> None:
        self.txn = txn
        self.request = request
        self.deadline = deadline
        self.backfiller = Backfiller(txn, request, deadline)
        self.deleted: set[tuple[str, int]] = set()  # what `_truncate` has added to `LockingAccess.written`
        self._gateway = txn.gateway
        self._access = txn.access
        self._locked: set[Lock] = set()
        self._min_version = 0  # the catalog's version after the last of these locks was granted
        self._holds_catalog = False
        request.empty_tables = txn.catalog.empty_tables(txn.written)

    async def run(self) -> DdlPlan:
        """Makes the whole change, and returns its last plan."""
        return await self.repeat(self.advance)

    async def repeat(self, stage: Stage, first_plan: DdlPlan | None = None) -> DdlPlan:
        """Passes one plan after the other to `stage`, until that returns True. Returns the last one.

        It begins with `first_plan`, if the caller has one.
        """
        self._access.session.lock_timeout_ms = self.request.lock_timeout_ms
        plan = first_plan or await self._verified_plan()
        while True:
            # With this lock, a reservation would wait for ever. The client's retry begins without it.
            if self._holds_catalog and plan.planned.fragment is not None:
                raise table_changed()
            version = -1  # the catalog version of a shard that has refused the plan
            try:
                if await stage(plan):
                    return plan
            except StalePlan as stale:
                version = stale.version
            if version >= 0:
                await self._gateway.statements.catch_up(version, self.deadline)
            plan = await self._verified_plan()

    async def advance(self, plan: DdlPlan) -> bool:
        """Carries out the next stage. Returns True if the change is complete, and False if it must be planned again."""
        if plan.truncated:
            return await self._truncate(plan)
        if plan.vacated is not None and not self._locked:  # nobody must queue behind this wait
            await vacate(self._gateway, plan.vacated, self.deadline)
        if not await self.secure(plan):
            return False
        await self._access.with_verified_errors(self._run_pending_checks(set(plan.planned.change.ids)), self.deadline)
        if plan.planned.fragment is None and self.request.is_alone:
            return await self._hold_catalog(plan)
        if not plan.needs_staging:
            still_fits = await self._access.with_verified_errors(self._read_rows(plan), self.deadline)
            if not still_fits:
                return False
        await self.txn.spill(plan.planned, self.deadline)
        return not plan.needs_staging

    async def secure(self, plan: DdlPlan) -> bool:
        """Gets the versions and the locks that the plan needs. Returns whether it is still valid with them."""
        planned = plan.planned
        locks = planned.contended_locks
        self._refuse_coordination_tables(plan)
        if not self.txn.has_versions_for(planned):
            await self.txn.reserve(planned, self.request.is_alone, self.deadline)
        # Even a change without locks needs a current catalog, to be sure that it has nothing to do.
        if not self._min_version or not self._locked.issuperset(locks):
            await self.txn.lock(planned, self.deadline)
            await self._on_locked(locks)
        return self.txn.has_versions_for(planned) and not self._predates_locks(plan)

    async def _hold_catalog(self, plan: DdlPlan) -> bool:
        """Keeps all other changes from committing before this one, which has nothing to do. Returns whether the plan is
        still valid.

        CREATE INDEX IF NOT EXISTS, for example, locks no entry, but its index must still exist at its commit. A longer
        transaction cannot do this, because it would hold up all changes.
        """
        if not self._holds_catalog:
            await self.txn.lock_catalog(self.deadline)
            self._holds_catalog = True
            await self._on_locked([])
        return not self._predates_locks(plan)

    async def _verified_plan(self) -> DdlPlan:
        return await self._access.with_verified_errors(self._plan(), self.deadline)

    async def _plan(self, is_current: bool = False) -> DdlPlan:
        """Plans the change in a worker process.

        An outdated catalog may cause an error. So unless the catalog `is_current`, it refreshes that and plans again
        before it reports one.
        """
        request = self.request
        statements = self._gateway.statements
        request.shards = self._gateway.host.shards
        request.layer = self.txn.catalog.layer
        request.last_version = self.txn.last_version
        plan: DdlPlan | None = None
        try:
            plan = await self._plan_converted()
        except StoreError as error:
            if is_current or not may_be_stale(error):
                raise
        if plan is None:
            await statements.refresh_catalog(self.deadline)
            return await self._plan(is_current=True)
        if plan.unread_sequences:
            await self._read_last_values(plan.unread_sequences)
            return await self._plan(is_current)
        reserved_prefix = SYSTEM_PREFIX if request.is_internal else RESERVED_PREFIX
        for name in plan.changed:
            if request.is_restore or name.startswith(reserved_prefix):
                check_reserved_table(name, self.txn.user)
        return plan

    async def _plan_converted(self) -> DdlPlan:
        """Has a worker plan the change, once the entries that it needs are converted (conversion.py)."""
        statements = self._gateway.statements
        while True:
            try:
                plan: DdlPlan = await statements.compute(PlanDdl(self.request), self.txn.user, self.deadline)
            except StoreError as error:
                if UNCONVERTED not in error.info.detail:
                    raise
                unconverted = error.info
            else:
                return plan
            await statements.wait_for_conversion(unconverted, self.deadline)

    def _refuse_coordination_tables(self, plan: DdlPlan) -> None:
        """Raises NotSupported if a user's change would lock one of the COORDINATION_TABLES for more than a moment.

        Users cannot alter these tables, so only a change that builds on one locks it, such as CREATE VIEW.
        """
        if not self.txn.user or (self.request.is_alone and plan.fill is None):
            return
        for lock in plan.planned.contended_locks:
            if (entry := self.txn.catalog.table_of(lock.table)) and entry.name in COORDINATION_TABLES:
                message = f"a view of {entry.name} within a transaction, because its lock could stop everybody else"
                raise NotSupported(f"{message}: send the statement alone")

    async def _on_locked(self, locks: list[Lock]) -> None:
        """Notes new locks, and refreshes the catalog, so that the next plan sees all that their last holders have
        changed.
        """
        await self._gateway.statements.refresh_catalog(self.deadline)
        self._locked.update(locks)
        self._min_version = self._gateway.catalog.version

    def _predates_locks(self, plan: DdlPlan) -> bool:
        """Returns whether an entry may have changed between the plan and the moment when its locks were granted."""
        planned_at = plan.planned.catalog_version
        # A reservation changes no entry. So if nothing but its own has come in between, one plan is enough.
        has_only_reserved = (planned_at, self._min_version) == (self.txn.last_version, self.txn.reserved)
        return planned_at < self._min_version and not has_only_reserved

    # -- existing rows

    async def _read_rows(self, plan: DdlPlan) -> bool:
        """Runs the backfills, and reads the sequences that get new limits. Returns whether the plan is still valid."""
        if not await self.backfiller.run_locked(plan.passes):
            return False
        last_values = dict(self.request.last_values)
        for sequence in plan.narrowed_sequences:  # these are locked by now, so their values are final
            await self._read_last_value(sequence)
        return last_values == self.request.last_values

    async def _read_last_values(self, sequences: list[TableDef]) -> None:
        """Reads the sequences' last values for the next plan. If one has changed, it refreshes the catalog instead."""
        ids = [sequence.id for sequence in sequences]
        with suppress(StalePlan), self._gateway.sequences.inherit_priority(ids, self._access):
            for sequence in sequences:
                await self._read_last_value(sequence)
            return
        await self._gateway.statements.refresh_catalog(self.deadline)

    async def _read_last_value(self, sequence: TableDef) -> None:
        state = await self.txn.sequences.take(sequence, 0, self.deadline, self.request.lock_timeout_ms)
        self.request.last_values[sequence.id] = state.last_value

    async def _truncate(self, plan: DdlPlan) -> bool:
        """Locks the tables of a TRUNCATE, and deletes their rows if they are few. Returns whether the change is
        complete.

        If they are many, the next plan replaces the tables.
        """
        access = self._access
        shards = self._gateway.host.shards.names
        measurements = [truncation.measurement(stored) for stored in plan.truncated]
        if (answers := await self._try_on_all_rows(measurements)) is None:
            return False
        if not self._locked.issuperset(locks := [measurement.locks[0] for measurement in measurements]):
            await self._on_locked(locks)
        if self._predates_locks(plan):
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
            self.request.may_delete = False
            return False
        ids = {stored.table.id for stored in plan.truncated}
        await access.with_verified_errors(self._run_pending_checks(ids), self.deadline)
        if deletions := [
            deletion for position in dict(sizes) for deletion in truncation.deletions(plan.truncated[position])
        ]:
            if await self._try_on_all_rows(deletions) is None:
                return False
            emptied = [id for deletion in deletions for id, _ in deletion.tables[:1]]
            self.deleted = {(shard, id) for shard in shards for id in emptied}
        return True

    async def _try_on_all_rows(self, fragments: list[Fragment]) -> Rows | None:
        """Runs a step of a TRUNCATE on all shards. Returns None if one refuses it, because a table or an index still
        has the rows of a large rollback. The next plan then replaces the tables.
        """
        try:
            return await self._access.run(dict.fromkeys(self._gateway.host.shards.names, fragments), self.deadline)
        except TooLarge as error:
            if error.info.sqlstate != TooLarge.sqlstate or self._access.has_ended:
                raise
        self.request.may_delete = False
        return None

    async def _run_pending_checks(self, ids: set[int]) -> None:
        """Runs the deferred checks that involve the entries with these ids, because they rely on the old definitions.

        One that holds now is done, because a later write that could violate it brings its own check. Raises BadRequest
        if one fails, or if deferred triggers wait for one of the tables.
        """
        access = self._access
        for name in {event.table for event in access.events}:
            if (entry := self.txn.catalog.table(name)) is not None and entry.id in ids:
                message = f'cannot change the schema because table "{entry.local_name}" has pending trigger events'
                raise BadRequest(message, sqlstate="55006", detail={"hint": "Run SET CONSTRAINTS ALL IMMEDIATE first."})
        shards = ShardReads(self._gateway.statements, access, self.txn.user, self.deadline)
        try:
            await shards.check([check for check in access.deferred if _relies_on(check, ids)])
        except ConstraintViolation as error:
            table = error.info.detail["table"]
            hint = "Satisfy the deferred constraint before the schema change."
            message = f'cannot change the schema because table "{table}" has pending trigger events'
            raise BadRequest(message, sqlstate="55006", detail={"more": error.info.message, "hint": hint}) from None
        access.deferred = [check for check in access.deferred if not _relies_on(check, ids)]


def _relies_on(check: ConstraintCheck, ids: set[int]) -> bool:
    return not ids.isdisjoint([check.constraint.id, check.child.table.id, check.parent.table.id])
