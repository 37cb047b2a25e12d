"""Counts the scans and the changed rows of each table and index, for pg_stat_user_tables. collector.py puts the counts
into its periods.

A gateway counts the scans of its statements, and a shard's leader the rows that it changes, whatever has caused that.

*Invariant*: a period has at most MAX_TABLES counters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from nodes.gateway.failures.errors import TableOf
from nodes.sql.fragments import Fragment
from nodes.sql.images import Image
from nodes.sql.schema import CATALOG_TABLE, EntryKind, TableDef
from txstore.protocol import temporary
from txstore.protocol.workload import SYSTEM_PREFIX, TableCounts

MAX_TABLES = 10_000


class TableCounters:
    """Has the counts of the open period."""

    def __init__(self, table_of: TableOf) -> None:
        self._table_of = table_of
        self._counts: dict[int, TableCounts] = {}  # by the id of the entry
        self._indexed: dict[int, str] = {}  # the name of each index's table
        self._names: dict[int, str] = {}
        self._unreported: set[int] = set()  # these have counters only so that they are not looked up again

    def record_fragment(self, fragment: Fragment, rows_read: int) -> None:
        """Counts a statement that the shards have run by themselves, given one of its fragments."""
        # A write without a condition inserts, unless it scans.
        is_insert = fragment.writes and fragment.condition[0] == fragment.condition[1] and not fragment.is_scan
        if is_insert or not fragment.tables:
            return
        id = fragment.tables[0][0]
        counts = self._counts.get(id) or self._add(id)
        if fragment.is_scan:
            counts.scans += 1
            counts.rows_scanned += rows_read
        else:
            counts.searches += 1

    def record_reads(self, scanned: Mapping[int, int], searched: Collection[int], is_further_part: bool) -> None:
        """Counts a gathered statement, which has `scanned` so many rows of these entries, and `searched` those by key.

        A further page of a statement adds only its rows.
        """
        for id, rows in scanned.items():
            counts = self._counts.get(id) or self._add(id)
            counts.scans += not is_further_part
            counts.rows_scanned += rows
        if is_further_part or not searched:
            return
        searched_counts = [self._counts.get(id) or self._add(id) for id in searched]
        # The rows to which an index points are read by key too, which is a part of that index's search.
        by_index = [self._indexed[id] for id in [*scanned, *searched] if id in self._indexed]
        for id, counts in zip(searched, searched_counts, strict=True):
            counts.searches += self._names.get(id) not in by_index

    def record_images(self, images: Sequence[Image]) -> None:
        """Counts the rows that a shard has changed."""
        id = 0
        counts: TableCounts | None = None
        for image in images:
            if counts is None or image.table != id:
                id = image.table
                counts = self._counts.get(id) or self._add(id)
            if image.old_key is None:
                counts.inserted += 1
            elif image.row is None:
                counts.deleted += 1
            else:
                counts.updated += 1

    def by_table(self) -> list[tuple[str, TableCounts]]:
        """Returns the names and the counts of the tables. A table stays among them until the next `take`."""
        self._describe_new_entries()
        tables = [id for id in self._names if id not in self._indexed and id not in self._unreported]
        return [(self._names[id], self._counts[id]) for id in tables]

    @property
    def is_empty(self) -> bool:
        return len(self._counts) == len(self._unreported)

    def take(self) -> list[TableCounts]:
        """Returns the counts, and begins again."""
        self._describe_new_entries()
        taken = [counts for id, counts in self._counts.items() if id not in self._unreported]
        self._counts = {}
        self._indexed = {}
        self._names = {}
        self._unreported = set()
        return taken

    def _add(self, id: int) -> TableCounts:
        """Returns new counters for an entry. Until that is known, its `id` stands for its `first_id`."""
        entry = self._table_of(id)
        counts = TableCounts(id)
        # A copy that a schema change is filling gets its table's counters only when it is finished.
        if len(self._counts) >= MAX_TABLES or (entry is not None and entry.job_id):
            return counts
        self._counts[id] = counts
        if entry is not None:  # otherwise its transaction is still open, or this node does not know its commit yet
            self._describe(id, entry)
        return counts

    def _describe_new_entries(self) -> None:
        """Describes the entries that were unknown at their first use, as after a TRUNCATE in the same transaction."""
        for id in self._counts:
            if id not in self._names and id not in self._unreported and (entry := self._table_of(id)) is not None:
                self._describe(id, entry)

    def _describe(self, id: int, entry: TableDef) -> None:
        if entry.kind not in (EntryKind.TABLE, EntryKind.INDEX) or id == CATALOG_TABLE:
            self._unreported.add(id)
            return
        if entry.name.startswith(SYSTEM_PREFIX) or temporary.schema_of(entry.name):
            self._unreported.add(id)
        self._counts[id].first_id = entry.first_id or id
        self._names[id] = entry.name
        if entry.kind == EntryKind.INDEX:
            self._indexed[id] = entry.depends_on[0]
