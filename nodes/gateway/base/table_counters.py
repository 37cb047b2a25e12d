"""Counts the scans and the changed rows of each table and index, for pg_stat_user_tables. statistics.py puts the counts
into its periods.

A gateway counts the scans of its statements, and a shard's leader the rows that it changes, whatever has caused that.

*Invariant*: a period has at most MAX_TABLES counters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from nodes.gateway.base.errors import TableOf
from nodes.sql.schema import CATALOG_TABLE, EntryKind, Fragment, Image, TableDef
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
        if is_further_part:
            return
        searched_counts = [self._counts.get(id) or self._add(id) for id in searched]
        # The rows to which an index points are read by key too, which is a part of that index's search.
        by_index = [self._indexed[id] for id in [*scanned, *searched] if id in self._indexed]
        for id, counts in zip(searched, searched_counts, strict=True):
            counts.searches += self._names.get(id) not in by_index

    def record_images(self, images: Sequence[Image]) -> None:
        """Counts the rows that a shard has changed."""
        id = 0
        counts = TableCounts(0)
        for image in images:
            if image.table != id:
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
        for id, counts in self._counts.items():
            if counts.first_id and id not in self._names and (entry := self._table_of(id)) is not None:
                self._describe(id, entry, counts)
        named = [(name, self._counts[id]) for id, name in self._names.items() if id not in self._indexed]
        return [(name, counts) for name, counts in named if counts.first_id]

    @property
    def is_empty(self) -> bool:
        return not any(counts.first_id for counts in self._counts.values())

    def take(self) -> list[TableCounts]:
        """Returns the counts, and begins again."""
        for id, counts in self._counts.items():
            # The entry may have been unknown at first, as after a TRUNCATE in the same transaction.
            if counts.first_id == id and (entry := self._table_of(id)) is not None:
                counts.first_id = entry.first_id or id
        taken = [counts for counts in self._counts.values() if counts.first_id]
        self._counts = {}
        self._indexed = {}
        self._names = {}
        return taken

    def _add(self, id: int) -> TableCounts:
        """Returns new counters for an entry. They have the `first_id` 0 if they are not reported."""
        entry = self._table_of(id)
        counts = TableCounts(0)
        # A copy that a schema change is filling gets its table's counters only when it is finished.
        if len(self._counts) >= MAX_TABLES or (entry is not None and entry.job_id):
            return counts
        self._counts[id] = counts
        if entry is None:  # its transaction is still open, or this node does not know its commit yet
            counts.first_id = id
        else:
            self._describe(id, entry, counts)
        return counts

    def _describe(self, id: int, entry: TableDef, counts: TableCounts) -> None:
        if entry.kind in (EntryKind.TABLE, EntryKind.INDEX) and id != CATALOG_TABLE:
            is_hidden = entry.name.startswith(SYSTEM_PREFIX) or temporary.schema_of(entry.name)
            counts.first_id = 0 if is_hidden else entry.first_id or id
            self._names[id] = entry.name
            if entry.kind == EntryKind.INDEX:
                self._indexed[id] = entry.depends_on[0]
