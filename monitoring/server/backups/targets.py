"""Decides which cluster's backups, and which timestamp, the options of a restore mean. It refuses to guess.

An archive may hold the backups of several clusters. An *inventory* lists the files of one of them (archive.py). A
*point* is an inventory together with the timestamp to restore from it.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass

from monitoring.server.backups import dump, schema, stalls, transactions
from monitoring.server.backups.archive import HEAD, ID, SECOND, Archive, BackupError, Inventory, Segment, Timeline
from monitoring.server.backups.databases import is_hidden_database
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.snapshot import Snapshot, replay
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX, namespace_of

ASK_S = 5.0  # questions to the running cluster have a short timeout, because it may be gone
# A restore, and a listing, wait this long for the archiver to reach a timestamp that has just passed.
WAIT_S = 60.0
LIST_WAIT_S = 10.0
POLL_S = 0.5


@dataclass(frozen=True)
class Target:
    """Says what the user wants to restore. 0 or "" means that an option was not given.

    The moment is the timestamp `ts`, the one just `before` the transaction with that id, or else the end of the
    archive. `cluster` is the id of one cluster in the archive. `table` and `database` narrow what is restored.
    With `is_time`, the user gave a time, and `ts` is the first timestamp of its millisecond.
    """

    ts: int = 0
    before: str = ""
    table: str = ""
    cluster: str = ""
    database: str = ""
    is_time: bool = False


class TargetFinder:
    """Finds the backups and the timestamp for a target.

    `running` returns the client of this data directory's cluster, which need not answer. The methods raise BackupError
    or OSError.
    """

    def __init__(self, archive: Archive, target: Target, running: Callable[[], Cluster]) -> None:
        self._archive = archive
        self._target = target
        self._running = running
        # These two stay empty if the running cluster does not answer.
        self._running_id = ""
        self._now = 0
        with suppress(StoreError):
            self._running_id = dump.cluster_id(running(), ASK_S)
            self._now = dump.now(running(), ASK_S)

    def current_inventories(self) -> list[Inventory]:
        """Returns the inventory of each cluster that the target allows, for `restore --list`.

        It gives the archiver a moment, because the transaction that a user looks for may have just committed.
        """
        return [
            self._wait_for(inventory, self._target.ts or self._now, LIST_WAIT_S) for inventory in self._inventories()
        ]

    def _inventories(self) -> list[Inventory]:
        return [
            timeline.inventory()
            for timeline in self._archive.timelines()
            if self._target.cluster in ("", timeline.cluster)
        ]

    def open(self, jobs: ParallelJobs, prefers_running: bool) -> tuple[str, AbstractContextManager[Snapshot]]:
        """Returns the location of the chosen backups, and a context manager that computes their snapshot.

        Among several clusters that fit, it takes the running one only if it `prefers_running`.
        """
        target = self._target
        inventories = self._inventories()
        is_newest = not (target.ts or target.before)
        if not inventories:
            raise BackupError(f"{self._archive.location} has no backup{'' if target == Target() else ' that fits'}")
        points = [
            (inventory, ts) for inventory in inventories if (ts := self._timestamp(inventory)) or not target.before
        ]
        # Even a single cluster is checked in a plain restore, because it may be the new and empty one that awaits the
        # restore.
        if len(points) > 1 or (target == Target() and not prefers_running):
            points = self._narrow(points, prefers_running)
        if len(points) != 1:
            raise BackupError(self._explain([inventory for inventory, _ in points], inventories))
        inventory, ts = points[0]
        if is_newest:
            _check_end(inventory)
        inventory = self._wait_for(inventory, ts)
        if (target.table or target.database) and not inventory.has(ts):
            inventory = inventory.with_spans(sorted(inventory.files))  # the lost row files may be those of other tables
        return str(inventory.timeline), replay(inventory, ts, jobs, target.table, target.database)

    def describe_loss(self, snapshot: Snapshot) -> str:
        """Says which acknowledged commits the snapshot may lack."""
        return stalls.describe_loss(Timeline(self._archive, snapshot.cluster_id), snapshot.ts)

    def _timestamp(self, inventory: Inventory) -> int:
        """Returns the timestamp that the target means in one cluster, or 0 if its transaction is not there."""
        if self._target.is_time and not inventory.has(self._target.ts):
            # Messages give the time of a full backup only to the millisecond, which begins just before the backup.
            time_given = ids.time_at(self._target.ts)
            return next((ts for ts in inventory.full_backups if ids.time_at(ts) == time_given), self._target.ts)
        if not (txn_id := self._target.before):
            return self._target.ts or inventory.end
        if not ids.belongs_to(ids.from_text(txn_id), bytes.fromhex(inventory.timeline.cluster)):
            return 0
        commit_ts = self._ask_for_commit_ts(txn_id) if self._is_running(inventory) else 0
        # The state just before a commit is the one at the previous timestamp.
        return max(0, (commit_ts or transactions.archived_commit_ts(inventory, txn_id)) - 1)

    def _ask_for_commit_ts(self, id: str) -> int:
        """Returns the commit timestamp that the running cluster knows for the transaction, or 0."""
        with suppress(StoreError):
            return self._running().txn_status(id, ASK_S).commit_ts
        return 0

    def _narrow(self, points: list[tuple[Inventory, int]], prefers_running: bool) -> list[tuple[Inventory, int]]:
        """Drops the points that the user cannot mean.

        These are clusters that cannot restore the given moment, and those that were never used: a new cluster that
        awaits a restore has already begun to archive itself.
        """
        if has_moment := bool(self._target.ts or self._target.before):
            points = [
                (inventory, ts) for inventory, ts in points if inventory.has(ts) or self._is_coming(inventory, ts)
            ]
        if not (has_moment and prefers_running):
            points = [(inventory, ts) for inventory, ts in points if not _is_unused(inventory)]
        # With `prefers_running`, the running cluster wins if it is among the remaining ones.
        return [
            (inventory, ts) for inventory, ts in points if prefers_running and self._is_running(inventory)
        ] or points

    def _is_running(self, inventory: Inventory) -> bool:
        return inventory.timeline.cluster == self._running_id

    def _is_coming(self, inventory: Inventory, ts: int) -> bool:
        """Returns whether the timestamp has passed in the running cluster, but its archiver has yet to reach it."""
        is_archiving = self._is_running(inventory) and inventory.idle is not None
        return is_archiving and inventory.end < ts <= self._now + SECOND  # the oracle may lag behind the user's clock

    def _wait_for(self, inventory: Inventory, ts: int, seconds: float = WAIT_S) -> Inventory:
        """Returns a fresh inventory once the archiver has reached a timestamp that is coming, or after `seconds`."""
        deadline = time.monotonic() + seconds
        while self._is_coming(inventory, ts) and time.monotonic() < deadline:
            time.sleep(POLL_S)
            inventory = inventory.timeline.inventory()
        return inventory

    def _explain(self, fitting: list[Inventory], inventories: list[Inventory]) -> str:
        """Returns the message for a target that fits several clusters, or none."""
        ranges = "; ".join(
            f"{inventory.timeline.cluster} can restore {inventory.describe()}" for inventory in fitting or inventories
        )
        if fitting:
            return f"the archive has backups of several clusters, so name one with --cluster: {ranges}"
        if self._target.before:
            return f"the archive has no commit of {self._target.before}: look for it with --list, or use --time"
        return f"no cluster in the archive has {'tables at that time' if self._target.ts else 'any tables'}: {ranges}"


def _check_end(inventory: Inventory) -> None:
    """Raises BackupError if the head is missing, because only the head shows whether the last segments are there."""
    if inventory.idle is None and (inventory.log or bool(inventory.timeline.find(ID, str))):
        problem = f"the archive is incomplete, because {inventory.timeline}/{HEAD} is missing"
        raise BackupError(f"{problem}. With --time, it can restore {inventory.describe()}")


def _is_unused(inventory: Inventory) -> bool:
    """Returns whether the cluster has never had an object of a user. What a restore has not published does not count.

    The segments' row counts name their tables, so this works without a full backup too.
    """
    built_in = {DATABASE_PREFIX + name for name in BUILT_IN}
    hidden: set[str] = set()  # namespaces; a database that was published shows by its new name
    for segment in inventory.timeline.read_all([file for _, file in sorted(inventory.files.items())], Segment):
        objects = [version.object for version in segment.definitions]
        hidden.update(obj.namespace for obj in objects if is_hidden_database(obj))
        names = {obj.name for obj in objects if not is_hidden_database(obj)}.union(*segment.counts.values())
        if any(schema.is_users_name(name) and namespace_of(name) not in hidden for name in names - built_in):
            return False
    return True
