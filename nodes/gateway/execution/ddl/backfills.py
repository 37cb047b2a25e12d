"""Runs the backfills of one schema change (nodes/sql/ddl/passes.py plans them).

A *backfill* (`TablePass`) runs over a table's rows page by page, to fill an index, check a constraint, or copy them
into a new table. It writes to *staged* entries of the catalog, which have hidden names until the change is complete.

Usually it runs within the change's transaction, which has locked the table. An *online* backfill runs before that lock,
and other writers go on meanwhile (online.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from nodes.gateway.execution.access import LockingAccess, ShardAccess, SnapshotAccess, across_splits
from nodes.gateway.execution.ddl.schema_txn import SchemaTxn
from nodes.gateway.execution.multi_step import TxnBody
from nodes.gateway.execution.shard_reads import Fetched, ShardReads, TablePages
from nodes.gateway.execution.supply_loop import evaluate
from nodes.gateway.failures.errors import table_changed
from nodes.postgres.ddl.changes import BackfillPage
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.ddl.passes import TablePass
from nodes.sql.ddl.planner import DdlRequest
from nodes.sql.gather import reads
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import RereadRows
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import SequenceState
from nodes.sql.sequences import initial
from txstore.errors import TooLarge

PAGE_ROWS = 400  # a backfill reads and locks this many rows at once on each shard
PageWork = Callable[[Fetched], Awaitable[None]]


class Backfiller:
    """Runs the backfills of one `request`, and remembers them, so that a later plan does not repeat any.

    It notes in the request what the next plan must know: the states of new sequences, and which tables got new values.
    """

    def __init__(self, txn: SchemaTxn, request: DdlRequest, deadline: int) -> None:
        self.rows_read = 0
        self._txn = txn
        self._gateway = txn.gateway
        self._request = request
        self._deadline = deadline
        self._begun: set[int] = set()  # the tables that backfills have begun to write
        self._done: list[TablePass] = []

    @property
    def _context(self) -> ReadContext:
        return ReadContext(0, self._gateway.host.shards)

    async def run_online(self, backfills: list[TablePass], commit: Callable[[TxnBody], Awaitable[None]]) -> None:
        """Runs the backfills that let writers continue. `commit(work)` runs work in a transaction of its own."""
        for backfill in backfills:
            if backfill.is_online and not self._is_done(backfill):
                await self._for_all_pages(backfill, self._new_snapshot, partial(self._commit_page, backfill, commit))
                self._done.append(backfill)

    async def run_locked(self, backfills: list[TablePass]) -> bool:
        """Runs the backfills that are left, in the transaction. Returns whether the plan is still valid."""
        seq_states = dict(self._request.seq_states)
        converted = list(self._request.converted)
        for planned in backfills:
            if self._is_done(planned):
                continue
            # An earlier plan may have left rows in this copy, so the request must start over.
            if planned.copies and planned.target.id in self._begun:
                raise table_changed()
            self._begun.add(planned.target.id)
            is_private = not any(self._gateway.catalog.table_of(index.id) for index in planned.indexes)
            backfill = replace(planned, is_online=False, is_private=is_private)
            await self._for_all_pages(backfill, lambda: self._txn.access, partial(self._write_page, backfill))
            self._done.append(planned)
        return seq_states == self._request.seq_states and converted == self._request.converted

    def keep_only_indexes(self) -> None:
        """Has all backfills run again, except those of indexes, which the writers have kept up to date."""
        self._done = [backfill for backfill in self._done if backfill.indexes]

    def _is_done(self, planned: TablePass) -> bool:
        return any(_is_same(planned, finished) for finished in self._done)

    async def _for_all_pages(self, backfill: TablePass, source: Callable[[], ShardAccess], work: PageWork) -> None:
        """Reads each page of the backfill's table from a `source()`, and passes it to `work`."""
        pages = TablePages(backfill.source, self._context.shards.live, PAGE_ROWS)
        while pages.after:
            try:
                await across_splits(self._gateway.host, partial(self._next_page, backfill, pages, source, work))
            except TooLarge as error:
                pages.shrink(error)

    async def _next_page(
        self, backfill: TablePass, pages: TablePages, source: Callable[[], ShardAccess], work: PageWork
    ) -> None:
        self._request.shards = self._gateway.host.shards
        pages.follow_splits(self._request.shards)
        row_filter = RowFilter(limit=pages.rows, after=pages.after)
        read_plan = reads.find(self._context, IndexedTable(backfill.source), row_filter)
        (page,) = await self._reads(source()).fetch([read_plan])
        if page.packed:
            await work(page)
        pages.advance(page)
        self.rows_read += sum([batch.row_count for batch in page.batches])

    def _new_snapshot(self) -> ShardAccess:
        """Returns the snapshot for one page. A whole backfill may take longer than history is kept."""
        snapshot = SnapshotAccess(self._gateway.reads, self._txn.user)
        snapshot.txn = self._txn.access.session.txn  # its client may hold a named lock, so it can be in a deadlock
        return snapshot

    async def _commit_page(
        self, backfill: TablePass, commit: Callable[[TxnBody], Awaitable[None]], page: Fetched
    ) -> None:
        await commit(partial(self._index_page, backfill, page))

    async def _index_page(self, backfill: TablePass, page: Fetched, access: LockingAccess) -> None:
        """Reads the rows of a page again, with a lock on each, checks them, and writes their entries."""
        shards = self._reads(access)
        parts = await shards.compute(RereadRows(self._context, backfill.source, page.packed))
        (current,) = await shards.fetch([ReadPlan(self._context, backfill.source, parts, "by key")])
        if current.packed:
            converted = await self._convert(backfill, current)
            await shards.check(converted.checks)
            await shards.write(converted.steps)

    async def _write_page(self, backfill: TablePass, page: Fetched) -> None:
        """Checks a page of rows, and writes their index entries or their copies. A page that fails writes nothing."""
        shards = self._reads(self._txn.access)
        converted = await self._convert(backfill, page)
        await shards.check(converted.checks)
        if converted.steps:
            with self._txn.access.atomic():  # a page that is too large must be undone, because a smaller one follows
                earlier_rows = await shards.fetch(converted.dependent_reads)
                # PostgreSQL compares the page with the copied rows that have its unique keys, and refuses a duplicate.
                if conflicts := [packed for fetched in earlier_rows for packed in fetched.packed]:
                    await self._convert(backfill, page, conflicts)
                await shards.write(converted.steps)
        if converted.is_converted and backfill.source.id not in self._request.converted:
            self._request.converted.append(backfill.source.id)
        for sequence, state in zip(backfill.sequences, converted.seq_states, strict=True):
            if state is not None:
                self._request.seq_states[sequence.name] = state

    async def _convert(self, backfill: TablePass, page: Fetched, conflicts: PackedRows | None = None) -> GatherResult:
        """Has PostgreSQL apply the change to a page of rows. Returns the writes and checks that follow."""
        statements = self._gateway.statements
        seq_states: list[SequenceState] = [
            self._request.seq_states.get(sequence.name, initial(sequence)) for sequence in backfill.sequences
        ]
        work = BackfillPage(self._request, backfill, page.packed, seq_states, statements.seed(), conflicts or [])
        converted: GatherResult = await evaluate(self._reads(self._txn.access), work)
        return converted

    def _reads(self, access: ShardAccess) -> ShardReads:
        return ShardReads(self._gateway.statements, access, self._txn.user, self._deadline)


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
