"""Keeps the statistics of the tables on which a node's statements have a choice (docs/architecture/sql.md#estimates).

They live only in memory, and are made on demand: the first statement that asks for a table has it sampled in the
background (nodes/sql/sampling.py). Later ones have it *checked* after growing pauses. A check asks the shards how many
rows have changed, whichever node wrote them, and enough changes cause a new sample. So no write does any work for the
statistics, and neither does an idle node. ANALYZE samples at once, and sends the result to all nodes.

*Invariants*: no statement but ANALYZE waits for statistics, or fails for them. A node runs one check or sample at a
time in the background.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from nodes.core.host import GATEWAY
from nodes.core.oracle import at_ms
from nodes.core.replicated_log import TICK_MS
from nodes.gateway.authorization.ownership import SYSTEM_USER
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.gateway.dispatch.rpc import RpcClient
from nodes.gateway.execution.statements import StatementProcessor, decoded
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.host import GatewayHost
from nodes.gateway.tasks import Future, Task
from nodes.messages import AnalyzedRequest, AnalyzedResponse, TableSample
from nodes.sql import sampling
from nodes.sql.fragments import Fragment
from nodes.sql.gather.estimates import UNKNOWN, TableStatistics
from nodes.sql.schema import CATALOG_TABLE, TableDef
from txstore.errors import StoreError
from txstore.protocol.requests import StatementContext

# As in PostgreSQL, a table is sampled again when this many rows, plus this fraction of its rows, have changed.
CHANGED_ROWS = 50
CHANGED_FRACTION = 0.1
MISESTIMATE_FACTOR = 10  # an estimate is far off if it is wrong by this factor, and by MISESTIMATE_ROWS
MISESTIMATE_ROWS = 100
FIRST_PAUSE_TICKS = 1_000 // TICK_MS  # between two checks; it doubles each time
MAX_PAUSE_TICKS = 60_000 // TICK_MS
MAX_MISESTIMATE_PAUSE_TICKS = 600_000 // TICK_MS  # some estimates stay far off, however new the statistics are
PAUSE_FACTOR = 10  # a pause is also this many times as long as the work before it
TIMEOUT_TICKS = 600_000 // TICK_MS  # of a check and its sample
DELIVERY_TICKS = 2_000 // TICK_MS  # ANALYZE waits this long for another node
MAX_QUEUED = 1_000  # tables that wait for a check
MAX_BYTES = 8 << 20  # of all statistics in their encoded form; the least recently used ones are evicted
RECORD_BYTES = 200  # a table counts as this much more

log = logging.getLogger("txstore.node")


class TableRecord:
    """Holds one table's statistics, and what decides when they are renewed. Times are ticks unless they have a unit."""

    def __init__(self) -> None:
        self.statistics = UNKNOWN
        self.size = RECORD_BYTES
        self.version = 0  # of the table when it was sampled
        self.sampled_ts = 0
        self.changed_rows = 0  # from `sampled_ts` until `checked_ts`
        self.checked_ts = 0
        self.used_at = 0
        self.due_at = 0  # from then on, a use causes a check
        self.pause = FIRST_PAUSE_TICKS
        self.is_misestimated = False  # since the last check
        self.misestimate_due_at = 0  # from then on, a misestimate causes a check
        self.misestimate_pause = FIRST_PAUSE_TICKS
        self.analyzed_ms = 0  # when ANALYZE last sampled it, since 1970
        self.auto_analyzed_ms = 0  # when this node last sampled it by itself

    def pause_from(self, now: int, at_least: int) -> None:
        """Ends a check, and sets the times until which no other one begins."""
        self.due_at = now + max(self.pause, at_least)
        self.pause = min(2 * self.pause, MAX_PAUSE_TICKS)
        if self.is_misestimated:
            self.misestimate_due_at = now + max(self.misestimate_pause, at_least)
            self.misestimate_pause = min(2 * self.misestimate_pause, MAX_MISESTIMATE_PAUSE_TICKS)
        self.is_misestimated = False


class StatisticsCache:
    """Has this node's statistics of tables, and renews them."""

    def __init__(
        self, host: GatewayHost, catalog: Catalog, router: ReadRouter, rpc: RpcClient, statements: StatementProcessor
    ) -> None:
        self._host = host
        self._catalog = catalog
        self._router = router
        self._rpc = rpc
        self._statements = statements
        self._records: dict[int, TableRecord] = {}  # by the id of the table
        self._size = 0  # of all records
        self._queue: dict[int, None] = {}  # the ids of the tables to check, in order; the first one may be running
        self._is_busy = False
        self._generation = 0

    # -- statements

    def of(self, table: TableDef) -> TableStatistics:
        """Returns the table's current statistics, or UNKNOWN. If a check is due, it begins at the next tick."""
        record = self._records.get(table.id) or self._add(table.id)
        record.used_at = now = self._host.now
        if now >= record.due_at and len(self._queue) < MAX_QUEUED:
            self._queue[table.id] = None
        return record.statistics

    def shown_to(self, table: TableDef, user: int, context: StatementContext) -> TableStatistics:
        """Returns the statistics on which an EXPLAIN may depend. Raises BadRequest if the statement's role is gone.

        A role without SELECT on the whole table learns only its number of rows.
        """
        statistics = self.of(table)
        entry = self._catalog.table_of(table.id)  # a plan's own copy lacks the privileges
        may_read = entry is not None and self._statements.authorizer.privilege_test(user, context)("SELECT", entry)
        return statistics if may_read else statistics.without_values()

    def report(self, table: TableDef, estimated_rows: float, found_rows: int) -> None:
        """Notes how many rows a search has found. If its estimate was far off, the table is checked early, and a few
        changed rows are then enough for a new sample.
        """
        actual_rows = float(found_rows)
        if max(estimated_rows, actual_rows) <= MISESTIMATE_FACTOR * min(estimated_rows, actual_rows) + MISESTIMATE_ROWS:
            return
        record = self._records.get(table.id)
        now = self._host.now
        if record is not None and now >= record.misestimate_due_at and len(self._queue) < MAX_QUEUED:
            record.is_misestimated = True
            self._queue[table.id] = None

    def analyzed_ms(self, table: TableDef) -> tuple[int, int]:
        """Returns when ANALYZE last sampled the table, and when this node did by itself. 0 stands for unknown."""
        record = self._records.get(table.id)
        return (0, 0) if record is None else (record.analyzed_ms, record.auto_analyzed_ms)

    # -- ANALYZE

    async def analyze(self, ids: Sequence[int], user: int, deadline: int) -> None:
        """Samples the committed tables with these ids, and gives the statistics to all nodes that answer in time.

        Raises a StoreError.
        """
        host = self._host
        deliveries: list[Future[None]] = []
        for id in ids:
            sample = await self._sample_current(id, user, deadline)
            if sample is None:
                continue
            self._put_analyzed(sample)
            for node in host.nodes():
                if node != host.node:
                    deliveries.append(Future())
                    self._rpc.send_sample(node, sample, host.now + DELIVERY_TICKS, deliveries[-1].resolve)
        for delivery in deliveries:
            await delivery

    def on_analyzed(self, sender: int, message: AnalyzedRequest) -> None:
        self._put_analyzed(message.sample)
        self._host.send(sender, GATEWAY, AnalyzedResponse(message.request_id))

    def _put_analyzed(self, sample: TableSample) -> None:
        record = self.put(sample)
        record.analyzed_ms = max(record.analyzed_ms, sample.taken_ms)
        # The transaction of ANALYZE may be about to commit more rows.
        record.pause = FIRST_PAUSE_TICKS
        record.due_at = self._host.now + FIRST_PAUSE_TICKS

    async def _sample_current(self, id: int, user: int, deadline: int) -> TableSample | None:
        """Samples a table, and begins again if it changes or a shard splits. Returns None if it does not exist."""
        while (table := self._catalog.table_of(id)) is not None:
            try:
                return await self._sample(table, user, deadline)
            except StalePlan:
                pass
            await self._statements.refresh_catalog(deadline)
        return None

    # -- in the background

    def tick(self) -> None:
        if self._queue and not self._is_busy:
            self._is_busy = True
            Task(self._check_queued(), self._on_checked)

    def _on_checked(self, _: None) -> None:
        self._is_busy = False

    async def _check_queued(self) -> None:
        host = self._host
        while self._queue:
            id = next(iter(self._queue))
            record = self._records.get(id) or self._add(id)
            begun_at = host.now
            try:
                await self._renew(id, record)
                record.pause_from(host.now, min(PAUSE_FACTOR * (host.now - begun_at), TIMEOUT_TICKS))
            except StalePlan:
                record.pause_from(host.now, 0)
            except StoreError as error:
                record.pause_from(host.now, 0)
                if not error.info.retryable:
                    log.warning("n%d has no new statistics of the table %d: %s", host.node, id, error)
            del self._queue[id]

    async def _renew(self, id: int, record: TableRecord) -> None:
        """Samples the table if its statistics are missing or outdated. Raises StalePlan or a StoreError."""
        table = self._catalog.table_of(id)
        if table is None or id == CATALOG_TABLE:
            return
        deadline = self._host.now + TIMEOUT_TICKS
        if table.fits(record.version) and not await self._has_changed(table, record, deadline):
            return
        sample = await self._sample(table, SYSTEM_USER, deadline)
        if sample.statistics.rows > 2 * record.statistics.rows:  # it is probably being loaded
            record.pause = record.misestimate_pause = FIRST_PAUSE_TICKS
        self.put(sample).auto_analyzed_ms = sample.taken_ms

    async def _has_changed(self, table: TableDef, record: TableRecord, deadline: int) -> bool:
        """Counts the changes since the last check, and returns whether they call for a new sample."""
        rows = record.statistics.rows
        enough = CHANGED_ROWS + (0 if record.is_misestimated else int(CHANGED_FRACTION * rows))
        since_ts = record.checked_ts
        fragment = sampling.count_changes(table, since_ts, enough)
        counts, ts = await self._count(fragment, SYSTEM_USER, deadline)
        changed = sum(counts.values())
        if changed < enough and ts - since_ts > at_ms(self._host.constants.history_kept_ms):
            # The history has forgotten the rows that were deleted.
            counts, _ = await self._count(sampling.count_rows(table), SYSTEM_USER, deadline)
            changed = max(changed, rows - sum(counts.values()) - record.changed_rows)
        if record.checked_ts == since_ts:  # otherwise ANALYZE has come in between
            record.changed_rows += changed
            record.checked_ts = max(since_ts, ts)
        return record.changed_rows >= enough

    # -- samples

    async def _sample(self, table: TableDef, user: int, deadline: int) -> TableSample:
        """Counts the table's rows, and reads a sample of them. Raises StalePlan or a StoreError."""
        indexes = [
            entry for entry in self._catalog.objects if entry.is_stored_index and entry.depends_on[0] == table.name
        ]
        plan = sampling.plan_sample(table, sorted(indexes, key=lambda index: index.id))
        counts, ts = await self._count(sampling.count_rows(table), user, deadline)
        rows = sum(counts.values())
        stride = plan.stride(rows)
        # Each shard begins elsewhere, because the rows at the same position of all shards are often alike.
        parts = {
            shard: [sampling.read_sample(table, plan, number * stride // len(counts), stride, count)]
            for number, (shard, count) in enumerate(counts.items())
            if count
        }
        statistics = TableStatistics(0, 0)
        if parts:
            _, answers = await self._router.read(parts, deadline, None, None, user)
            work = sampling.ComputeStatistics(plan, rows, [answers[shard] for shard in parts])
            statistics = await self._statements.compute(work, user, deadline)
        return TableSample(table.id, table.version, ts, self._host.clock_ms(), statistics)

    async def _count(self, fragment: Fragment, user: int, deadline: int) -> tuple[dict[str, int], int]:
        """Runs a count on all shards. Returns each one's result, and a timestamp up to which all have counted."""
        shards = self._host.shards.names
        _, answers = await self._router.read({shard: [fragment] for shard in shards}, deadline, None, None, user)
        rows = {shard: decoded(answers[shard])[0].rows[0] for shard in shards}
        return {shard: row[0] for shard, row in rows.items()}, min([row[1] for row in rows.values()])

    def put(self, sample: TableSample) -> TableRecord:
        """Replaces a table's statistics, and gives them the next generation. Returns the table's record."""
        size = RECORD_BYTES + len(msgspec.msgpack.encode(sample.statistics))
        self._make_room(size)
        record = self._records.get(sample.table_id) or self._add(sample.table_id)
        if sample.ts >= record.sampled_ts:  # a slow sample may arrive after a later one
            self._generation += 1
            self._size += size - record.size
            record.statistics = replace(sample.statistics, generation=self._generation)
            record.size = size
            record.version = sample.version
            record.sampled_ts = record.checked_ts = sample.ts
            record.changed_rows = 0
        return record

    def _add(self, id: int) -> TableRecord:
        self._make_room(RECORD_BYTES)
        record = self._records[id] = TableRecord()
        record.used_at = self._host.now
        self._size += record.size
        return record

    def _make_room(self, size: int) -> None:
        """Evicts the least recently used tables if `size` more bytes do not fit. It frees enough for many others."""
        if self._size + size <= MAX_BYTES:
            return
        for id in sorted(self._records, key=lambda id: self._records[id].used_at):
            if self._size + size > MAX_BYTES * 0.9:
                self._size -= self._records.pop(id).size
