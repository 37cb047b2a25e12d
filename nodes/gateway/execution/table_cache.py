"""Decides which tables this node keeps copies of, and feeds these copies (docs/architecture/8-sql.md).

A table is copied in the background after its second large read. A SELECT whose text has been a large read then reads
only the changes up to its snapshot. No statement waits for a copy to be made, and none fails because one is lost.
TiDB's TiFlash is the model.
"""

from __future__ import annotations

import logging
from typing import Any

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.base.catalog import Catalog
from nodes.gateway.base.errors import StalePlan
from nodes.gateway.base.host import GatewayHost
from nodes.gateway.base.snapshots import SnapshotRegistry
from nodes.gateway.base.tasks import Task
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.execution.access import SnapshotAccess
from nodes.gateway.execution.shard_reads import ShardReads, TableScan
from nodes.gateway.execution.statements import Rows, StatementProcessor
from nodes.postgres.execution.evaluation import EvaluateGathered, GatherResult
from nodes.postgres.execution.table_cache import CleanCache, FillCopy, ReadCache
from nodes.sql.feed import PAGE_BYTES
from nodes.sql.gather.reads import ReadContext
from nodes.sql.gather.steps import PlanRead
from nodes.sql.plan import BoundStatement, GatherPlan, IndexedTable, Scan
from nodes.sql.schema import ALL_CHANGES, CATALOG_TABLE, FeedScan, Fragment, Lock, TableDef
from txstore.errors import SnapshotTooOld, StoreError
from txstore.protocol.feed import MAX_PAGE_CHANGES

MIN_LARGE_READS = 2
MAX_TABLES = 200
MAX_TEXTS = 2_000
MAX_ROUNDS = 10  # in which copies try to reach a snapshot
IDLE_TICKS = 3_600_000 // TICK_MS  # an unused copy is evicted after this time, and a failed one may be tried again
REFRESH_TICKS = 30_000 // TICK_MS
STEP_TICKS = 600_000 // TICK_MS  # the timeout of each step in the background

log = logging.getLogger("txstore.node")
_decode_counts = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, int, int]]).decode  # of ShardRows


class TableCopy:
    """`ts` is a timestamp that the copy has reached, or 0 if there is none. Its work is charged to `user`."""

    def __init__(self, table: TableDef, user: int) -> None:
        self.table = table
        self.user = user
        self.ts = self.large_reads = self.used_at = self.blocked_until = 0

    def reset(self) -> None:
        self.ts = self.large_reads = 0


class TableCache:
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
        self._texts: dict[int, None] = {}  # the hashes of the texts of large reads, oldest first
        self._snapshots = snapshots
        self._due_at = 0
        self._is_busy = self._may_hold_rows = False

    # -- statements

    def was_large(self, text: str) -> bool:
        return hash(text) in self._texts

    def replaces_pushdown(self, bound: BoundStatement) -> bool:
        """Returns whether this SELECT was a large read before, and its table has a copy."""
        if not self._copies or not bound.fragments or bound.gathered is not None or not self.was_large(bound.text):
            return False
        tables = next(iter(bound.fragments.values())).tables
        return any(each in self._copies and self._copies[each].ts > 0 for each in tables)

    def record_pushdown(self, bound: BoundStatement, rows: Rows, user: int) -> None:
        """Counts a SELECT that the shards have run as a large read if they have scanned many rows."""
        fragment = next(iter(bound.fragments.values()), None)
        if fragment is None or fragment.point or fragment.is_narrow or not fragment.tables:
            return
        scanned = sum([_decode_counts(each)[0][2] for each in rows.values() if isinstance(each, msgspec.Raw)])
        table = self._catalog.table_of(fragment.tables[0][0])
        if table is not None and scanned >= self._host.constants.table_cache_rows:
            self.record_large_read(bound.text, [table], user)

    def record_large_read(self, text: str, tables: list[TableDef], user: int) -> None:
        if any(each.id == CATALOG_TABLE or each.is_materialized_view for each in tables):
            return
        self._texts[hash(text)] = None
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
        """Returns the copies of all its tables, or []."""
        found = [self._copies.get((each.table.id, each.table.version)) for each in plan.tables]
        copies = [each for each in found if each is not None and each.ts]
        for copy in copies:
            copy.used_at = self._host.now
        return copies if len(copies) == len(found) else []

    async def read(
        self, copies: list[TableCopy], reads: ShardReads, work: EvaluateGathered | None
    ) -> GatherResult | None:
        """Advances the copies to the snapshot of `reads`, and runs `work` on them. Returns None if they cannot serve
        that snapshot. Raises StalePlan or a StoreError."""
        snapshot = reads.access
        assert isinstance(snapshot, SnapshotAccess), "copies know nothing of locks and uncommitted writes"
        for _ in range(MAX_ROUNDS):
            since = [each.ts for each in copies]
            fragments = [_changes_of(each) for each in copies]
            parts = dict.fromkeys(self._host.shards.names, fragments)
            changes: Any = await snapshot.run(parts, reads.deadline)
            task = ReadCache([each.table for each in copies], since, snapshot.ts, list(changes.values()), work)
            response: tuple[list[int], GatherResult | None] = await reads.compute(task)
            reached, found = response
            for at, copy in enumerate(copies):
                if copy.ts == since[at] and not reached[at]:
                    copy.reset()
                elif copy.ts:
                    copy.ts = max(copy.ts, reached[at])
            if found is not None or not all(each.ts for each in copies):
                return found
            # If they are not behind, then a statement with a later snapshot has come first.
            if min(reached) >= snapshot.ts and (work is None or not snapshot.restart()):
                break
        return None

    # -- in the background

    def tick(self) -> None:
        if (self._copies or self._may_hold_rows) and not self._is_busy and self._host.now >= self._due_at:
            self._is_busy, self._due_at = True, self._host.now + REFRESH_TICKS
            Task(self._maintain(), self._on_maintained)

    def _on_maintained(self, error: StoreError | None) -> None:
        self._is_busy = False

    def _is_wanted(self, copy: TableCopy) -> bool:
        return not copy.ts and copy.large_reads >= MIN_LARGE_READS and self._host.now >= copy.blocked_until

    async def _maintain(self) -> None:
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
        ids = [each.table.id for each in self._copies.values() if each.ts]
        if self._may_hold_rows:
            await self._statements.compute(CleanCache(ids), 0, self._host.now + STEP_TICKS)
        self._may_hold_rows = bool(ids)

    async def _refresh(self, copy: TableCopy) -> None:
        """Keeps the copy within the history of its table."""
        snapshot = SnapshotAccess(self._router, copy.user)
        try:
            await self.read(
                [copy], ShardReads(self._statements, snapshot, copy.user, self._host.now + STEP_TICKS), None
            )
        except SnapshotTooOld:
            copy.reset()
        except (StalePlan, StoreError):
            return  # the next pass tries again

    async def _build(self, copy: TableCopy) -> None:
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
            copy.ts = snapshot.ts
        except StalePlan:
            copy.reset()
        except StoreError as error:
            copy.reset()
            is_transient = error.info.retryable or error.info.sqlstate == "55P03"
            copy.blocked_until = 0 if is_transient else host.now + IDLE_TICKS
            log.warning("n%d does not cache the table %s: %s", host.node, copy.table.name, error)


def _changes_of(copy: TableCopy) -> Fragment:
    """The lock makes the snapshot wait for the commits in flight, as in nodes/sql/feed.py."""
    table = copy.table
    keys = [table.columns[at].sql for at in table.primary_key]
    columns = [each.sql for each in table.columns]
    since = FeedScan(copy.ts, [], table.physical, keys, columns, MAX_PAGE_CHANGES, PAGE_BYTES, ALL_CHANGES, [])
    entries = [(table.id, table.version)]
    locks = [Lock(table.id, b"", "S")]
    return Fragment(0, "", [], entries, locks, writes=False, is_narrow=True, since=since)
