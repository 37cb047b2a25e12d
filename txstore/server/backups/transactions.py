"""Connects the ids of transactions with their commit timestamps, which is all that versions have.

The cluster forgets an id after an hour, so the archiver records them in the log.
"""

import heapq
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from txstore.client import Cluster
from txstore.errors import NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.namespaces import local_name
from txstore.protocol.requests import CommitsPage
from txstore.server.backups import schema
from txstore.server.backups.archive import Inventory, Segment, Span

SEARCH_S = 1.0  # for each segment, because its rows must not wait for long
LISTING_S = 10.0
MAX_SEARCHES = 100


class _Search:
    """Commit groups list their transactions backwards by their beginning, so a long one is many pages away."""

    def __init__(self, groups: Iterable[str], timestamps: set[int]) -> None:
        self._wanted = timestamps
        self._bounds = min(timestamps), max(timestamps)
        self._cursors = deque((group, "") for group in groups)

    @property
    def is_done(self) -> bool:
        return not (self._wanted and self._cursors)

    def step(self, cluster: Cluster) -> dict[int, str]:
        group, cursor = self._cursors[0]
        self._cursors.rotate(-1)
        try:
            page = cluster.commits(group, *self._bounds, cursor, 2 * SEARCH_S)
        except NotFound:  # it has split, and was deleted when its outcomes had expired
            page = CommitsPage({}, "", 0)
        self._cursors.pop()
        if page.next:
            self._cursors.append((group, page.next))
        found = {ts: id for ts, id in page.ids.items() if ts in self._wanted}
        self._wanted -= found.keys()
        return found


class IdFinder:
    """Asks the commit groups for ids. A search that takes too long goes on in the next calls."""

    def __init__(self) -> None:
        self._shards: list[str] = []
        self._groups: list[str] = []
        self._searches = deque[_Search](maxlen=MAX_SEARCHES)

    def find(self, cluster: Cluster, timestamps: set[int]) -> dict[int, str]:
        if timestamps and (groups := self._commit_groups(cluster)):
            self._searches.append(_Search(groups, timestamps))
        found = dict[int, str]()
        deadline = time.monotonic() + SEARCH_S
        with suppress(StoreError):
            while self._searches and time.monotonic() < deadline:
                found |= self._searches[-1].step(cluster)
                if self._searches[-1].is_done:
                    self._searches.pop()
        return found

    def _commit_groups(self, cluster: Cluster) -> list[str]:
        """Includes the retired shards. Only a split adds groups, so the costly status is read only after one."""
        with suppress(StoreError):  # the segment must not wait for its ids
            if (shards := [each.name for each in cluster.shards(LISTING_S)]) != self._shards:
                listed = [each["group"] for each in cluster.status(timeout=LISTING_S)["groups"]]
                self._shards, self._groups = shards, sorted({*listed, *shards})
        return self._groups


def archived_commit_ts(inventory: Inventory, id: str) -> int:
    """Returns 0 if the log does not have the transaction."""
    files = inventory.log_between(ids.time_of(ids.from_text(id)), inventory.end)
    segments = inventory.timeline.read_all(files, Segment)
    return next((ts for each in segments for ts, found in each.transactions.items() if found == id), 0)


class Commit(NamedTuple):
    """Describes a transaction. Those that have destroyed the most are the greatest."""

    drops: int
    rows: int
    ts: int
    changes: str
    id: str = ""


def largest_commits(inventory: Inventory, span: Span, table: str, limit: int) -> list[Commit]:
    """Returns the greatest commits to users' tables, or to one `table`, in the order of time."""
    found: list[Commit] = []
    for segment in inventory.timeline.read_all(inventory.log_between(*span), Segment):
        new = [each for each in _commits(segment, table) if span.after < each.ts <= span.until]
        largest = heapq.nlargest(limit, {each.ts: each for each in [*new, *found]}.values())
        found = [each._replace(id=segment.transactions.get(each.ts, each.id)) for each in largest]
    return sorted(found, key=lambda each: each.ts)


def _commits(segment: Segment, table: str) -> Iterator[Commit]:
    def is_shown(name: str) -> bool:
        is_own = name.startswith((schema.RESERVED_PREFIX, schema.STAGED_PREFIX))
        return local_name(name) == table if table else not is_own

    defined: dict[int, dict[str, set[bool]]] = {}
    for each in segment.definitions:
        is_marker = each.object.kind == "database" and each.is_staged and not each.is_dropped
        if is_marker and not table and not each.object.script:
            defined.setdefault(each.ts, {})[f"the database {each.object.namespace}"] = {True}
        if each.object.kind == schema.TABLE and is_shown(each.object.name):
            defined.setdefault(each.ts, {}).setdefault(each.object.name, set()).add(each.is_dropped)
    for ts in defined.keys() | segment.counts.keys():
        tables = defined.get(ts, {})
        counts = {name: each for name, each in segment.counts.get(ts, {}).items() if is_shown(name)}
        changes = [f"{name}: {_schema_change(dropped)}" for name, dropped in tables.items()]
        changes += [f"{name}: {_row_change(*each)}" for name, each in counts.items()]
        if changes:
            yield Commit(sum(map(any, tables.values())), sum(map(sum, counts.values())) or 1, ts, "; ".join(changes))


def _schema_change(dropped: set[bool]) -> str:
    return "dropped" if all(dropped) else "truncated or rewritten" if any(dropped) else "created or altered"


def _row_change(written: int, deleted: int) -> str:
    return ", ".join(f"{count:,} {verb}" for count, verb in ((written, "written"), (deleted, "deleted")) if count)
