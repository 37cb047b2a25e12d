"""Holds the rows on which PostgreSQL evaluates a statement: in memory, in temporary files, or in the cached tables.

Rows stay *packed*: all those from one fragment are one value of bytes, so that the event loop never touches a single
row.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from nodes.core.limits import is_overflow
from nodes.gateway.execution.shard_reads import Fetched, TableScan, too_many_rows
from nodes.gateway.execution.state import Execution
from nodes.gateway.execution.table_cache import TableCopy
from nodes.gateway.failures.errors import StalePlan
from nodes.postgres.client.temp_files import WriteTempFile, directory_of
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.external import EvaluateExternal
from nodes.postgres.execution.messages import GatherResult
from nodes.sql.plans.gathered import TimeInput
from txstore.errors import StoreError
from txstore.protocol.limits import MAX_MESSAGE_BYTES

MAX_GATHERED_BYTES = MAX_MESSAGE_BYTES  # of the rows that PostgreSQL gets at once
MAX_IN_MEMORY_BYTES = 8 << 20  # a row set that may use files keeps this much in memory
OUT_OF_SPACE = ("53100", "53400")  # disk_full and configuration_limit_exceeded


class GatheredRows:
    """The rows of each table of an execution's plan, by the table's position.

    Only one that `may_use_files` has a `directory`. Files must not repeat a row, so they hold the rows of a table's
    only scan, or else the `whole` table. If it has `copies`, these replace all other rows (table_cache.py).
    """

    def __init__(self, execution: Execution, may_use_files: bool = False) -> None:
        self._execution = execution
        self.in_memory: list[dict[bytes, None]] = [{} for _ in execution.plan.tables]  # ordered sets of packed rows
        self.files: list[list[str]] = [[] for _ in execution.plan.tables]
        self.whole: set[int] = set()
        self.copies: list[TableCopy] = []
        self.directory = ""
        if may_use_files:
            self.directory = directory_of(execution.reads.user, execution.gateway.statements.seed())

    def follow_plan(self) -> None:
        """Makes room for the tables that a run of code has added to the plan."""
        for _ in self._execution.plan.tables[len(self.in_memory) :]:
            self.in_memory.append({})
            self.files.append([])

    def position_of(self, table_id: int) -> int:
        return [stored.table.id for stored in self._execution.plan.tables].index(table_id)

    # -- in memory

    def add(self, table: int, packed: Iterable[bytes]) -> bool:
        """Adds packed rows to those in memory. Returns whether any of these values is new."""
        rows = self.in_memory[table]
        count_before = len(rows)
        rows.update(dict.fromkeys(packed))
        return len(rows) > count_before

    @property
    def size(self) -> int:
        """Returns the bytes in memory."""
        return sum([sum(map(len, rows)) for rows in self.in_memory])

    def task(self, work: EvaluateGathered) -> EvaluateGathered | EvaluateExternal:
        """Returns the task that runs `work` on these rows. Raises an overflow if too many of them are in memory."""
        for table in self.whole:
            self.in_memory[table].clear()
        sizes = [sum(map(len, rows)) for rows in self.in_memory]
        if sum(sizes) > MAX_GATHERED_BYTES:
            raise too_many_rows([self._execution.plan.tables[sizes.index(max(sizes))].table])
        work = msgspec.structs.replace(work, rows=[list(rows) for rows in self.in_memory])
        return EvaluateExternal(work, self.files, self.directory) if self.directory else work

    # -- in files

    async def write_files(self, table: int, scan: TableScan, page: Fetched) -> None:
        """Replaces the table's files with `page` and the remaining pages of `scan`."""
        files = self.files[table]
        files.clear()
        while True:
            if page.packed:
                files.append(f"{self.directory}/{table}.{len(files)}")
                await self._execution.reads.compute(WriteTempFile(files[-1], page.packed))
            if scan.is_done:
                return
            page = await scan.next_page()

    def delete_files(self) -> None:
        self._execution.gateway.spool.delete(self.directory)

    # -- cached

    def find_copies(self) -> bool:
        """Takes this node's copies of the tables, and returns whether each table has one."""
        self.copies = self._execution.gateway.table_cache.copies_for(self._execution.plan)
        return bool(self.copies)

    async def run_on_copies(self, work: EvaluateGathered) -> GatherResult | None:
        """Brings the `copies` up to date, and runs `work` on them. Returns None if they cannot serve it."""
        execution = self._execution
        reads = execution.reads
        reads.start_over()
        try:
            outcome = await execution.gateway.table_cache.read(self.copies, reads, work)
        except StoreError as error:
            # Another way may work, unless the statement was cancelled or its time is up.
            if error.info.sqlstate == "57014" or execution.gateway.host.now >= reads.deadline:
                raise
            return None
        if outcome is None or (outcome.error is not None and is_overflow(outcome.error)):
            return None
        if outcome.error is not None and outcome.error.sqlstate in OUT_OF_SPACE and execution.bound.fragments:
            return None  # the shards may return the result in pages, which need no files
        if outcome.is_stale:
            raise StalePlan(0)
        execution.gateway.table_cache.record_cached(execution.bound.text, sum(outcome.cached_rows_read))
        reads.source = "this node's cached tables"
        reads.matches_by_table.clear()  # a try on the shards may have stopped early
        for stored, row_count in zip(execution.plan.tables, outcome.cached_rows_read, strict=False):
            reads.row_count += row_count
            reads.scanned[stored.table.id] = row_count
            if reads.log is not None:
                reads.log.add_cached(stored.table, row_count)
            if stored.table.id in reads.rows_by_table:
                reads.rows_by_table[stored.table.id] += row_count
        return outcome


def may_use_cache(execution: Execution) -> bool:
    """Returns whether the statement is a plain read of a snapshot, whose plan uses today's catalog."""
    plan = execution.plan
    bound = execution.bound
    # The cache is read-only, so its input functions cannot be replaced.
    if plan.has_effects or plan.time_input != TimeInput.NONE:
        return False
    if plan.written or plan.sequences or plan.skip_locked_scans or execution.catalog_ts or bound.catalog >= 0:
        return False
    is_locking = bound.is_explained and any(scan.writes for scan in plan.scans)
    return execution.reads.access.reads_only_committed and execution.gathered.page is None and not is_locking
