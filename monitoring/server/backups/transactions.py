"""Connects the ids of transactions with their commit timestamps, and lists the largest commits of a log.

`restore --before` and `restore --list` work with ids, but the versions in an archive have only timestamps. The commit
groups, which keep the outcomes of transactions, forget an id after an hour by default. So the archiver records the ids
in the archive's log (archive.py).
"""

import heapq
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from monitoring.server.backups import schema
from monitoring.server.backups.archive import Inventory, Segment, Span
from monitoring.server.backups.databases import is_hidden_database
from monitoring.server.backups.terminal import one_line
from txstore.client import Cluster
from txstore.errors import NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.namespaces import DATABASE_PREFIX, first_name, local_name, namespace_of
from txstore.protocol.requests import CommitsPage
from txstore.protocol.restoring import restore_of
from txstore.protocol.versions import DefinitionVersion

SEARCH_S = 1.0  # the time spent on ids for each segment, which is not written until then
LISTING_S = 10.0
MAX_SEARCHES = 100


class _Search:
    """A search for the ids of some commit timestamps, which reads the commit groups page by page and in turn.

    A group lists its transactions backwards by their beginning, so one that ran for long is many pages away.
    """

    def __init__(self, groups: Iterable[str], timestamps: set[int]) -> None:
        self._wanted = timestamps
        self._bounds = min(timestamps), max(timestamps)
        self._cursors = deque((group, "") for group in groups)

    @property
    def is_done(self) -> bool:
        return not (self._wanted and self._cursors)

    def step(self, cluster: Cluster) -> dict[int, str]:
        """Reads one page of the next group, and returns the wanted ids in it by their commit timestamps."""
        group, cursor = self._cursors[0]
        # The group goes to the back before it is asked, so that one that fails does not hold up the others.
        self._cursors.rotate(-1)
        try:
            page = cluster.commits(group, *self._bounds, cursor, 2 * SEARCH_S)
        except NotFound:  # the shard has split, and was deleted when its outcomes had expired
            page = CommitsPage({}, "", 0)
        self._cursors.pop()
        if page.next:
            self._cursors.append((group, page.next))
        ids_by_ts = {ts: txn_id for ts, txn_id in page.ids.items() if ts in self._wanted}
        self._wanted -= ids_by_ts.keys()
        return ids_by_ts


class IdFinder:
    """Asks the commit groups for ids. A search that takes too long goes on in the next calls."""

    def __init__(self) -> None:
        self._shards: list[str] = []
        self._groups: list[str] = []
        self._searches = deque[_Search](maxlen=MAX_SEARCHES)

    def find(self, cluster: Cluster, timestamps: set[int]) -> dict[int, str]:
        """Starts a search for these commit timestamps, and works on all searches for about SEARCH_S, newest first.

        Returns the ids that it has found, by commit timestamp. Some may belong to the timestamps of earlier calls.
        """
        if timestamps and (groups := self._commit_groups(cluster)):
            self._searches.append(_Search(groups, timestamps))
        ids_by_ts = dict[int, str]()
        deadline = time.monotonic() + SEARCH_S
        with suppress(StoreError):
            while self._searches and time.monotonic() < deadline:
                ids_by_ts |= self._searches[-1].step(cluster)
                if self._searches[-1].is_done:
                    self._searches.pop()
        return ids_by_ts

    def _commit_groups(self, cluster: Cluster) -> list[str]:
        """Returns the names of all groups that may keep outcomes, including the shards that have split.

        Only a split adds groups, so the costly status is read only after one.
        """
        with suppress(StoreError):  # the segment must not wait for its ids
            if (shards := [shard.name for shard in cluster.shards(LISTING_S)]) != self._shards:
                listed = [group["group"] for group in cluster.status(timeout=LISTING_S)["groups"]]
                self._shards = shards
                self._groups = sorted({*listed, *shards})
        return self._groups


def archived_commit_ts(inventory: Inventory, id: str) -> int:
    """Returns the commit timestamp that the log has for the transaction, or 0 if it has none."""
    files = inventory.log_between(ids.time_of(ids.from_text(id)), inventory.end)
    segments = inventory.timeline.read_all(files, Segment)
    return next((ts for segment in segments for ts, txn_id in segment.transactions.items() if txn_id == id), 0)


def database_names(segment: Segment, versions: list[DefinitionVersion]) -> dict[str, str]:
    """Returns `Segment.databases`. Of several `versions` of a database, the last one gives its name."""
    changed = set(map(namespace_of, _table_names(segment)))
    changed |= {version.object.namespace for version in segment.definitions}
    return {
        obj.namespace: obj.local_name
        for obj in (version.object for version in versions)
        if obj.kind == "database" and obj.name.startswith(DATABASE_PREFIX) and obj.namespace in changed
    }


class Commit(NamedTuple):
    """Describes a transaction for `restore --list`. Those that have destroyed the most compare as the greatest.

    `drops` counts the tables and databases that it dropped, truncated or rewrote. `rows` counts the rows that it wrote
    or deleted, and is at least 1. In a list for one table, both count only that table. `changes` says in words what it
    did to all tables, and `id` is "" if the log does not have it.
    """

    drops: int
    rows: int
    ts: int
    changes: str
    id: str = ""


def largest_commits(inventory: Inventory, span: Span, table: str, limit: int) -> list[Commit]:
    """Returns the `limit` greatest commits within the span, in the order of time.

    They are those to users' tables, or to one `table`.
    """
    commits: list[Commit] = []
    drops = dict[str, Commit]()
    for segment in inventory.timeline.read_all(inventory.log_between(*span), Segment):
        drops = {namespace: _with_id(drop, segment) for namespace, drop in (_database_drops(segment) | drops).items()}
        new = [commit for commit in _commits(segment, table, drops) if span.after < commit.ts <= span.until]
        largest = heapq.nlargest(limit, {commit.ts: commit for commit in [*new, *commits]}.values())
        commits = [_with_id(commit, segment) for commit in largest]
    return sorted(commits, key=lambda commit: commit.ts)


def _with_id(commit: Commit, segment: Segment) -> Commit:
    """Adds the commit's id if the segment has it. It may be recorded only in a later segment than the commit."""
    return commit._replace(id=segment.transactions.get(commit.ts, commit.id))


def same_named_tables(inventory: Inventory, span: Span, table: str) -> list[str]:
    """Returns the tables of other schemas that have the short name of `table`, and have changed within the span."""
    short_name = table.rpartition(".")[2]
    names = set[str]()
    for segment in inventory.timeline.read_all(inventory.log_between(*span), Segment):
        names.update(local_name(name) for name in _table_names(segment) if schema.is_users_name(name))
    return sorted(name for name in names - {table} if name.rpartition(".")[2] == short_name)


def _table_names(segment: Segment) -> set[str]:
    """Returns the catalog's names of the tables whose rows or definitions the segment changes."""
    defined = {version.object.name for version in segment.definitions if version.object.kind == schema.TABLE}
    return defined.union(*segment.counts.values())


def _database_name(segment: Segment, namespace: str) -> str:
    return segment.databases.get(namespace) or first_name(namespace)


def _hidden_namespaces(segment: Segment) -> set[str]:
    """Returns those of a restore's databases. A staged marker takes the place of one that is dropped."""
    return {namespace for namespace, name in segment.databases.items() if restore_of(name)} | {
        version.object.namespace
        for version in segment.definitions
        if version.is_staged and is_hidden_database(version.object)
    }


def _database_drops(segment: Segment) -> dict[str, Commit]:
    """Returns the commit of each DROP DATABASE, by namespace. Its `ts` is 0 if the segment has only its clean-up.

    That statement leaves a staged marker without a script. A clean-up then drops the tables and the marker.
    """
    drops = dict[str, Commit]()
    hidden = _hidden_namespaces(segment)
    for version in sorted(segment.definitions, key=lambda version: version.ts):
        obj = version.object
        if obj.kind == schema.DATABASE and version.is_staged and not obj.script and obj.namespace not in hidden:
            changes = one_line(f"the database {_database_name(segment, obj.namespace)}: dropped")
            drops.setdefault(obj.namespace, Commit(1, 1, 0 if version.is_dropped else version.ts, changes))
    return drops


def _commits(segment: Segment, table: str, database_drops: dict[str, Commit]) -> Iterator[Commit]:
    """Yields the segment's commits to users' tables, or to one `table`.

    In place of a clean-up, it yields the DROP DATABASE that has caused it, which may be in an earlier segment.
    """
    hidden = _hidden_namespaces(segment)

    def is_shown(name: str) -> bool:
        return namespace_of(name) not in hidden and (local_name(name) == table or schema.is_users_name(name))

    def is_wanted(name: str) -> bool:
        return not table or local_name(name) == table

    def readable(name: str) -> str:
        namespace = namespace_of(name)
        return f"{local_name(name)} in {_database_name(segment, namespace)}" if namespace else name

    # For each commit timestamp and name, this has the values of `is_dropped` among the definitions: {True} after a
    # DROP, {False} after a CREATE, and both after a TRUNCATE, which replaces the table.
    defined: dict[int, dict[str, set[bool]]] = {}
    for version in segment.definitions:
        obj = version.object
        is_table = obj.kind == schema.TABLE and is_shown(obj.name)
        drop = database_drops.get(obj.namespace or namespace_of(obj.name))
        if drop and version.ts >= drop.ts:
            if drop.ts and (not table or (is_table and is_wanted(obj.name))):
                yield drop
        elif is_table:
            defined.setdefault(version.ts, {}).setdefault(obj.name, set()).add(version.is_dropped)
    for ts in defined.keys() | segment.counts.keys():
        tables = defined.get(ts, {})
        counts = {name: row_counts for name, row_counts in segment.counts.get(ts, {}).items() if is_shown(name)}
        if not any(map(is_wanted, [*tables, *counts])):
            continue
        changes = [f"{readable(name)}: {_schema_change(dropped)}" for name, dropped in tables.items()]
        changes += [f"{readable(name)}: {_row_change(*row_counts)}" for name, row_counts in counts.items()]
        drops = sum(any(dropped) for name, dropped in tables.items() if is_wanted(name))
        rows = sum(sum(row_counts) for name, row_counts in counts.items() if is_wanted(name))
        yield Commit(drops, rows or 1, ts, one_line("; ".join(changes)))


def _schema_change(dropped: set[bool]) -> str:
    """Describes what a commit did to a table, from the values of `is_dropped` among its definitions of that name."""
    if all(dropped):
        return "dropped"
    if any(dropped):  # a table with a new id has replaced the old one
        return "truncated or rewritten"
    return "created or altered"


def _row_change(written: int, deleted: int) -> str:
    return ", ".join(f"{count:,} {verb}" for count, verb in ((written, "written"), (deleted, "deleted")) if count)
