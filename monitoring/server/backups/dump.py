"""Copies versions from the running store to an archive, as a full backup or as a segment of the log.

A *version* is a row or a definition with the timestamp at which it begins (txstore/protocol/versions.py).

*Invariant*: the schema, all rows and all sequences are read up to one timestamp. Only a few pages are in memory.
"""

import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from monitoring.server.backups import schema
from monitoring.server.backups.archive import ID, ROWS, Archive, BackupError, Segment, Span, Timeline
from monitoring.server.backups.jobs import TIMEOUT_S, ParallelJobs
from txstore.client import Cluster
from txstore.client.loading import Progress
from txstore.errors import SnapshotTooOld, TooLarge, Unavailable
from txstore.protocol.versions import CATALOG_SHARD, DefinitionVersion, RowVersion, VersionScan, VersionsPage
from txstore.protocol.workload import SYSTEM_PREFIX

FIRST_TIMEOUTS_S = (6.0, 20.0)  # see `_page`
INLINE_BYTES = 512 << 10  # a segment holds this much of its rows itself


def cluster_id(cluster: Cluster, timeout: float = TIMEOUT_S) -> str:
    """Returns the id of the cluster, which names its timeline. Raises Unavailable before the bootstrap."""
    if not (reported_id := cluster.status(wide=False, timeout=timeout)["cluster_id"]):
        raise Unavailable("the cluster is not bootstrapped yet")
    return str(reported_id)


def now(cluster: Cluster, timeout: float = TIMEOUT_S) -> int:
    """Returns a fresh timestamp of the cluster.

    A scan whose `until` is 0 reports the present timestamp. This one begins after the greatest timestamp, so it has no
    versions to read.
    """
    return _page(cluster, VersionScan(CATALOG_SHARD, (1 << 63) - 1, 0), timeout).until


def back_up(cluster: Cluster, archive: Archive, jobs: ParallelJobs, keep: int = 0) -> tuple[int, int]:
    """Adds a full backup, and returns its timestamp and its number of rows, without those of the system tables.

    Unless `keep` is 0, it then keeps that many of this cluster's full backups, and deletes what is older. Raises
    BackupError, StoreError or OSError.
    """
    timeline = Timeline(archive, cluster_id(cluster))
    timeline.find(ID, str)  # raises BackupError if the archiver has written this file with another encryption key
    try:
        ts, definitions = read_definitions(cluster, 0, 0)
        segment = Segment(definitions)
        RowCopier(cluster, timeline, Span(0, ts), segment, definitions).run(jobs)
    except SnapshotTooOld as error:
        message = "it took longer than snapshot_age_max_ms, or paused for history_kept_ms: raise that setting"
        raise BackupError(message) from error
    timeline.write_segment(Span(0, ts), segment)
    if keep:
        timeline.delete_before(min(ts, *timeline.full_backups()[-keep:]))
    # In a full backup, every row has the backup's own timestamp.
    counts = segment.counts.get(ts, {})
    return ts, sum(written for name, (written, _) in counts.items() if not name.startswith(SYSTEM_PREFIX))


def pages(cluster: Cluster, scan: VersionScan) -> Iterator[VersionsPage]:
    """Yields all pages of a scan, up to one timestamp. If the shard has split, its successors continue the scan."""
    while True:
        yield (page := _page(cluster, scan))
        for shard in page.successors:
            yield from pages(cluster, replace(scan, shard=shard, until=page.until))
        if not page.next:
            return
        scan = replace(scan, until=page.until, cursor=page.next)


def _page(cluster: Cluster, scan: VersionScan, timeout: float = TIMEOUT_S) -> VersionsPage:
    """Reads one page within `timeout` seconds, after up to two shorter attempts.

    The short attempts are for the first page of a scan that the archive's log may be waiting for (`is_urgent`), so that
    a node that is cut off does not hold up the log.
    """
    short_timeouts = [limit for limit in FIRST_TIMEOUTS_S if limit < timeout and scan.is_urgent and not scan.cursor]
    for seconds in short_timeouts:
        with suppress(Unavailable, TooLarge):  # a worker reports its timeout as TooLarge
            return cluster.versions(scan, seconds)
    return cluster.versions(scan, timeout)


def read_definitions(cluster: Cluster, after: int, until: int) -> tuple[int, list[DefinitionVersion]]:
    """Returns the timestamp that `until` stands for, and the definitions that begin within the span.

    As in VersionScan, an `until` of 0 means now, and an `after` of 0 asks for all that a snapshot at `until` sees.
    """
    all_pages = list(pages(cluster, VersionScan(CATALOG_SHARD, after, until)))
    return all_pages[0].until, [definition for page in all_pages for definition in page.definitions]


def data_shards(cluster: Cluster) -> list[str]:
    """Returns the names of the shards that hold rows, which are all but that of the catalog."""
    return [shard.name for shard in cluster.shards(TIMEOUT_S) if shard.name != CATALOG_SHARD]


class RowCopier:
    """Adds the rows that the `objects` have within a span to a segment.

    Up to INLINE_BYTES go into the segment itself, and a page that does not fit becomes a row file of the timeline. The
    caller writes the segment afterwards. archive.py explains these terms.
    """

    def __init__(
        self, cluster: Cluster, timeline: Timeline, span: Span, segment: Segment, objects: Iterable[DefinitionVersion]
    ) -> None:
        self._cluster = cluster
        self._timeline = timeline
        self._span = span
        self._segment = segment
        self._objects = {version.object.id: version.object for version in objects if schema.has_saved_rows(version)}
        self._inline_bytes = 0
        self._lock = threading.Lock()

    def run(self, jobs: ParallelJobs) -> None:
        """Copies the rows of all shards.

        After a failure it deletes its row files, because repeated attempts would fill the archive.
        """
        try:
            jobs.run("saving", self._copy_shard, data_shards(self._cluster))
        except BaseException:
            with suppress(OSError):
                self._timeline.delete(self._segment.row_files)
            raise

    def _copy_shard(self, shard: str, progress: Progress) -> None:
        count = 0
        for page in pages(self._cluster, VersionScan(shard, *self._span, list(self._objects))):
            if page.rows:
                self._add(page.rows)
            progress(count := count + len(page.rows))

    def _add(self, rows: list[RowVersion]) -> None:
        """Adds a page of rows to the segment itself while that has room, or else writes it as a row file."""
        encoded = msgspec.msgpack.encode(rows)
        file = f"{ROWS}{self._span.until:019}-{uuid4().hex}"
        with self._lock:
            self._count(rows)
            if self._inline_bytes + len(encoded) <= INLINE_BYTES:
                self._inline_bytes += len(encoded)
                self._segment.rows += rows
                return
            self._segment.row_files[file] = sorted({row.table for row in rows})
        self._timeline.write(file, msgspec.Raw(encoded))

    def _count(self, rows: list[RowVersion]) -> None:
        """Counts the written and the deleted rows of tables, for `restore --list`."""
        for row in rows:
            if (table := self._objects[row.table]).kind == schema.TABLE:
                counts = self._segment.counts.setdefault(row.ts, {}).setdefault(table.name, [0, 0])
                counts[row.values is None] += 1  # index 0 counts the written rows, and 1 the deleted ones
