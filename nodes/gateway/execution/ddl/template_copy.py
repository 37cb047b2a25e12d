"""Copies the rows and the sequences of a template to a database that is being created (nodes/sql/ddl/databases.py).

This serves CREATE DATABASE … TEMPLATE. online.py calls it when the new database's entries are staged, and so
still hidden. Rows and index entries are copied as they are stored, so PostgreSQL sees none of them.

*Invariant*: all rows come from one snapshot. The sequences are read after it, so that no copied row has a value which
the new database could draw again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from nodes.gateway.dispatch.reads import ReadMode
from nodes.gateway.execution.access import LockingAccess, SnapshotAccess, across_splits
from nodes.gateway.execution.multi_step import TxnBody
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.shard_reads import ShardReads, TableScan
from nodes.gateway.failures.errors import StalePlan
from nodes.sql import sequences
from nodes.sql.ddl.databases import template_changed
from nodes.sql.gather import reads
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.gather.rows import PackedRows
from nodes.sql.gather.steps import InsertRows, PlanRead
from nodes.sql.plans.gathered import IndexedTable, Scan
from nodes.sql.schema import EntryKind, SequenceState, TableDef

PROBED_TABLES = 50  # one round finds out for this many tables whether they have rows
PAGE_ROWS = 1_000  # on each shard
# Small tables share a transaction, until it has this many steps or bytes.
TXN_STEPS = 20
TXN_BYTES = 256 << 10


class TemplateCopier:
    """Makes one copy of a template. `commit(work)` runs work in a transaction of its own."""

    def __init__(
        self, gateway: Services, user: int, deadline: int, commit: Callable[[TxnBody], Awaitable[None]]
    ) -> None:
        self._gateway = gateway
        self._commit = commit
        self._snapshot = SnapshotAccess(gateway.reads, user)
        self._snapshot.mode = ReadMode.MULTI_ROUND
        self._reads = ShardReads(gateway.statements, self._snapshot, user, deadline)
        self._steps: list[TxnBody] = []  # the writes that wait for the next transaction
        self._bytes = 0

    @property
    def _context(self) -> ReadContext:
        return ReadContext(0, self._gateway.host.shards)

    async def run(self, copies: list[tuple[int, int]]) -> None:
        """Copies the contents of each pair of (source id, target id) in `copies`. Raises a StoreError."""
        await self._gateway.statements.refresh_catalog(self._reads.deadline)
        pairs = [(self._entry(source), self._entry(target)) for source, target in copies]
        try:
            tables = [source for source, _ in pairs if source.kind != EntryKind.INDEX]
            filled = await across_splits(self._gateway.host, partial(self._with_rows, tables))
            for source, target in pairs:
                table_name = source.depends_on[0] if source.kind == EntryKind.INDEX else source.name
                if table_name not in filled:
                    continue
                if source.kind == EntryKind.SEQUENCE:
                    await self._sequence(source, target)
                else:
                    await self._rows(source, target)
            await self._flush()
        except StalePlan:
            raise template_changed() from None

    def _entry(self, id: int) -> TableDef:
        if (entry := self._gateway.catalog.table_of(id)) is None:
            raise template_changed()
        return entry

    async def _with_rows(self, tables: list[TableDef]) -> set[str]:
        """Returns the names of those tables and sequences that have a row."""
        names: set[str] = set()
        for start in range(0, len(tables), PROBED_TABLES):
            plans = [
                reads.find(self._context, IndexedTable(table), RowFilter(limit=1, projection=table.primary_key))
                for table in tables[start : start + PROBED_TABLES]
            ]
            fetched = await self._reads.fetch(plans)
            names.update([plans[number].table.name for number in range(len(plans)) if fetched[number].packed])
        return names

    async def _rows(self, source: TableDef, target: TableDef) -> None:
        """Copies all rows of a table, or all entries of an index."""
        scan = TableScan(self._reads, PlanRead(self._context, IndexedTable(source), Scan(0), [], []), PAGE_ROWS)
        while not scan.is_done:
            page = await across_splits(self._gateway.host, scan.next_page)
            await self._add(partial(self._insert, target, page.packed), page.size)

    async def _insert(self, target: TableDef, rows: PackedRows, access: LockingAccess) -> None:
        writes = ShardReads(self._gateway.statements, access, self._reads.user, self._reads.deadline)
        await writes.write(await writes.compute(InsertRows(self._context, target, rows)))

    async def _sequence(self, source: TableDef, target: TableDef) -> None:
        """Copies the state of a sequence.

        It asks the allocator, because the row may be ahead of the values that were given out.
        """
        state = await self._gateway.sequences.take(source, 0, self._reads.deadline, 0)
        await self._add(partial(self._set, target, state), 0)

    async def _set(self, target: TableDef, state: SequenceState, access: LockingAccess) -> None:
        fragments = sequences.fragments_of(target, sequences.update_to_set(target, state, only_ahead=False))
        await access.run({sequences.shard_of(target, self._context.shards): fragments}, self._reads.deadline)

    async def _add(self, step: TxnBody, size: int) -> None:
        """Queues a write of `size` bytes, and commits the queue if it is full.

        It also keeps the snapshot from expiring.
        """
        self._gateway.snapshots.hold(self._snapshot.ts)
        self._steps.append(step)
        self._bytes += size
        if len(self._steps) >= TXN_STEPS or self._bytes >= TXN_BYTES:
            await self._flush()

    async def _flush(self) -> None:
        """Commits the queued writes in one transaction."""
        if self._steps:
            await across_splits(self._gateway.host, partial(self._commit, self._write))
        self._steps = []
        self._bytes = 0

    async def _write(self, access: LockingAccess) -> None:
        for step in self._steps:
            await step(access)
