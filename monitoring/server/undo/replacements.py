"""Finds the rows on which an undo relies, and whose keys have since gone to other rows.

A key does not identify a row for ever: Ada's account is deleted, and Bob takes her user name. The undo must give Bob
neither Ada's notes nor her old values, even if his row looks just like hers. Only the versions since the transaction
can tell that, so this module reads them, from the store's history and from the archive.

Nor may the undo of that change give Ada the notes that Bob has written since.

A row's *state* is whether it exists, with its values in a foreign key. A row is *replaced* once its state
has changed or a commit has deleted it and inserted another (a *reinsert*), until the undo of that very commit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise
from operator import itemgetter
from typing import NamedTuple

from monitoring.server.backups import dump, schema
from monitoring.server.backups.archive import Archive, BackupError, Inventory, Segment, time_text
from monitoring.server.undo.history import Show, Table, archived_rows, inventory_of, refusal, unreadable
from monitoring.server.undo.worksheet import LaterVersion, Values, Worksheet
from txstore.client import Cluster
from txstore.errors import SnapshotTooOld
from txstore.protocol.versions import DefinitionVersion, RowVersion, StoredColumn, VersionScan

UNDONE = "txstore_system_undone"  # each undo inserts the commit timestamp of its transaction there
READING = "reading later changes"


class Watch(NamedTuple):
    """Asks which rows of a `table` were replaced after the timestamp `after`.

    `rule` is as in `LaterVersion`. The state of a row has the values at these `positions`.
    """

    rule: int
    table: DefinitionVersion
    positions: tuple[int, ...]
    after: int


class _Source(NamedTuple):
    """Says that a table, or a copy of it, has the rows of a watch in these `columns`, after the timestamp `after`."""

    rule: int
    columns: list[StoredColumn]
    after: int

    def state(self, values: Values) -> Values:
        return None if values is None else [column.value_in(values) for column in self.columns]


class ReplacementFinder:
    """Marks the replaced rows in a worksheet, for the commit at `ts`. Use it once, after the rows have been judged.

    `earlier` has the tables from before that commit, by their ids. `archive` is None if the store still has the commit.
    An old version may not say whether it is a reinsert. It then counts as one and sets `has_doubts`, unless the finder
    `assumes_updates`.
    """

    def __init__(
        self,
        cluster: Cluster,
        archive: Archive | None,
        ts: int,
        earlier: dict[int, DefinitionVersion],
        worksheet: Worksheet,
        show: Show,
        assumes_updates: bool,
    ) -> None:
        self.has_doubts = False
        self._assumes_updates = assumes_updates
        self._cluster = cluster
        self._archive = archive
        self._ts = ts
        self._earlier = earlier
        self._worksheet = worksheet
        self._show = show
        self._sources = defaultdict[int, list[_Source]](list)  # by the ids of their tables
        self._undone_id = 0
        self._undone: dict[int, int] = {}  # maps the commit of each undo to the one that it has undone

    def mark(self, changed: list[Table]) -> None:
        """Marks the parents and children of the findings, and the rows that the transaction has left in `changed`.

        Raises a StoreError if the versions since the commit are incomplete.
        """
        present = schema.catalog_after({}, dump.read_definitions(self._cluster, 0, 0)[1])
        self._undone_id = next((id for id, version in present.items() if version.object.name == UNDONE), 0)
        watches = []
        for table in changed:
            counts = self._worksheet.counts(table.old_id)
            if counts.inserted or counts.updated:
                watches.append(Watch(table.old_id, table.definition, (), self._ts))
        children = {-id: side for id, side in self._worksheet.handed_over().items()}
        for rule, side in (self._worksheet.parents | children).items():
            if side.table not in present:
                raise refusal("a table that shares a foreign key with its rows was replaced meanwhile: try again")
            # The transaction itself may have replaced a parent or added a child, in a row that cannot be undone.
            watches.append(Watch(rule, present[side.table], side.positions, self._ts - 1))
        if not watches:
            return
        try:
            self._read(watches)
        except (BackupError, OSError) as error:
            raise unreadable(error) from error
        except SnapshotTooOld as error:
            reason = f"some changes since {time_text(self._ts)} are neither in the store nor in the archive"
            advice = "so its rows could go to others that have taken their keys: restore a copy of its tables instead"
            raise refusal(f"{reason}, {advice}") from error
        for watch in watches:
            self._worksheet.mark_replaced(watch.rule, self._replaced_rows(watch))

    def _read(self, watches: list[Watch]) -> None:
        """Adds the versions since the commit to the worksheet: from the archive as far as it reaches, and then from the
        store.
        """
        start = archived_until = self._ts - 1
        inventory = None if self._archive is None else inventory_of(self._cluster, self._archive)
        definitions = []
        if inventory is not None:
            archived_until = inventory.log_end(start) if inventory.has(start) else start
            segments = inventory.timeline.read_all(inventory.log_between(start, archived_until), Segment)
            definitions = [version for segment in segments for version in segment.definitions if version.ts > start]
        now, newest = dump.read_definitions(self._cluster, archived_until, 0)
        for watch in watches:
            self._add_sources(watch, definitions + newest)
        tables = [id for id in (*self._sources, self._undone_id) if id]
        count = 0
        for shard in dump.data_shards(self._cluster):
            for page in dump.pages(self._cluster, VersionScan(shard, archived_until, now, tables, with_replaced=True)):
                self._add(page.rows)
                self._worksheet.add_later(self._states_before(zip(page.rows, page.replaced, strict=True)))
                self._show(READING, count := count + len(page.rows))
        if inventory is not None:
            files = inventory.log_between(start, archived_until)
            for rows in archived_rows(inventory.timeline, files, set(tables), self._show):
                self._add(rows)
                self._show(READING, count := count + len(rows))
            self._add_first_states(inventory, watches)

    def _add_sources(self, watch: Watch, definitions: list[DefinitionVersion]) -> None:
        """Notes which tables have held the rows of a watch since the commit. `definitions` are those since then."""
        present = watch.table
        lineage = [
            version
            for version in (*self._earlier.values(), *sorted(definitions, key=lambda version: version.ts))
            if (version.ancestor or version.object.id) == present.ancestor and not version.is_staged
        ]
        is_known = bool(lineage) and lineage[0].object.id in self._earlier
        # A table with a hidden key has no shard key, and a copy gives its rows new keys.
        if not is_known or (lineage[0].object.id != present.object.id and not present.object.shard_by):
            self._worksheet.mark_all(watch.rule)
            return
        identities = [present.identity_of(column) for column in present.columns if column.position in watch.positions]
        for id, newest in {version.object.id: version for version in lineage}.items():
            by_identity = {newest.identity_of(column): column for column in newest.columns}
            columns = [by_identity[identity] for identity in identities if identity in by_identity]
            # The versions with which a copy was filled change nothing.
            published = 0 if id in self._earlier else min([copy.ts for copy in lineage if copy.object.id == id])
            self._sources[id].append(_Source(watch.rule, columns, max(watch.after, published)))

    def _add(self, rows: list[RowVersion]) -> None:
        for row in rows:
            if row.table == self._undone_id and row.values is not None:
                self._undone[row.ts] = int(row.values[0] or 0)
        self._worksheet.add_later(
            LaterVersion(source.rule, row.key, row.ts, source.state(row.values), self._is_reinsert(row))
            for row in rows
            for source in self._sources_of(row)
        )

    def _is_reinsert(self, row: RowVersion) -> bool | None:
        # If the transaction itself has put an equal row in the place of another, the undo has nothing to change there.
        if row.ts == self._ts and not self._worksheet.has_change(row.table, row.key):
            return False
        return bool(row.is_reinsert) if self._assumes_updates else row.is_reinsert

    def _sources_of(self, row: RowVersion) -> list[_Source]:
        # The transaction that fills a copy may go on to replace some of its rows.
        sources = self._sources.get(row.table, ())
        return [source for source in sources if row.ts > source.after or (row.ts == source.after and row.is_reinsert)]

    def _states_before(self, versions: Iterable[tuple[RowVersion, Values]]) -> Iterator[LaterVersion]:
        """Takes versions with the values that they have replaced, and yields the states just before them."""
        for row, replaced in versions:
            for source in self._sources_of(row):
                yield LaterVersion(source.rule, row.key, row.ts - 1, source.state(replaced))

    def _add_first_states(self, inventory: Inventory, watches: list[Watch]) -> None:
        """Adds the states from before the commit, because the archive does not say what a version has replaced.

        A row that is watched only by its key existed then. Any other is searched in all that a restore would read.
        """
        for watch in watches:
            self._worksheet.add_first_state(watch.rule, None if watch.positions else [])
        rules = {watch.rule for watch in watches if watch.positions and self._worksheet.has_later(watch.rule)}
        searched = {
            id: sources
            for id, all_sources in self._sources.items()
            if id in self._earlier and (sources := [source for source in all_sources if source.rule in rules])
        }
        files = inventory.files_for(self._ts - 1) if searched else []
        for rows in archived_rows(inventory.timeline, files, set(searched), self._show):
            self._worksheet.add_later(
                LaterVersion(source.rule, row.key, row.ts, source.state(row.values))
                for row in rows
                for source in searched[row.table]
                if row.ts < self._ts
            )

    def _replaced_rows(self, watch: Watch) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields the key and the present encoded state of each replaced row."""
        for key, versions in groupby(self._worksheet.later(watch.rule), key=itemgetter(0)):
            replaced_at = 0
            is_doubtful = False
            new = None
            for (_, _, old, _), (_, ts, new, is_reinsert) in pairwise(versions):
                if ts <= watch.after or (old == new and is_reinsert is False):
                    continue
                if not replaced_at:
                    replaced_at = ts
                    is_doubtful = old == new and is_reinsert is None
                elif self._undone.get(ts) == replaced_at:
                    replaced_at = 0
            if replaced_at:
                self.has_doubts |= is_doubtful
                yield key, new
