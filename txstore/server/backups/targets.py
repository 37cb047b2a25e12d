"""Decides which cluster's backups, and which timestamp, the options of a restore mean. It refuses to guess."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass

from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX
from txstore.server.backups import dump, schema, transactions
from txstore.server.backups.archive import HEAD, ID, SECOND, Archive, BackupError, Inventory, Segment, Span
from txstore.server.backups.jobs import ParallelJobs
from txstore.server.backups.snapshot import Snapshot, replay

ASK_S = 5.0  # the cluster may be gone
# for the archiver to reach a point that has just passed
WAIT_S = 60.0
LIST_WAIT_S = 10.0
POLL_S = 0.5


@dataclass(frozen=True)
class Target:
    """Names the timestamp `ts`, the moment `before` the transaction with that id, or else the end of the archive."""

    ts: int = 0
    before: str = ""
    table: str = ""
    cluster: str = ""
    database: str = ""


class TargetFinder:
    """`running` returns the client of this data directory's cluster, which need not answer. The methods raise
    BackupError or OSError."""

    def __init__(self, archive: Archive, target: Target, running: Callable[[], Cluster]) -> None:
        self._archive = archive
        self._target = target
        self._running = running
        self._running_id = ""
        self._now = 0
        with suppress(StoreError):
            self._running_id = dump.cluster_id(running(), ASK_S)
            self._now = dump.now(running(), ASK_S)

    def current_inventories(self) -> list[Inventory]:
        """Gives the archiver a moment, because the transaction that a user looks for may have just committed."""
        return [self._wait_for(each, self._target.ts or self._now, LIST_WAIT_S) for each in self._inventories()]

    def _inventories(self) -> list[Inventory]:
        return [each.inventory() for each in self._archive.timelines() if self._target.cluster in ("", each.cluster)]

    def open(self, jobs: ParallelJobs, prefers_running: bool) -> tuple[str, AbstractContextManager[Snapshot]]:
        """Returns where the snapshot comes from, and the snapshot. Among several clusters that fit, it takes the
        running one only if it `prefers_running`."""
        target = self._target
        found = self._inventories()
        is_newest = not (target.ts or target.before)
        if not found:
            raise BackupError(f"{self._archive.location} has no backup{'' if target == Target() else ' that fits'}")
        points = [(each, ts) for each in found if (ts := self._timestamp(each)) or not target.before]
        if len(points) > 1 or (target == Target() and not prefers_running):
            points = self._narrow(points, prefers_running)
        if len(points) != 1:
            raise BackupError(self._explain([each for each, _ in points], found))
        inventory, ts = points[0]
        if is_newest:
            _check_end(inventory)
        return str(inventory.timeline), replay(self._wait_for(inventory, ts), ts, jobs, target.table, target.database)

    def _timestamp(self, inventory: Inventory) -> int:
        """Returns 0 if the transaction is not one of that cluster."""
        if not (id := self._target.before):
            return self._target.ts or inventory.end
        if not ids.belongs_to(ids.from_text(id), bytes.fromhex(inventory.timeline.cluster)):
            return 0
        commit_ts = self._ask_for_commit_ts(id) if self._is_running(inventory) else 0
        return max(0, (commit_ts or transactions.archived_commit_ts(inventory, id)) - 1)

    def _ask_for_commit_ts(self, id: str) -> int:
        with suppress(StoreError):
            return self._running().txn_status(id, ASK_S).commit_ts
        return 0

    def _narrow(self, points: list[tuple[Inventory, int]], prefers_running: bool) -> list[tuple[Inventory, int]]:
        """A new cluster that awaits a restore has already begun to archive itself, so that one does not count."""
        if has_point := bool(self._target.ts or self._target.before):
            points = [(each, ts) for each, ts in points if each.has(ts) or self._is_coming(each, ts)]
        if not (has_point and prefers_running):
            points = [(each, ts) for each, ts in points if not _is_unused(each)]
        return [(each, ts) for each, ts in points if prefers_running and self._is_running(each)] or points

    def _is_running(self, inventory: Inventory) -> bool:
        return inventory.timeline.cluster == self._running_id

    def _is_coming(self, inventory: Inventory, ts: int) -> bool:
        is_archiving = self._is_running(inventory) and inventory.idle is not None
        return is_archiving and inventory.end < ts <= self._now + SECOND  # the oracle is behind the clocks

    def _wait_for(self, inventory: Inventory, ts: int, seconds: float = WAIT_S) -> Inventory:
        deadline = time.monotonic() + seconds
        while self._is_coming(inventory, ts) and time.monotonic() < deadline:
            time.sleep(POLL_S)
            inventory = inventory.timeline.inventory()
        return inventory

    def _explain(self, fitting: list[Inventory], found: list[Inventory]) -> str:
        ranges = "; ".join(f"{each.timeline.cluster} can restore {each.describe()}" for each in fitting or found)
        if fitting:
            return f"the archive has backups of several clusters, so name one with --cluster: {ranges}"
        if self._target.before:
            return f"the archive has no commit of {self._target.before}: look for it with --list, or use --time"
        return f"no cluster in the archive has {'tables at that time' if self._target.ts else 'any tables'}: {ranges}"


def _check_end(inventory: Inventory) -> None:
    """Only the head shows whether the last segments are missing."""
    if inventory.idle is None and (inventory.log or inventory.timeline.find(ID, str)):
        problem = f"the archive is incomplete, because {inventory.timeline}/{HEAD} is missing"
        raise BackupError(f"{problem}. With --time, it can restore {inventory.describe()}")


def _is_unused(inventory: Inventory) -> bool:
    """Returns whether the cluster has never had an object of a user. The counts show that without a full backup too."""
    files = [*(Span(0, ts).file for ts in inventory.full_backups[::-1]), *(each.file for each in inventory.log)]
    names = (name for part in inventory.timeline.read_all(files, Segment) for name in _names_in(part))
    own = {DATABASE_PREFIX + name for name in BUILT_IN}
    return all(name in own or name.startswith((schema.RESERVED_PREFIX, schema.STAGED_PREFIX)) for name in names)


def _names_in(segment: Segment) -> set[str]:
    return {each.object.name for each in segment.definitions}.union(*segment.counts.values())
