"""Finds out what a transaction has changed, from the store's history or else from the archive.

Its changes are the versions that begin at its commit timestamp (docs/architecture/features.md#backups). Those of
cascades and triggers are among them. txstore's own tables, temporary tables and sequences are left out.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from monitoring.server.backups import dump, schema
from monitoring.server.backups.archive import Archive, BackupError, Inventory, Segment, Timeline, time_text
from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.backups.terminal import one_line
from monitoring.server.backups.transactions import archived_commit_ts
from monitoring.server.undo.worksheet import Values, Worksheet
from txstore.client import Cluster
from txstore.config.data_dir import MANAGE
from txstore.errors import BadRequest, NotFound, SnapshotTooOld, Unavailable
from txstore.protocol import temporary
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import DEFAULT_DATABASE, SchemaObject, TxnState
from txstore.protocol.versions import DefinitionVersion, RowVersion, StoredColumn, VersionScan

CANNOT_UNDO = "55000"  # the SQLSTATE object_not_in_prerequisite_state
READING = "reading the transaction"
DECISIONS = "txstore_decisions"  # a transaction over other databases inserts its decision there
MAX_ADVISED_TABLES = 10

Show = Callable[[str, int], object]  # gets the name of a step, and the number of rows that it has handled


class Table(NamedTuple):
    """A table that the transaction has changed, with its present `definition` and the name of its `database`.

    A schema change may have copied it since, so its `old_id` may differ. `columns` has those that the transaction has
    seen and that still exist. It maps each, as it was stored then, to its present form.
    """

    old_id: int
    definition: DefinitionVersion
    database: str
    columns: dict[StoredColumn, StoredColumn]


def refusal(reason: str) -> BadRequest:
    return BadRequest(reason, sqlstate=CANNOT_UNDO)


def commit_timestamp(cluster: Cluster, archive: Archive | None, transaction: str) -> int:
    """Returns the commit timestamp of a transaction, which is given by its id or by that timestamp itself.

    Raises a StoreError if it has not committed, or if nobody remembers it.
    """
    if transaction.isdecimal():
        return int(transaction)
    status = cluster.txn_status(transaction, TIMEOUT_S)
    if status.state == TxnState.COMMITTED and status.commit_ts:
        return status.commit_ts
    # A transaction that has only read leaves no record, so it counts as aborted.
    if status.state != TxnState.EXPIRED:
        raise refusal(f"the transaction {transaction} has committed no change (its state is {status.state})")
    try:
        if archive and (ts := archived_commit_ts(inventory_of(cluster, archive), transaction)):
            return ts
    except (BackupError, OSError) as error:
        raise unreadable(error) from error
    raise NotFound(f"neither the store nor an archive remembers {transaction}: give its commit timestamp instead")


def inventory_of(cluster: Cluster, archive: Archive) -> Inventory:
    return Timeline(archive, dump.cluster_id(cluster)).inventory()


def unreadable(error: Exception) -> Unavailable:
    return Unavailable(f"the store has forgotten the transaction, and the archive cannot tell it: {error}")


def archived_rows(timeline: Timeline, files: list[str], tables: set[int], show: Show) -> Iterator[list[RowVersion]]:
    """Yields the versions that these files have of the tables' rows, page by page."""
    count = 0
    for segment in timeline.read_all(files, Segment):
        yield [row for row in segment.rows if row.table in tables]
        row_files = [file for file, ids in segment.row_files.items() if tables.intersection(ids)]
        for rows in timeline.read_all(row_files, list[RowVersion]):
            yield [row for row in rows if row.table in tables]
            show("reading the archive", count := count + len(rows))


class ChangeReader:
    """Fills a worksheet with the changes of the commit at `ts`. Their values are those of `Table.columns`.

    `spans_other_databases` says that the commit has also decided writes to PostgreSQL databases. Only the history tells
    that, because the archive has no decisions. `namespaces` are those of the objects that the result or the error of
    `read` may name.
    """

    def __init__(self, cluster: Cluster, ts: int, worksheet: Worksheet, show: Show) -> None:
        self._cluster = cluster
        self._ts = ts
        self._worksheet = worksheet
        self._show = show
        self.spans_other_databases = False
        self.namespaces: set[str] = set()
        self.is_archived = False  # the store has forgotten the commit
        self.present = schema.catalog_after({}, dump.read_definitions(cluster, 0, 0)[1])
        self._databases = {database.namespace: database.name for database in cluster.databases("", TIMEOUT_S)}
        self.tables: dict[int, DefinitionVersion] = {}  # as they were just before the commit
        self._changed: dict[int, Table] = {}  # by their old ids
        self._lost: dict[int, SchemaObject] = {}  # the changed tables that its old rows no longer fit, by their ids

    def read(self, archive: Archive | None) -> list[Table]:
        """Returns the changed tables. Raises a StoreError if the transaction cannot be undone."""
        if not self._read_history():
            if archive is None:
                advice = "older ones need an archive, and this host has none (TXSTORE_BACKUPS)"
                raise SnapshotTooOld(f"the store has forgotten the rows of {time_text(self._ts)}: {advice}")
            self.is_archived = True
            self._worksheet.clear()
            try:
                self._read_archive(inventory_of(self._cluster, archive))
            except (BackupError, OSError) as error:
                raise unreadable(error) from error
        if lost := list(self._lost.values()):
            names = one_line(", ".join(sorted(table.local_name for table in lost)[:MAX_ADVISED_TABLES]))
            subject = f"the table {names} has" if len(lost) == 1 else f"the tables {names} have"
            reason = f"{subject} been dropped, truncated or rewritten since"
            raise refusal(f"{reason}. {self._restore_advice(lost)}")
        self._worksheet.drop_unchanged()
        if not (ids := self._worksheet.tables()):
            raise refusal("the transaction has changed no row in the tables of users")
        return [self._changed[id] for id in ids]

    def _read_history(self) -> bool:
        """Returns False if the history has expired."""
        cluster = self._cluster
        ts = self._ts
        count = 0
        with suppress(SnapshotTooOld):
            at_commit = dump.read_definitions(cluster, ts - 1, ts)[1]
            earlier = dump.read_definitions(cluster, 0, ts - 1)[1]
            self._take_definitions(earlier, at_commit)
            decisions = [version.object.id for version in earlier if version.object.name == DECISIONS]
            for shard in dump.data_shards(cluster):
                for page in dump.pages(cluster, VersionScan(shard, ts - 1, ts, decisions)) if decisions else ():
                    self.spans_other_databases |= any(row.values is not None for row in page.rows)
                for page in dump.pages(cluster, VersionScan(shard, ts - 1, ts, list(self.tables), with_replaced=True)):
                    self._worksheet.add(self._changes(zip(page.rows, page.replaced, strict=True)))
                    self._show(READING, count := count + len(page.rows))
            return True
        return False

    def _read_archive(self, inventory: Inventory) -> None:
        """Reads the commit's own segments, and then searches all that a restore would read for the old versions."""
        ts = self._ts
        timeline = inventory.timeline
        earlier_files = inventory.files_for(ts - 1)
        if not (own_files := inventory.log_between(ts - 1, ts)):
            inventory.files_for(ts)  # raises BackupError at a gap; otherwise the store was idle then
        files = dict.fromkeys([*earlier_files, *own_files])
        definitions = [version for segment in timeline.read_all(files, Segment) for version in segment.definitions]
        self._take_definitions(
            [version for version in definitions if version.ts < ts],
            [version for version in definitions if version.ts == ts],
        )
        for rows in archived_rows(timeline, own_files, set(self.tables), self._show):
            self._worksheet.add(self._changes((row, None) for row in rows if row.ts == ts))
        for rows in archived_rows(timeline, earlier_files, set(self._worksheet.tables()), self._show):
            self._worksheet.offer_old_versions(
                (row.table, row.key, row.ts, self._values(row.table, row.values)) for row in rows if row.ts < ts
            )

    def _take_definitions(self, earlier: Iterable[DefinitionVersion], at_commit: list[DefinitionVersion]) -> None:
        """Notes the tables from before the commit. Raises BadRequest if the commit has changed the schema."""
        catalog = schema.catalog_after({}, earlier)
        self.tables = {
            id: version
            for id, version in catalog.items()
            if version.object.kind == schema.TABLE and _is_of_user(version.object) and not version.is_staged
        }
        if redefined := [version.object for version in at_commit if _is_of_user(version.object)]:
            self.namespaces.update(namespace_of(obj.name) for obj in redefined)
            reason = "the transaction has changed the schema or truncated a table, and undo reverses only rows"
            raise refusal(f"{reason}. {self._restore_advice(self._redefined(catalog, at_commit))}")

    def _redefined(
        self, catalog: dict[int, DefinitionVersion], at_commit: list[DefinitionVersion]
    ) -> list[SchemaObject]:
        """Returns the tables that the commit has dropped, replaced or altered, as they were before.

        A table also gets a new version when a foreign key to it is added or dropped, but its script stays the same.
        """
        tables = []
        for version in at_commit:
            old = self.tables.get(version.object.id)
            if old and (version.is_dropped or version.is_staged or version.object.script != old.object.script):
                tables.append(old.object)
        # A materialized view that CASCADE has dropped comes back with its table.
        dropped = [table for table in tables if schema.has_own_rows(table) and not self._is_alive(table)]
        dependents = schema.dependents([version.object for version in catalog.values()], dropped)
        return [table for table in tables if schema.has_own_rows(table) or table not in dependents]

    def _changes(self, versions: Iterable[tuple[RowVersion, Values]]) -> Iterator[tuple[RowVersion, Values]]:
        """Reduces versions and their old values to the columns that still exist. It skips lost tables."""
        for version, old_values in versions:
            id = version.table
            if id not in self._changed and id not in self._lost:
                self.namespaces.add(namespace_of(self.tables[id].object.name))
                if table := self._follow(self.tables[id]):
                    self._changed[id] = table
                else:
                    self._lost[id] = self.tables[id].object
            if id in self._changed:
                yield replace(version, values=self._values(id, version.values)), self._values(id, old_values)

    def _follow(self, old: DefinitionVersion) -> Table | None:
        """Finds a table in the present catalog, across its copies. Returns None if its old rows no longer fit."""
        copies = [
            version
            for version in self.present.values()
            if version.ancestor == (old.ancestor or old.object.id) and not version.is_staged
        ]
        if not copies or namespace_of(copies[0].object.name) not in self._databases:
            return None
        (present,) = copies
        seen = {old.identity_of(column): column for column in old.columns}
        columns = {
            seen[identity]: column for column in present.columns if (identity := present.identity_of(column)) in seen
        }
        return Table(old.object.id, present, self._databases[namespace_of(present.object.name)], columns)

    def _values(self, table: int, stored: Values) -> Values:
        return None if stored is None else [column.value_in(stored) for column in self._changed[table].columns]

    def _restore_advice(self, tables: list[SchemaObject]) -> str:
        """Returns the sentences that name the commands which bring back the tables, or else a database."""
        command = f"{MANAGE} restore --before {self._ts}"
        if not tables or any(namespace_of(table.name) not in self._databases for table in tables):
            return f"Restore its database under another name, with `{command} --database NAME --as NEW_NAME`"
        # The dropped tables come first, so that the limit cuts off those that still exist.
        tables = sorted(tables, key=lambda table: (self._is_alive(table), table.name))
        commands = [f"`{command} {self._restore_options(table)}`" for table in tables[:MAX_ADVISED_TABLES]]
        subject = "the table back as it was" if len(tables) == 1 else f"the {len(tables)} tables back as they were"
        advice = f"Get {subject} before, with {' and '.join(commands)}"
        if len(tables) > MAX_ADVISED_TABLES:
            advice += f", and so on. `{MANAGE} restore --list --since {self._ts - 1} --time {self._ts}` names them all"
        return one_line(advice)

    def _restore_options(self, table: SchemaObject) -> str:
        database = self._databases[namespace_of(table.name)]
        options = [] if database == DEFAULT_DATABASE else ["--database", database]
        # Only under its own name does a table get its foreign keys, triggers and grants back.
        new_name = table.local_name + ("_before" if self._is_alive(table) else "")
        return shlex.join([*options, "--table", table.local_name, "--as", new_name])

    def _is_alive(self, table: SchemaObject) -> bool:
        """Returns whether the table still exists, or another object has its name."""
        living = [version.object for version in self.present.values() if not version.is_staged]
        return any(obj.id == table.id or obj.name == table.name for obj in living)


def _is_of_user(obj: SchemaObject) -> bool:
    return not obj.name.startswith(schema.RESERVED_PREFIX) and not temporary.schema_of(obj.name)
