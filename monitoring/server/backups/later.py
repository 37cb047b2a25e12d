"""Finds out what has happened to definitions and users after the moment of a snapshot.

A restore must not bring back access that was taken away later (revocations.py, txstore/protocol/revoked_access.py).
The later files of the archive tell that. If the cluster that has made them still runs, it tells the rest.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

import msgspec

from monitoring.server.backups import dump
from monitoring.server.backups.archive import SECOND, BackupError, Inventory, Segment, Span, Timeline
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.snapshot import Snapshot
from txstore.client import Cluster
from txstore.errors import SnapshotTooOld
from txstore.protocol.revoked_access import ARCHIVE_LEAD_MS, KINDS, KindRows, LaterAccess
from txstore.protocol.roles import STATE_TABLE
from txstore.protocol.versions import DefinitionVersion, RowVersion, VersionScan


@dataclass
class Later:
    """Holds what is known of the time after a snapshot. If that `is_ignored`, nothing counts as having happened.

    `definitions` may have gaps, but they list all objects that existed at the timestamp `listed_at`. `rows` has the
    newest known rows of some tables, by the id of the table and the key of the row.
    """

    definitions: list[DefinitionVersion] = field(default_factory=list)
    listed_at: int = 0
    is_ignored: bool = False
    rows: dict[int, dict[bytes, RowVersion]] = field(default_factory=dict)

    def newest_rows(self, table: int) -> list[list[str | None]]:
        return [row.values for row in self.rows.get(table, {}).values() if row.values is not None]

    def access(self, state_table: int, as_of: int, is_complete: bool) -> LaterAccess:
        """Returns the definitions, and the rows of the table of users, which are known up to the timestamp `as_of`."""
        kinds = {kind: KindRows(as_of, {}, is_complete) for kind in KINDS}
        for row in self.rows.get(state_table, {}).values():
            kind, key = msgspec.msgpack.decode(row.key)
            if kind in kinds:
                kinds[kind].rows[key] = row.values[2] if row.values else None
        return LaterAccess(list(self.definitions), kinds)

    def add(self, span: Span, definitions: list[DefinitionVersion], rows: list[RowVersion]) -> None:
        """Adds a full backup or a segment of the log. They must come in the order of their ends."""
        self.definitions += definitions
        if not span.after:
            self.listed_at = span.until
            self.rows = {table: {} for table in self.rows}
        for row in sorted(rows, key=lambda row: row.ts):
            if row.table in self.rows:
                self.rows[row.table][row.key] = row


def read_later(cluster: Cluster, snapshot: Snapshot, tables: Collection[int], jobs: ParallelJobs) -> Later:
    """Reads all later definitions, and the newest rows of the `tables`. Raises StoreError or OSError.

    Raises BackupError if a segment is damaged, and neither a later full backup nor the cluster can take its place.
    """
    inventory = snapshot.inventory
    later = Later(rows={id: {row.key: row for row in snapshot.versions(id)} for id in tables})
    spans = sorted([span for span in inventory.files if span.until > snapshot.ts], key=lambda span: span.until)
    jobs.show("looking for later revocations", 0)
    damaged: dict[int, BackupError] = {}  # by the end of the segment
    while spans:
        read = 0
        try:
            for segment in inventory.timeline.read_all([inventory.files[span] for span in spans], Segment):
                later.add(spans[read], segment.definitions, list(_rows_in(inventory.timeline, segment, tables)))
                read += 1
        except BackupError as error:
            if spans[read].after:
                damaged[spans[read].until] = error
        spans = spans[read + 1 :]
    if dump.cluster_id(cluster) == snapshot.cluster_id:
        _add_present(later, cluster, inventory.end)
    if damaged and max(damaged) > later.listed_at:
        advice = "To restore the access of the earlier time as it was, add --revive-access"
        raise BackupError(f"{damaged[max(damaged)]}, so nothing tells which access was taken away in it. {advice}")
    later.definitions = [version for version in later.definitions if version.ts > snapshot.ts]
    return later


def last_access(inventory: Inventory, end: int) -> LaterAccess:
    """Returns the changes from ARCHIVE_LEAD_MS before the timestamp `end` on, for a recovery whose survivors are a
    little behind the archive. Raises BackupError or OSError.
    """
    timeline = inventory.timeline
    start = end - ARCHIVE_LEAD_MS * SECOND // 1000
    spans = sorted([span for span in inventory.files if span.until > start], key=lambda span: span.until)
    table = _state_table(inventory)
    later = Later(rows={table: {}})
    for span, segment in zip(spans, timeline.read_all([inventory.files[span] for span in spans], Segment), strict=True):
        later.add(span, segment.definitions, list(_rows_in(timeline, segment, [table])))
    return later.access(table, end, is_complete=bool(table and later.listed_at))


def _state_table(inventory: Inventory) -> int:
    """Returns the id of the table of users, or 0. Only in a young cluster does a full backup lack it."""
    full = Span(0, inventory.full_backups[-1])
    files = [inventory.files[span] for span in (full, *inventory.log) if span.until >= full.until]
    for segment in inventory.timeline.read_all(files, Segment):
        if ids := [version.object.id for version in segment.definitions if version.object.name == STATE_TABLE]:
            return ids[-1]
    return 0


def _rows_in(timeline: Timeline, segment: Segment, tables: Collection[int]) -> Iterator[RowVersion]:
    """Yields the rows that a full backup or a segment has of these tables."""
    yield from (row for row in segment.rows if row.table in tables)
    for file, ids in segment.row_files.items():
        if not set(ids).isdisjoint(tables):
            yield from (row for row in timeline.read(file, list[RowVersion]) if row.table in tables)


def _add_present(later: Later, cluster: Cluster, after: int) -> None:
    """Adds the present state of the running cluster, and the definitions since `after` as far as it still has them."""
    now, definitions = dump.read_definitions(cluster, 0, 0)
    while after < now:
        try:
            later.definitions += dump.read_definitions(cluster, after, now)[1]
            break
        except SnapshotTooOld:
            after = (after + now + 1) // 2
    tables = [version.object.id for version in definitions if version.object.id in later.rows]
    scans = [VersionScan(shard, 0, now, tables) for shard in (dump.data_shards(cluster) if tables else ())]
    rows = [row for scan in scans for page in dump.pages(cluster, scan) for row in page.rows]
    later.add(Span(0, now), definitions, rows)
