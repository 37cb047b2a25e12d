"""Carries out the DDL of a request, including its backfills of existing rows (nodes/sql/ddl/planner.py).

    plan ── stage hidden entries ── fill new indexes ── lock, check and copy rows ── commit the new entries

A *backfill* (`TablePass`) runs over a table's rows page by page, to fill an index, check a constraint, or copy them
into a new table. It writes to *staged* entries of the catalog, which stay hidden until the commit. It is *online* if
other writers go on meanwhile.

The request's transaction holds the locks of the last two steps, and commits the new entries. The staging, and all
writes to staged entries, are *internal* transactions of their own. If the change fails, the staged entries are dropped.
If that fails too, or the gateway dies, the leader of `s0` drops them when the request's time is up, or when its
heartbeats have stopped for `txn_age_max_ms`.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.base.errors import StalePlan, table_changed
from nodes.gateway.base.tasks import Task
from nodes.gateway.execution.access import NO_OP, LockingAccess, ShardAccess, SnapshotAccess, across_splits
from nodes.gateway.execution.multi_step import TxnBody, run_internal_txn
from nodes.gateway.execution.sequences import SequenceSource, stored_state
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import Fetched, ShardReads, TablePages
from nodes.gateway.execution.template_copy import TemplateCopier
from nodes.postgres.ddl.changes import BackfillPage, PlanDdl
from nodes.postgres.execution.evaluation import GatherResult
from nodes.sql.ddl.passes import TablePass
from nodes.sql.ddl.planner import CatalogCommit, DdlPlan, DdlRequest, has_expired
from nodes.sql.gather import reads
from nodes.sql.gather.reads import ReadContext, ReadPlan, RowFilter
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import RereadRows
from nodes.sql.plan import IndexedTable
from nodes.sql.prepare import RESERVED_PREFIX, check_reserved_table, may_be_stale
from nodes.sql.schema import EntryKind, SequenceState, TableDef
from nodes.sql.sequences import initial
from txstore.errors import NotSupported, StoreError, TooLarge
from txstore.protocol.requests import Statement
from txstore.protocol.workload import SYSTEM_PREFIX

PAGE_ROWS = 400  # a backfill reads and locks this many rows at once on each shard
CLEAN_UP_TICKS = 200  # the time allowed for dropping staged entries
CATALOG_WAIT_TICKS = 40  # the longest that a reply waits for this node's catalog to have its change


class SchemaChanger:
    """Plans and carries out the schema changes of one attempt.

    Call `plan`, then `run` within the attempt's transaction, and at last `on_committed` or `clean_up`. The coroutines
    raise the StoreError that the client should get.
    """

    def __init__(self, gateway: Services, statements: list[Statement], user: int, deadline: int, now_us: int) -> None:
        host = gateway.host
        self._gateway = gateway
        self._statements = gateway.statements
        self._user = user
        self._deadline = deadline
        self._reserved_prefix = (
            SYSTEM_PREFIX if all(statement.is_internal for statement in statements) else RESERVED_PREFIX
        )
        # The job id marks the staged entries. It begins with the time, in microseconds, after which they are abandoned.
        until_ms = host.clock_ms() + (deadline - host.now + CLEAN_UP_TICKS) * TICK_MS
        self.job_id = f"{until_ms * 1000}-{self._statements.seed().hex()[-16:]}"
        texts = [statement.sql for statement in statements]
        first = statements[0]
        if any(statement.context.role_id != first.context.role_id for statement in statements):
            raise NotSupported("schema changes of different roles in one request: send them one by one")
        self._request = DdlRequest(texts, host.shards, now_us, self.job_id, times=first.times, session=first.session)
        self._request.context = first.context
        self._request.is_restore = first.is_restore
        if any(statement.context != first.context for statement in statements):
            raise NotSupported("schema changes for several databases in one request: use an interactive transaction")
        self._lock_timeout_ms = first.lock_timeout_ms
        self._sequences: SequenceSource = gateway.sequences
        self.rows_read = 0
        self.warnings: list[dict[str, str]] = []  # of the last plan
        self.internal_txn = b""  # the id of its newest internal transaction
        self._has_staged = False
        self._copied: list[tuple[int, int]] = []  # the `DdlPlan.copies` that are done
        self._begun: set[int] = set()  # the tables that backfills have begun to write
        self._done: list[TablePass] = []  # the finished backfills

    @property
    def _context(self) -> ReadContext:
        return ReadContext(0, self._gateway.host.shards)

    async def plan(self, is_current: bool = False) -> DdlPlan:
        """Plans the change in a worker process.

        An outdated catalog may cause an error. So unless the catalog `is_current`, it refreshes that and plans again
        before it reports one.
        """
        change: DdlPlan | None = None
        self._request.shards = self._gateway.host.shards
        try:
            change = await self._statements.compute(PlanDdl(self._request), self._user, self._deadline)
        except StoreError as error:
            if is_current or not may_be_stale(error):
                raise
        if change is None:
            await self._statements.refresh_catalog(self._deadline)
            return await self.plan(is_current=True)
        if change.unread_sequences:
            await self._read_last_values(change.unread_sequences)
            return await self.plan(is_current)
        self.warnings = change.warnings
        for name in change.changed:
            if self._request.is_restore or name.startswith(self._reserved_prefix):
                check_reserved_table(name, self._user)
        return change

    async def run(self, change: DdlPlan, access: LockingAccess) -> None:
        """Does everything that must come before the commit of `access`.

        It plans again after each stage, until the change is complete.
        """
        access.session.lock_timeout_ms = self._lock_timeout_ms
        while True:
            version = -1  # the catalog version of a shard that has refused the plan
            try:
                if await self._advance(change, access):
                    return
            except StalePlan as stale:
                version = stale.version
            if version >= 0:
                await self._statements.catch_up(version, self._deadline)
            change = await access.with_verified_errors(self.plan(), self._deadline)

    async def _advance(self, change: DdlPlan, access: LockingAccess) -> bool:
        """Carries out the next stage. Returns True if the change is complete, and False if it must be planned again."""
        if change.needs_staging:
            await self._stage(change.commit, access)
        elif not await access.with_verified_errors(self._read_rows(change, access), self._deadline):
            await self._apply(change.commit, access)
            return True
        return False

    async def _apply(self, commit: CatalogCommit, access: LockingAccess) -> None:
        await _apply_ddl(commit, self._deadline, access)

    def on_committed(self, change: DdlPlan) -> None:
        """Drops, in the background, the staged entries that remain after the commit."""
        self._has_staged = change.needs_clean_up
        self.clean_up()

    def clean_up(self) -> None:
        """Drops the staged entries of an attempt that did not commit, in the background."""
        if self._has_staged:
            Task(_drop_staged(self._gateway, self.job_id), lambda _: None)

    async def _read_last_values(self, sequences: list[TableDef]) -> None:
        """Reads the sequences' last values for the next plan.

        If a sequence has changed, it refreshes the catalog instead.
        """
        with suppress(StalePlan):
            for sequence in sequences:
                state = await self._sequences.take(sequence, 0, self._deadline, self._lock_timeout_ms)
                self._request.last_values[sequence.id] = state.last_value
            return
        await self._statements.refresh_catalog(self._deadline)

    async def _read_rows(self, change: DdlPlan, access: LockingAccess) -> bool:
        """Copies a template's rows, runs the backfills, and locks the sequences that get new limits.

        Returns whether the change must be planned again.
        """
        if change.copies and change.copies != self._copied:
            await TemplateCopier(self._gateway, self._user, self._deadline, self._run_internal_txn).run(change.copies)
            self._copied = change.copies
        if await self._run_backfills(change, access):
            return True
        planned = dict(self._request.last_values)
        for sequence in change.narrowed_sequences:
            self._request.last_values[sequence.id] = (await self._locked_state(sequence, access)).last_value
        return planned != self._request.last_values

    async def _locked_state(self, sequence: TableDef, access: LockingAccess) -> SequenceState:
        """Locks the sequence's row until the commit, and returns its state."""
        return await stored_state(sequence, self._reads(access), self._context)

    async def _stage(self, commit: CatalogCommit, access: LockingAccess) -> None:
        """Commits the staged entries in an internal transaction, and waits until this node's catalog has them."""
        if access.session.shards:  # staging would wait for this transaction's own locks
            raise table_changed()
        self._has_staged = True
        # Writers have kept the filled indexes up to date. Any other backfill may have missed writes, and runs again.
        self._done = [backfill for backfill in self._done if backfill.indexes]
        await self._run_internal_txn(partial(_apply_ddl, commit, self._deadline))
        # The fragment for `s0` has the catalog version with which it was planned, and the commit has raised that.
        await self._statements.catch_up(commit.catalog[0].catalog + 1, self._deadline)

    async def _run_internal_txn(self, work: TxnBody, priority: bytes = b"") -> None:
        """Runs `work` in a transaction of its own, with the request's lock timeout."""

        async def with_timeout(access: LockingAccess) -> None:
            self.internal_txn = access.session.txn
            access.session.lock_timeout_ms = self._lock_timeout_ms
            await work(access)

        await run_internal_txn(self._gateway, self._user, self._deadline, with_timeout, priority)

    # -- backfills

    async def _run_backfills(self, change: DdlPlan, access: LockingAccess) -> bool:
        """Runs the backfills that an earlier plan has not. Returns whether they have changed what must be planned."""
        seq_states = dict(self._request.seq_states)
        converted = list(self._request.converted)
        for backfill in change.passes:
            if any(_is_same(backfill, finished) for finished in self._done):
                continue
            # An earlier plan may have left rows in this copy, so the request must start over.
            if backfill.copies and backfill.target.id in self._begun:
                raise table_changed()
            if not backfill.is_online:
                await self._lock_entries(change.commit, access)
            self._begun.add(backfill.target.id)
            await self._backfill(backfill, access)
            self._done.append(backfill)
        return seq_states != self._request.seq_states or converted != self._request.converted

    async def _lock_entries(self, commit: CatalogCommit, access: LockingAccess) -> None:
        """Takes the locks of the commit before the rows are read.

        A later upgrade would deadlock with each transaction that reads the table and then writes it. Sequences and
        staged entries stay unlocked, because the internal transactions still need them.
        """
        parts = {shard: fragments for shard, fragments in commit.parts.items() if shard != "s0"}
        planned = dict.fromkeys(
            [lock for fragments in parts.values() for fragment in fragments for lock in fragment.locks]
        )
        entries = [(lock, self._gateway.catalog.table_of(lock.table)) for lock in planned]
        if locks := [
            lock for lock, entry in entries if entry and not entry.job_id and entry.kind != EntryKind.SEQUENCE
        ]:
            await access.run({shard: [replace(NO_OP, locks=locks)] for shard in parts}, self._deadline)

    async def _backfill(self, backfill: TablePass, access: LockingAccess) -> None:
        """Runs one backfill over all pages of its table."""
        # An online validation runs in internal transactions, which could wait for the locks that this transaction
        # already holds. So it runs offline, unless it fills an index.
        if backfill.is_online and backfill.validates and access.session.shards:
            if backfill.indexes:  # internal transactions would wait for this transaction's own locks
                raise table_changed()
            backfill = replace(backfill, is_online=False)
        seq_states = [self._request.seq_states.get(sequence.name, initial(sequence)) for sequence in backfill.sequences]
        pages = TablePages(backfill.source, self._context.shards.live, PAGE_ROWS)
        while pages.after:
            try:
                next_page = partial(self._next_page, backfill, pages, seq_states, access)
                seq_states = await across_splits(self._gateway.host, next_page)
            except TooLarge as error:
                pages.shrink(error)
        self._request.seq_states |= {
            sequence.name: state for sequence, state in zip(backfill.sequences, seq_states, strict=True)
        }

    async def _next_page(
        self, backfill: TablePass, pages: TablePages, seq_states: list[SequenceState], access: LockingAccess
    ) -> list[SequenceState]:
        """Reads and processes one page. Returns the states of the backfill's sequences after it."""
        self._request.shards = self._gateway.host.shards
        pages.follow_splits(self._request.shards)
        source: ShardAccess = access
        if backfill.is_online:
            # It takes a new snapshot for each page, because it may take longer than history is kept.
            snapshot = SnapshotAccess(self._gateway.reads, self._user)
            snapshot.txn = access.session.txn  # its client may hold a named lock, so its waits can be in a deadlock
            source = snapshot
        row_filter = RowFilter(limit=pages.rows, after=pages.after)
        read_plan = reads.find(self._context, IndexedTable(backfill.source), row_filter)
        (page,) = await self._reads(source).fetch([read_plan])
        seq_states = await self._backfill_page(backfill, page, seq_states, access) if page.packed else seq_states
        pages.advance(page)
        self.rows_read += sum([batch.row_count for batch in page.batches])
        return seq_states

    async def _backfill_page(
        self, backfill: TablePass, page: Fetched, seq_states: list[SequenceState], access: LockingAccess
    ) -> list[SequenceState]:
        """Checks a page of rows, and writes their index entries or their copies.

        Returns the states of the backfill's sequences. A page that fails has written nothing.
        """
        if backfill.is_online:
            await self._run_internal_txn(partial(self._index, backfill, page))
            return seq_states
        converted = await self._convert(backfill, page, seq_states)
        await self._reads(access).check(converted.checks)
        if converted.steps:
            copy = partial(self._copy, backfill, page, seq_states, converted)
            await self._run_internal_txn(copy, access.session.priority)
        if converted.is_converted and backfill.source.id not in self._request.converted:
            self._request.converted.append(backfill.source.id)
        return [new or old for new, old in zip(converted.seq_states, seq_states, strict=True)]

    async def _index(self, backfill: TablePass, page: Fetched, access: LockingAccess) -> None:
        """Reads the rows of a page again, with a lock on each, checks them, and writes their entries."""
        parts = await self._reads(access).compute(RereadRows(self._context, backfill.source, page.packed))
        (current,) = await self._reads(access).fetch([ReadPlan(self._context, backfill.source, parts, "by key")])
        if current.packed:
            converted = await self._convert(backfill, current, [])
            await self._reads(access).check(converted.checks)
            await self._reads(access).write(converted.steps)

    async def _copy(
        self,
        backfill: TablePass,
        page: Fetched,
        seq_states: list[SequenceState],
        converted: GatherResult,
        access: LockingAccess,
    ) -> None:
        """Writes a converted page, unless it has the unique key of a row that was copied before."""
        earlier_rows = await self._reads(access).fetch(converted.dependent_reads)
        # PostgreSQL compares the page with these rows, and raises the error for a true duplicate.
        if conflicts := [packed for fetched in earlier_rows for packed in fetched.packed]:
            await self._convert(backfill, page, seq_states, conflicts)
        await self._reads(access).write(converted.steps)

    async def _convert(
        self, backfill: TablePass, page: Fetched, seq_states: list[SequenceState], conflicts: PackedRows | None = None
    ) -> GatherResult:
        """Has PostgreSQL apply the change to a page of rows. Returns the writes and checks that follow."""
        work = BackfillPage(self._request, backfill, page.packed, seq_states, self._statements.seed(), conflicts or [])
        converted: GatherResult = await self._statements.compute(work, self._user, self._deadline)
        if converted.is_stale:
            raise StalePlan(0)
        return converted

    def _reads(self, access: ShardAccess) -> ShardReads:
        return ShardReads(self._statements, access, self._user, self._deadline)


class StagedEntrySweeper:
    """Drops the staged entries that their requests have left behind. A unique index would otherwise go on refusing
    rows, although nobody can see it.

    It works only on the node that leads `s0`.
    """

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._catalog = gateway.catalog
        self._due_at = 0  # the tick before which it starts no further clean-up
        self._heard_at: dict[str, int] = {}  # by job id: its last heartbeat, or when this leader first saw it

    def on_heartbeat(self, job_ids: list[str]) -> None:
        for job_id in job_ids:
            self._heard_at[job_id] = self._gateway.host.now

    def tick(self) -> None:
        """Starts to drop the entries of one abandoned job, if this node leads `s0`."""
        host = self._gateway.host
        job_ids = self._catalog.job_ids if host.leader_of("s0") == host.node else []
        self._heard_at = {job_id: self._heard_at.get(job_id, host.now) for job_id in job_ids}
        if host.now >= self._due_at:
            expired = [job_id for job_id in job_ids if self._is_abandoned(job_id)]
            if expired:
                self._due_at = host.now + CLEAN_UP_TICKS
                Task(_drop_staged(self._gateway, host.rng.choice(expired)), lambda _: None)

    def _is_abandoned(self, job_id: str) -> bool:
        """Returns whether the job's heartbeats have stopped, or its time is up.

        A mistake is safe, because a change that has lost its entries cannot commit without staging new ones.
        """
        host = self._gateway.host
        silent_ms = (host.now - self._heard_at[job_id]) * TICK_MS
        return silent_ms > host.constants.txn_age_max_ms or has_expired(job_id, host.clock_ms() * 1000)


async def wait_for_catalog(gateway: Services, deadline: int) -> None:
    """Waits briefly until this node's catalog has a committed change. It raises no error.

    Otherwise the client's next statement would be planned twice, and its first run would use up values of sequences.
    """
    with suppress(StoreError):
        await gateway.statements.refresh_catalog(min(deadline, gateway.host.now + CATALOG_WAIT_TICKS))


async def _drop_staged(gateway: Services, job_id: str) -> None:
    """Drops the staged entries of a job, in as many transactions as that takes.

    A DdlRequest with the job's id and no statements asks the planner for that change.
    """
    deadline = gateway.host.now + CLEAN_UP_TICKS
    while True:
        await gateway.statements.refresh_catalog(deadline)
        request = DdlRequest([], gateway.host.shards, 0, job_id)
        change: DdlPlan = await gateway.statements.compute(PlanDdl(request), 0, deadline)
        with suppress(StalePlan):
            await run_internal_txn(gateway, 0, deadline, partial(_apply_ddl, change.commit, deadline))
            if not change.needs_clean_up:
                return
            deadline = gateway.host.now + CLEAN_UP_TICKS


async def _apply_ddl(commit: CatalogCommit, deadline: int, access: LockingAccess) -> None:
    """Sends a change of the catalog as steps of `access`: first to the user shards, and then to `s0`.

    `s0` comes last, so that a change which waits for its table does not delay changes of other tables.
    """
    # A shard commits the schema change that its last step has carried, even if that step has failed. So a shard which
    # an earlier plan has used, and this one does not, gets an empty step.
    parts = {shard: [NO_OP] for shard in access.session.shards} | commit.parts
    catalog = {"s0": parts.pop("s0")}
    for step in (parts, catalog) if parts else (catalog,):
        await access.run(step, deadline)


def _is_same(planned: TablePass, finished: TablePass) -> bool:
    """Returns whether the `finished` backfill has done the work of the `planned` one.

    Writers maintain an index that is being filled, so only the other backfills depend on the table's version.
    """
    only_fills = planned.is_online and not finished.validates
    is_same_table = planned.source.id == finished.source.id and (
        only_fills or planned.source.version == finished.source.version
    )
    is_same_work = (planned.is_online, planned.copies, len(planned.checks)) == (
        finished.is_online,
        finished.copies,
        len(finished.checks),
    )
    return (
        is_same_table
        and is_same_work
        and [index.id for index in planned.indexes] == [index.id for index in finished.indexes]
    )
