"""Decides which tables this node keeps copies of, and feeds these copies (docs/architecture/sql.md#large-statements).

The copies are in the embedded PostgreSQL (nodes/postgres/execution/table_cache.py), so that a large SELECT need not
move all its rows each time. A read is *large* if the shards scan at least `table_cache_rows` rows for it, or if it
overflows memory. Loading a row into PostgreSQL costs far more than scanning it. So smaller reads count too, once their
text has gathered so many rows that copying its tables is no great expense beside them.

A table is copied in the background after its second large read. A SELECT whose text has been a large read then reads
only the changes up to its snapshot. No statement waits for a copy to be made, and none fails because one is lost.
TiDB's TiFlash is the model.
"""

from __future__ import annotations

import logging
import math
from typing import Any

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.execution.access import SnapshotAccess
from nodes.gateway.execution.shard_reads import ShardReads, TableScan
from nodes.gateway.execution.statements import Rows, StatementProcessor
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.host import GatewayHost
from nodes.gateway.snapshots import SnapshotRegistry
from nodes.gateway.tasks import Task
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.table_cache import CleanCache, FillCopy, ReadCache, Unchanged
from nodes.sql.feed import PAGE_BYTES
from nodes.sql.fragments import FeedPart, FeedScan, Fragment
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.steps import PlanRead
from nodes.sql.locks import Lock, LockMode
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.gathered import GatherPlan, IndexedTable, Scan
from nodes.sql.schema import CATALOG_TABLE, TableDef
from txstore.errors import SnapshotTooOld, StoreError
from txstore.protocol.feed import MAX_PAGE_CHANGES

MIN_LARGE_READS = 2
SCANNED_PER_GATHERED = 20  # a shard scans this many rows in the time that it takes to gather and load one
COPIED_PER_GATHERED = 10  # see `record_gathered`
SMALL_READS_PER_GATHERED = 4  # gathering the fewest rows that count takes as long as so many small reads of the copies
MAX_TABLES = 200
MAX_TEXTS = 2_000
MAX_ROUNDS = 10  # the copies get this many rounds of changes to reach a snapshot
IDLE_TICKS = 3_600_000 // TICK_MS  # an unused copy is evicted after this time, and a failed one may be tried again
REFRESH_TICKS = 30_000 // TICK_MS  # how often the copies are maintained in the background
STEP_TICKS = 600_000 // TICK_MS  # the timeout of each step in the background

log = logging.getLogger("txstore.node")
# This decodes each ShardRows as (rows, row_count, scanned), and leaves the rows encoded.
_decode_counts = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, int, int]]).decode


class TableCopy:
    """The gateway's record of one version of a table that it has copied, or may copy.

    The copy has `reached` some timestamps, unless there is none. Its work is charged to `user`. `used_at` is the tick
    of its last use, and `blocked_until` the tick before which a failed copy is not tried again.
    """

    def __init__(self, table: TableDef, user: int) -> None:
        self.table = table
        self.user = user
        self.reached = Unchanged()
        self.large_reads = self.used_at = self.blocked_until = 0

    @property
    def ts(self) -> int:
        """Returns the latest timestamp that the copy has reached, or 0 if there is no copy."""
        return self.reached.until

    def reset(self) -> None:
        """Notes that there is no copy. It takes new large reads to make one."""
        self.reached = Unchanged()
        self.large_reads = 0


class TableCache:
    """Counts large reads, makes and refreshes the copies of their tables, and runs SELECTs on these."""

    def __init__(
        self,
        host: GatewayHost,
        catalog: Catalog,
        router: ReadRouter,
        statements: StatementProcessor,
        snapshots: SnapshotRegistry,
    ) -> None:
        self._host = host
        self._catalog = catalog
        self._router = router
        self._statements = statements
        self._copies: dict[tuple[int, int], TableCopy] = {}  # by id and version
        # This has the hashes of the texts of large reads, oldest first, and how many small reads each may still make.
        self._texts: dict[int, float] = {}
        self._gathered_rows: dict[int, int] = {}  # by the hash of a text; see `record_gathered`
        self._snapshots = snapshots
        self._due_at = 0  # the tick of the next maintenance
        self._is_busy = False  # the maintenance is running
        self._may_hold_rows = False  # the embedded PostgreSQL may have copies that need cleaning

    # -- statements

    def was_large(self, text: str) -> bool:
        """Returns whether a statement with this normalized text has lately been a large read."""
        return hash(text) in self._texts

    def replaces_pushdown(self, bound: BoundStatement) -> bool:
        """Returns whether a SELECT that the shards could run themselves should read this node's copy instead.

        It should if it was a large read before, and its table has a copy.
        """
        if not self._copies or not bound.fragments or bound.gathered is not None or not self.was_large(bound.text):
            return False
        tables = next(iter(bound.fragments.values())).tables
        return any(table in self._copies and self._copies[table].ts > 0 for table in tables)

    def record_pushdown(self, bound: BoundStatement, rows: Rows, user: int) -> None:
        """Counts a SELECT that the shards have run as a large read if they have scanned many rows."""
        fragment = next(iter(bound.fragments.values()), None)
        if fragment is None or fragment.point or fragment.is_narrow or not fragment.tables:
            return
        scanned = sum([_decode_counts(encoded)[0][2] for encoded in rows.values() if isinstance(encoded, msgspec.Raw)])
        table = self._catalog.table_of(fragment.tables[0][0])
        if table is not None and scanned >= self._host.constants.table_cache_rows:
            self.record_large_read(bound.text, [table], user)

    def record_gathered(self, text: str, tables: list[TableDef], user: int, row_count: int) -> None:
        """Notes that a SELECT which is not large has gathered so many rows, if copies would be faster.

        The read counts as large once the missing copies have at most COPIED_PER_GATHERED times the rows of such reads.
        """
        if not self._min_gathered_rows <= row_count < self._host.constants.table_cache_rows:
            return
        if len(self._gathered_rows) > MAX_TEXTS:
            self._gathered_rows.clear()
        total = self._gathered_rows[hash(text)] = self._gathered_rows.get(hash(text), 0) + row_count
        missing = [self._statements.table_statistics.of(table) for table in tables if self._copy_of(table) is None]
        are_known = all(statistics.generation for statistics in missing)
        if are_known and sum([statistics.rows for statistics in missing]) <= total * COPIED_PER_GATHERED:
            self.record_large_read(text, tables, user, SMALL_READS_PER_GATHERED * row_count / self._min_gathered_rows)

    def record_cached(self, text: str, row_count: int) -> None:
        """Notes how many rows of the copies a SELECT has read. With its latest values, it may be faster without."""
        if row_count < self._min_gathered_rows and self.was_large(text):
            self._texts[hash(text)] -= 1
            if self._texts[hash(text)] <= 0:
                del self._texts[hash(text)]

    @property
    def _min_gathered_rows(self) -> float:
        return self._host.constants.table_cache_rows / SCANNED_PER_GATHERED

    def _copy_of(self, table: TableDef) -> TableCopy | None:
        copy = self._copies.get((table.id, table.version))
        return copy if copy is not None and copy.ts else None

    def record_large_read(self, text: str, tables: list[TableDef], user: int, small_reads: float = math.inf) -> None:
        """Remembers the normalized text until it has made so many `small_reads` of the copies. It counts the read for
        each table, and one that is worth a copy gets it soon.
        """
        if any(table.id == CATALOG_TABLE or table.is_materialized_view for table in tables):
            return
        self._texts[hash(text)] = max(small_reads, self._texts.get(hash(text), 0.0))
        if len(self._texts) > MAX_TEXTS:
            del self._texts[next(iter(self._texts))]
        for table in tables:
            if (table.id, table.version) in self._copies or len(self._copies) < MAX_TABLES:
                copy = self._copies.setdefault((table.id, table.version), TableCopy(table, user))
                copy.large_reads += 1
                copy.used_at = self._host.now
                if self._is_wanted(copy):
                    self._due_at = 0

    def copies_for(self, plan: GatherPlan) -> list[TableCopy]:
        """Returns the copies of all the plan's tables, or [] if one is missing."""
        candidates = [self._copy_of(stored.table) for stored in plan.tables]
        copies = [candidate for candidate in candidates if candidate is not None]
        for copy in copies:
            copy.used_at = self._host.now
        return copies if len(copies) == len(candidates) else []

    async def read(
        self, copies: list[TableCopy], reads: ShardReads, work: EvaluateGathered | None
    ) -> GatherResult | None:
        """Advances the copies to the snapshot of `reads`, and runs `work` on them, unless that is None.

        Returns None if they cannot serve that snapshot. Raises StalePlan or a StoreError.
        """
        snapshot = reads.access
        assert isinstance(snapshot, SnapshotAccess), "copies know nothing of locks and uncommitted writes"
        for _ in range(MAX_ROUNDS):
            known = [cached.reached for cached in copies]
            fragments = [_changes_of(cached) for cached in copies]
            parts = dict.fromkeys(self._host.shards.names, fragments)
            changes: Any = await snapshot.run(parts, reads.deadline)
            task = ReadCache([cached.table for cached in copies], known, snapshot.ts, list(changes.values()), work)
            response: tuple[list[Unchanged], GatherResult | None] = await reads.compute(task)
            reached, outcome = response  # `outcome` is None if `work` has not run
            for copy, before, after in zip(copies, known, reached, strict=True):
                if copy.reached == before and not after.until:
                    copy.reset()
                elif 0 < copy.ts < after.until:
                    copy.reached = after
            if outcome is not None or not all(cached.ts for cached in copies):
                return outcome
            # Copies that are behind the snapshot get another round of changes. Otherwise a statement with a later
            # snapshot has moved them past this one, and only a fresh snapshot can help.
            if min([until for _, until in reached]) >= snapshot.ts and (work is None or not snapshot.restart()):
                break
        return None

    # -- in the background

    def tick(self) -> None:
        if (self._copies or self._may_hold_rows) and not self._is_busy and self._host.now >= self._due_at:
            self._is_busy = True
            self._due_at = self._host.now + REFRESH_TICKS
            Task(self._maintain(), self._on_maintained)

    def _on_maintained(self, error: StoreError | None) -> None:
        self._is_busy = False

    def _is_wanted(self, copy: TableCopy) -> bool:
        """Returns whether the table has no copy, and should get one now."""
        return not copy.ts and copy.large_reads >= MIN_LARGE_READS and self._host.now >= copy.blocked_until

    async def _maintain(self) -> None:
        """Evicts the copies that are outdated or unused, refreshes the others, and makes those that are wanted."""
        for key, copy in list(self._copies.items()):
            table = self._catalog.table(copy.table.name)
            if table is None or (table.id, table.version) != key or self._host.now > copy.used_at + IDLE_TICKS:
                del self._copies[key]
            elif copy.ts:
                await self._refresh(copy)
            elif self._is_wanted(copy):
                await self._clean()
                await self._build(copy)
        await self._clean()

    async def _clean(self) -> None:
        """Has a worker drop all copies from the embedded PostgreSQL but those that are still in use."""
        ids = [copy.table.id for copy in self._copies.values() if copy.ts]
        if self._may_hold_rows:
            await self._statements.compute(CleanCache(ids), 0, self._host.now + STEP_TICKS)
        self._may_hold_rows = bool(ids)

    async def _refresh(self, copy: TableCopy) -> None:
        """Advances a copy to the present, so that it stays within the history that the shards keep of its table."""
        snapshot = SnapshotAccess(self._router, copy.user)
        try:
            await self.read(
                [copy], ShardReads(self._statements, snapshot, copy.user, self._host.now + STEP_TICKS), None
            )
        except SnapshotTooOld:
            copy.reset()
        except StalePlan, StoreError:
            return  # the next pass tries again

    async def _build(self, copy: TableCopy) -> None:
        """Copies a table page by page, from one snapshot."""
        host = self._host
        snapshot = SnapshotAccess(self._router, copy.user)
        reads = ShardReads(self._statements, snapshot, copy.user, 0)
        everything = PlanRead(ReadContext(0, host.shards), IndexedTable(copy.table), Scan(0), [], [])
        scan = TableScan(reads, everything, host.constants.gather_rows)
        number = 0
        self._may_hold_rows = True
        try:
            while not scan.is_done:
                reads.deadline = host.now + STEP_TICKS
                page = await scan.next_page()
                self._snapshots.hold(snapshot.ts)
                await reads.compute(FillCopy(copy.table, snapshot.ts, number, page.packed, scan.is_done))
                number += 1
            copy.reached = Unchanged(snapshot.ts, snapshot.ts)
        except StalePlan:
            copy.reset()
        except StoreError as error:
            copy.reset()
            is_transient = error.info.retryable or error.info.sqlstate == "55P03"  # lock_not_available
            copy.blocked_until = 0 if is_transient else host.now + IDLE_TICKS
            log.warning("n%d does not cache the table %s: %s", host.node, copy.table.name, error)


def _changes_of(copy: TableCopy) -> Fragment:
    """Returns the fragment that reads a shard's changes since the copy's timestamp.

    The lock makes the snapshot wait for the commits in flight, as in nodes/sql/feed.py.
    """
    table = copy.table
    keys = [table.columns[position].sql for position in table.primary_key]
    columns = [column.sql for column in table.columns]
    since = FeedScan(copy.ts, [], table.physical, keys, columns, MAX_PAGE_CHANGES, PAGE_BYTES, FeedPart.ALL_CHANGES, [])
    entries = [(table.id, table.version)]
    locks = [Lock(table.id, b"", LockMode.S)]
    return Fragment(0, "", [], entries, locks, writes=False, is_narrow=True, since=since)
