"""Collects the figures behind the size functions, pg_class.reltuples and pg_stat_user_tables.

The sources are those of the admin's page Tables: the sizes that the shards measure, and the nodes' statistics.

Both sets are JSON objects. The key of a table is its oid, and that of an index is "oid of its table/name".

- `sizes` has `rows`, `bytes`, `table_bytes` and `index_bytes` for each. It also has the sizes of the `databases` by
  name, and their `total`.
- `tables` has the columns of pg_stat_all_tables or pg_stat_all_indexes for each.

*Invariant*: a size that some shard has not measured is left out, because a part of the sum would mislead.
See docs/architecture/sql.md#statistics-views.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from time import monotonic

import msgspec
from django.utils import timezone

from monitoring.models import TableTotals
from monitoring.server import store
from monitoring.server.pgwire import users
from monitoring.server.pgwire.admin_client import TIMEOUT_S
from monitoring.server.pgwire.links import Links
from monitoring.server.pgwire.shared_collection import SharedCollection
from monitoring.workload import usage
from txstore.errors import StoreError, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.statistics_views import ClusterRows, RowSet, ScopedTable, TableScope
from txstore.protocol.workload import TableSize

Row = dict[str, int | datetime | None]

MEASURE_WAIT_S = 5
MEASURE_POLL_S = 0.02
COPY_AGAIN_S = 1

_THREAD = ThreadPoolExecutor(1, "reads the totals of tables")


@dataclass
class ClusterSizes:
    """The sums over all shards, with one replica of each.

    `entries` has the tables and indexes by id. `databases` has the bytes by namespace, or None without all shards.
    """

    entries: dict[int, TableSize] = field(default_factory=dict)
    databases: Counter[str] | None = None
    gaps: list[str] = field(default_factory=list)


class TableViews:
    """Answers the sessions of this SQL server that need the figures of tables."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._sizes = SharedCollection(self._collect)
        self._copy_at = 0.0
        self._is_slow = False  # the last collection has not seen the end of its measurement

    async def answer(self, wanted: RowSet, scope: TableScope) -> ClusterRows:
        """Returns the wanted set, and always the sizes. Raises TooLarge."""
        sizes = await self._sizes.result()
        gaps = list(sizes.gaps)
        sets = {RowSet.SIZES.value: msgspec.json.encode(size_rows(sizes, scope))}
        if wanted == RowSet.TABLES:
            totals = None
            try:
                totals = await users.in_thread(_THREAD, lambda: self._totals(scope))
            except StoreError as error:
                gaps.append(f"the counters of tables are unknown: {error}")
            sets[wanted.value] = msgspec.json.encode(dict(statistics_rows(sizes, totals, scope)))
        if sum(map(len, sets.values())) > MAX_MESSAGE_BYTES:
            raise TooLarge("the database has too many tables to list their statistics in SQL: use the admin")
        return ClusterRows({name: rows.decode() for name, rows in sets.items()}, gaps)

    def _totals(self, scope: TableScope) -> dict[int, TableTotals]:
        """Returns the totals by `first_id`. It first copies the nodes' new periods, so that it needs no worker."""
        if monotonic() >= self._copy_at:
            with suppress(StoreError):
                usage.copy(store.cluster(), timezone.now())
            self._copy_at = monotonic() + COPY_AGAIN_S
        ids = [table.first_id for table in scope.tables]
        ids += [index.first_id for table in scope.tables for index in table.indexes]
        return TableTotals.objects.in_bulk(ids)

    async def _collect(self) -> ClusterSizes:
        try:
            return await self._measure()
        except StoreError as error:
            return ClusterSizes(gaps=[f"the sizes of tables are unknown: {error}"])

    async def _measure(self) -> ClusterSizes:
        """Has the shards measure, and waits a little for that. If it takes longer, the previous sizes serve, and later
        statements do not wait for the same measurement again.
        """
        client = self._links.client
        deadline = monotonic() + (0 if self._is_slow else MEASURE_WAIT_S)
        answer = await client.table_sizes(TIMEOUT_S, fresh=True)
        while answer.measuring and monotonic() < deadline:
            await asyncio.sleep(MEASURE_POLL_S)
            answer = await client.table_sizes(TIMEOUT_S)
        self._is_slow = answer.measuring > 0
        shards = {shard.name for shard in await client.shards(TIMEOUT_S) if shard.slots}
        return summed(answer.sizes, shards, set(answer.measured))


def summed(sizes: list[TableSize], shards: set[str], measured: set[str]) -> ClusterSizes:
    """Adds up the sizes on the live `shards`, of which those in `measured` have reported theirs."""
    if missing := shards - measured:
        return ClusterSizes(
            gaps=[f"the sizes of tables are unknown until {', '.join(sorted(missing))} has measured them"]
        )
    # While a leader moves, two nodes may report the same shard.
    by_entry = defaultdict[int, dict[str, TableSize]](dict)
    for size in sizes:
        if size.shard in shards:
            by_entry[size.id][size.shard] = size
    entries = {}
    databases = Counter[str]()
    for id, by_shard in by_entry.items():
        parts = list(by_shard.values())
        total = TableSize(
            parts[0].table,
            "",
            sum(part.rows for part in parts),
            sum(part.bytes for part in parts),
            sum(part.history_bytes for part in parts),
        )
        databases[namespace_of(total.table)] += total.bytes + total.history_bytes
        if len(parts) == len(shards):
            entries[id] = total
    return ClusterSizes(entries, databases)


def size_rows(sizes: ClusterSizes, scope: TableScope) -> dict[str, object]:
    """Returns the set `sizes`."""
    by_namespace = sizes.databases
    databases = {name: None if by_namespace is None else by_namespace[key] for name, key in scope.databases.items()}
    rows: dict[str, object] = {"databases": databases, "total": None if by_namespace is None else by_namespace.total()}
    for table in scope.tables:
        rows.update(_sizes_of(table, sizes.entries))
    return rows


def _sizes_of(table: ScopedTable, entries: dict[int, TableSize]) -> Iterator[tuple[str, dict[str, int]]]:
    """Yields the keys and the sizes of a table and its indexes. Old versions of rows count as TOAST would."""
    if (size := entries.get(table.id)) is None:
        return
    stored = []
    for index in table.indexes:
        key = f"{table.oid}/{index.name}"
        if not index.is_stored:  # it is the table's own order, or the shards keep nothing for it
            yield key, {"rows": size.rows if index.is_table_key else 0, "bytes": 0, "table_bytes": 0, "index_bytes": 0}
        elif (index_size := entries.get(index.id)) is not None:
            stored.append(index_size.bytes + index_size.history_bytes)
            yield key, _size_columns(index_size) | {"index_bytes": 0}
    is_complete = len(stored) == sum(index.is_stored for index in table.indexes)
    yield str(table.oid), _size_columns(size) | ({"index_bytes": sum(stored)} if is_complete else {})


def _size_columns(size: TableSize) -> dict[str, int]:
    return {"rows": size.rows, "bytes": size.bytes, "table_bytes": size.bytes + size.history_bytes}


def statistics_rows(
    sizes: ClusterSizes, totals: Mapping[int, TableTotals] | None, scope: TableScope
) -> Iterator[tuple[str, Row]]:
    """Yields the keys and the rows of the set `tables`. `totals` are by `first_id`, or None if they are unknown."""
    unused = TableTotals()
    for table in scope.tables:
        size = sizes.entries.get(table.id)
        row: Row = {"n_live_tup": None if size is None else size.rows}
        for column, time_ms in (("last_analyze", table.analyzed_ms), ("last_autoanalyze", table.auto_analyzed_ms)):
            if time_ms:
                row[column] = datetime.fromtimestamp(time_ms / 1000, UTC)
        if totals is not None and not table.is_temporary:
            own = totals.get(table.first_id, unused)
            searches = {}
            for index in table.indexes:
                total = totals.get(index.first_id, unused)
                # The shards cannot use an index that they do not store.
                searches[index.name] = own.searches if index.is_table_key else total.searches + total.scans
                yield f"{table.oid}/{index.name}", {"idx_scan": searches[index.name]}
            row |= {
                "seq_scan": own.scans,
                # The estimate depends on how many rows have met a condition, which a view may hide.
                "seq_tup_read": own.rows_scanned if table.is_readable else None,
                "idx_scan": sum(searches.values()) if searches else None,
                "n_tup_ins": own.inserted,
                "n_tup_upd": own.updated,
                "n_tup_del": own.deleted,
            }
        yield str(table.oid), row
