"""Extends the log every two seconds, makes a full backup each day, and deletes what has expired.

Each host runs an archiver, and those of one archive elect a leader, which does the work. The election only saves work,
because files state facts about the past, whoever writes them (archive.py, which also describes the files). Hosts that
do not share their folder have different archives, so each of them writes a complete one.

*Invariant*: a segment never claims a span that was not read. If the history has expired, or its commits do not fit
into the archive, the log gets a gap.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from uuid import uuid4

from monitoring.server.backups import dump, schema
from monitoring.server.backups.archive import (
    DAY,
    HEAD,
    ID,
    LOG,
    SECOND,
    Archive,
    BackupError,
    Head,
    Inventory,
    Segment,
    Span,
    Timeline,
    ranges_of,
    time_text,
)
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.quota import ArchiveFull, Quota
from monitoring.server.backups.transactions import IdFinder, database_names
from nodes.hangs import send_heartbeat
from txstore.client import Cluster, Lock
from txstore.errors import SnapshotTooOld, StoreError
from txstore.protocol.versions import DefinitionVersion

INTERVAL_S = 2.0  # between two extensions of the log
CAMPAIGN_S = 1.0  # between two attempts to become the leader
TTL_S = 4.0  # the leader's lease
STALL_S = 25.0  # a leader that writes no file for this long resigns
# The pause between two maintenances is this many times as long as the listing of the archive takes, within the limits.
PAUSE_FACTOR = 100
MIN_MAINTENANCE_S = 10.0
MAX_MAINTENANCE_S = 3_600.0
MAINTENANCE_RETRY_S = 30.0
FULL_BACKUP_EVERY = DAY
MAX_SPAN = 10 * SECOND  # limits the commits in one segment while the log catches up
ERRORS = (BackupError, StoreError, OSError)

logger = logging.getLogger(__name__)


class LogWriter:
    """Continues a timeline's log from its head. After an error, `extend` can be called again.

    `cluster` returns the current client. `idle` is the span from the end of the last segment to the newest timestamp
    that was read, and no commit lies within it. It is recorded only in the head, so an idle cluster adds no segments.
    `error` is the failure of the last maintenance (`maintain`), which the next head reports.
    """

    def __init__(self, cluster: Callable[[], Cluster], timeline: Timeline, host: str) -> None:
        self._cluster = cluster
        self._timeline = timeline
        self._host = host
        self._ids = IdFinder()
        self._catalog: dict[int, DefinitionVersion] | None = None  # as of the end of `idle`
        head = self._read_head()
        self.idle = head.idle
        self.began_at = head.idle.until  # this writer has left no gap since then
        self._listed = head  # what the archive had at the last maintenance
        self.error = head.error

    def extend(self) -> None:
        """Archives all commits up to now. Raises BackupError, StoreError or OSError."""
        now = dump.now(self._cluster())
        step = MAX_SPAN
        if now < self.idle.until:
            raise BackupError(f"{self._timeline} is ahead of its cluster, whose files were set back: use another place")
        try:
            while self.idle.until < now:
                has_written = self._archive(min(now, self.idle.until + step))
                # Growing steps cross a long idle time quickly.
                step = MAX_SPAN if has_written else 2 * step
                self._write_head()
        except (SnapshotTooOld, ArchiveFull) as error:
            reason = error if isinstance(error, ArchiveFull) else "that history has expired"
            logger.error("the log has a gap from %s on, because %s", time_text(self.idle.until), reason)
            self.idle = Span(now, now)
            self.began_at = now
            self._catalog = None
            self._write_head()

    def on_listed(self, inventory: Inventory) -> None:
        """Takes the archive's listing. The next heads report its ranges and backups."""
        self._listed = Head(inventory.idle or self.idle, self._host, inventory.ranges(), inventory.full_backups)

    def _archive(self, until: int) -> bool:
        """Reads the changes from the end of the log up to `until`. Returns whether there were any to write."""
        cluster = self._cluster()
        after = self.idle.until
        # After a start or a gap, the whole catalog is read once. Later it is kept up to date from the segments.
        if self._catalog is None:
            self._catalog = schema.catalog_after({}, dump.read_definitions(cluster, 0, after)[1])
        segment = Segment(dump.read_definitions(cluster, after, until)[1])
        # The copier uses the last version of each object in this list, which is thus the oldest. So the rows of a table
        # that is renamed within the span are counted under its old name.
        versions = [*segment.definitions[::-1], *self._catalog.values()]
        copier = dump.RowCopier(cluster, self._timeline, Span(after, until), segment, versions)
        copier.run(ParallelJobs())
        segment.databases = database_names(segment, versions)
        segment.transactions = self._ids.find(
            cluster, {*segment.counts, *(definition.ts for definition in segment.definitions)}
        )
        if has_changes := segment != Segment([]):
            # The segment also covers the idle time before it, so it adjoins the previous one.
            self._timeline.write_segment(Span(self.idle.after, until), segment)
        self.idle = Span(until if has_changes else self.idle.after, until)
        self._catalog = schema.catalog_after(self._catalog, segment.definitions)
        return has_changes

    def _read_head(self) -> Head:
        """Returns the head. If it is missing or damaged, the log goes on after its last segment, or begins now."""
        try:
            if (head := self._timeline.find(HEAD, Head)) is not None:
                return head
        except BackupError as error:
            logger.error("%s; it will be replaced", error)
        end = max((span.until for span in self._timeline.files([LOG])), default=0) or dump.now(self._cluster())
        return Head(Span(end, end), self._host, [], [])

    def _write_head(self) -> None:
        """Writes the head. Its ranges are those of the last listing, extended by what this writer has added since."""
        listed = self._listed
        written = Span(max(self.began_at, listed.idle.until), self.idle.until)
        ranges = ranges_of(listed.full_backups, [*map(Span._make, listed.ranges), written])
        self._timeline.write(HEAD, Head(self.idle, self._host, ranges, listed.full_backups, self.error))


def maintain(
    cluster: Cluster, inventory: Inventory, kept_days: float, jobs: ParallelJobs, is_early: bool = False
) -> bool:
    """Does the periodic *maintenance* of a timeline, and returns whether its `inventory` is now out of date.

    It first deletes what the last `kept_days` do not need, which makes room. Then it makes a full backup if there is
    none, if the newest is a day old, if the log has a gap after it, or if one is wanted early. Otherwise it counts the
    row files that an earlier version has written, once.
    """
    has_deleted = _delete_expired(inventory, inventory.end, kept_days)
    inventory.timeline.delete_old_heads()
    if is_early or not inventory.has(inventory.end) or inventory.end - inventory.full_backups[-1] >= FULL_BACKUP_EVERY:
        ts, rows = dump.back_up(cluster, inventory.timeline.archive, jobs)
        logger.info("made the full backup of %s, with %d rows", time_text(ts), rows)
        return True
    if inventory.unrecorded:
        inventory.timeline.record_counts(inventory.files.values())
    return has_deleted or bool(inventory.unrecorded)


def _delete_expired(inventory: Inventory, now: int, kept_days: float) -> bool:
    """Deletes the files before the newest full backup that is at least `kept_days` older than the timestamp `now`.

    Returns whether there were any.
    """
    needed_from = max((ts for ts in inventory.full_backups if ts <= now - int(kept_days * DAY)), default=0)
    if has_expired := any(span.until < needed_from for span in inventory.files):
        inventory.timeline.delete_before(needed_from)
    return has_expired


class Archiver:
    """Runs for the leadership of an archive, and archives while it leads.

    It outlasts every failure of the cluster and of the archive. `cluster` returns the current client, and `quota`
    limits the size of the archive.
    """

    def __init__(
        self, cluster: Callable[[], Cluster], archive: Archive, kept_days: float, host: str, quota: Quota | None = None
    ) -> None:
        self._cluster = cluster
        self._archive = archive
        # Only writes to this object show progress. stalls.py and the maintenance go on writing while the log hangs.
        archive.on_write = send_heartbeat
        self._quota = quota
        if quota:
            archive.admit = quota.admit_log
        self._kept_days = kept_days
        self._host = host
        self._last_error = ""
        self._maintenance = threading.Thread()
        self._maintain_at = 0.0
        self._retry_at = 0.0  # after a failed maintenance, the archive is only listed until then
        self._make_room_at = 0.0

    def run(self) -> None:
        """Campaigns and archives for ever. An error that repeats is logged once."""
        while True:
            send_heartbeat()
            try:
                self._campaign()
            except ERRORS as error:
                if str(error) != self._last_error:
                    logger.error("this archiver cannot work, and keeps trying: %s", error)
                self._last_error = str(error)
                if isinstance(error, OSError) and time.monotonic() >= self._make_room_at:
                    self._make_room()
                time.sleep(CAMPAIGN_S)

    def _make_room(self) -> None:
        """Deletes expired files after the archive has failed, in case it is full.

        The usual maintenance cannot help then: the log fails before it, and the log's end, by which it measures age,
        does not advance.
        """
        with suppress(*ERRORS):
            timeline = Timeline(self._archive, dump.cluster_id(self._cluster()))
            _delete_expired(timeline.inventory(), dump.now(self._cluster()), self._kept_days)
        self._make_room_at = time.monotonic() + MAINTENANCE_RETRY_S

    def _campaign(self) -> None:
        """Waits until the archive has no leader, tries to become it, and then archives while it leads.

        An archiver that fails resigns, because another host may still reach the archive.
        """
        timeline = Timeline(self._archive, dump.cluster_id(self._cluster()))
        if timeline.find(ID, str) is None:
            timeline.write(ID, uuid4().hex)
        archive_id = timeline.read(ID, str)
        lock_name = f"txstore.archiver.{archive_id}"
        while self._cluster().leader(lock_name) is not None:
            send_heartbeat()
            time.sleep(CAMPAIGN_S)
        leadership = self._cluster().campaign(lock_name, TTL_S, holder=self._host)
        if leadership.acquire(blocking=False):
            threading.Thread(target=self._resign_if_stalled, args=(leadership,), daemon=True).start()
            try:
                self._lead(timeline, archive_id, leadership)
            finally:
                with suppress(StoreError):
                    leadership.release()

    def _resign_if_stalled(self, leadership: Lock) -> None:
        """Releases the leadership if no file is written for STALL_S. It runs in a thread of its own.

        A network folder can hang without an error, while the lease is still being renewed.
        """
        while leadership.is_held:
            writes = self._archive.writes
            time.sleep(STALL_S)
            if self._archive.writes == writes and leadership.is_held:
                logger.error("this archiver has written nothing for %g s, so it lets another one try", STALL_S)
                with suppress(StoreError):
                    leadership.release()

    def _lead(self, timeline: Timeline, id: str, leadership: Lock) -> None:
        """Extends the log, and starts the maintenance when it is due.

        It returns when the lock is lost, or when the archive has been emptied or exchanged, so that it has another
        `id`.
        """
        writer = LogWriter(self._cluster, timeline, self._host)
        maintained_from = 0
        logger.info("this archiver writes to %s", timeline)
        while leadership.is_held and timeline.find(ID, str) == id:
            next_at = time.monotonic() + INTERVAL_S
            writer.extend()
            self._last_error = ""
            # A new leader, a new gap or a long log may need a full backup, so the maintenance then runs at once.
            is_urgent = writer.began_at != maintained_from or self._is_backup_wanted()
            is_due = time.monotonic() >= (min(self._retry_at, self._maintain_at) if is_urgent else self._maintain_at)
            if is_due and not self._maintenance.is_alive():
                maintained_from = writer.began_at
                self._maintenance = threading.Thread(target=self._maintain, args=(timeline, writer), daemon=True)
                self._maintenance.start()
            time.sleep(max(0.0, next_at - time.monotonic()))

    def _maintain(self, timeline: Timeline, writer: LogWriter) -> None:
        """Lists what the archive has for the head, runs `maintain`, and sets the time of the next run.

        This has its own thread, because a full backup may take hours. So it also goes on if the lock is lost.
        """
        began_at = time.monotonic()
        pause_s = MAINTENANCE_RETRY_S
        try:
            # With an Archive of its own, its writes do not count as progress of the log.
            unwatched = Timeline(Archive(self._archive.location, self._archive.key), timeline.cluster)
            listed_at = time.monotonic()
            if self._quota:
                unwatched.archive.admit = self._quota.admit_backup
                self._quota.refresh()
            writer.on_listed(inventory := unwatched.inventory())
            pause_s = min(max(MIN_MAINTENANCE_S, PAUSE_FACTOR * (time.monotonic() - listed_at)), MAX_MAINTENANCE_S)
            if began_at >= self._retry_at:
                jobs = ParallelJobs(concurrency=1)
                if maintain(self._cluster(), inventory, self._kept_days, jobs, self._is_backup_wanted()):
                    writer.on_listed(unwatched.inventory())
                writer.error = ""
        except ERRORS as error:
            logger.error("a full backup, or the deletion of old ones, has failed: %s", error)
            writer.error = str(error)
            # A backup that is too large will hardly fit at the next try.
            wasted_s = time.monotonic() - began_at if isinstance(error, ArchiveFull) else 0
            self._retry_at = time.monotonic() + max(MAINTENANCE_RETRY_S, PAUSE_FACTOR * wasted_s)
        self._maintain_at = time.monotonic() + pause_s

    def _is_backup_wanted(self) -> bool:
        return self._quota is not None and self._quota.wants_full_backup
