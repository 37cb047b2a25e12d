"""Computes the state at one timestamp from an archive, in a temporary SQLite file.

The newest version of each row and definition wins, so the files can be replayed in any order, and more than once.

*Invariant*: a snapshot exists only once every file that it needs has been read and verified.
"""

from __future__ import annotations

import hashlib
import logging
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager

import msgspec

from monitoring.server.backups import dump, schema
from monitoring.server.backups.archive import BackupError, Inventory, Segment
from monitoring.server.backups.conversion import converted
from monitoring.server.backups.databases import selected_ids
from monitoring.server.backups.jobs import ParallelJobs
from txstore.client import Cluster
from txstore.client.bulk.batches import BATCH_BYTES, BATCH_ROWS
from txstore.client.bulk.records import Record, from_dict
from txstore.client.loading import Progress
from txstore.protocol.requests import DEFAULT_DATABASE, SchemaObject
from txstore.protocol.roles import STATE_TABLE
from txstore.protocol.versions import DefinitionVersion, RowVersion, SavedRows, StoredColumn, VersionScan

# `versions` has the newest version of each row, by the id of its table, sequence or index. `row` is NULL if it was
# deleted. `index_keys` has the saved entries of indexes again, by the key of the row that they point to.
_CREATE = """
PRAGMA temp_store = FILE; PRAGMA journal_mode = OFF; PRAGMA cache_size = -32768;
CREATE TABLE versions (id INTEGER, key BLOB, ts INTEGER, row BLOB, PRIMARY KEY (id, key));
CREATE TABLE index_keys (id INTEGER, row_key BLOB, parts BLOB, PRIMARY KEY (id, row_key))"""
_PUT = """
INSERT INTO versions VALUES (?, ?, ?, ?)
ON CONFLICT (id, key) DO UPDATE SET ts = excluded.ts, row = excluded.row WHERE excluded.ts > ts"""
_INDEX_KEYS = "SELECT parts FROM index_keys WHERE id = ? AND row_key = ?"
_ROWS = "SELECT key, row FROM versions WHERE id = ? AND row IS NOT NULL ORDER BY key"

logger = logging.getLogger(__name__)


@contextmanager
def replay(
    inventory: Inventory, ts: int, jobs: ParallelJobs, table: str = "", database: str = ""
) -> Iterator[Snapshot]:
    """Yields the state at the timestamp `ts`, and then deletes its file. Raises BackupError or OSError.

    With a `table` or a `database`, the snapshot has all definitions, but only the rows of `selected_ids`.
    """
    if ts <= inventory.timeline.plain_until:
        logger.warning("the archive had no key at that time, so whoever can write to it may have changed these files")
    # Without a name, SQLite unlinks its file at once, so that not even a killed restore leaves the rows behind. The
    # threads share this connection, but must not share its prepared statements.
    with closing(sqlite3.connect("", check_same_thread=False, cached_statements=0)) as db:
        try:
            with db:
                db.executescript(_CREATE)
                catalog = _replay(db, inventory, ts, jobs, table, database)
        except sqlite3.Error as error:
            raise BackupError(f"no temporary file can hold the rows ({error}): set TMPDIR to a larger disk") from error
        yield Snapshot(ts, inventory, database or DEFAULT_DATABASE, catalog, db)


def _replay(
    db: sqlite3.Connection, inventory: Inventory, ts: int, jobs: ParallelJobs, table: str, database: str
) -> dict[int, DefinitionVersion]:
    """Fills `db` with the rows at `ts`, and returns the definitions of that time, by their ids."""

    def put(rows: list[RowVersion]) -> None:
        db.executemany(_PUT, ((row.table, row.key, row.ts, _encoded(row)) for row in rows if row.ts <= ts))
        jobs.show("reading the archive", db.total_changes)

    versions = list[DefinitionVersion]()
    row_files = dict[str, list[int]]()
    for segment in inventory.timeline.read_all(inventory.files_for(ts), Segment):
        versions += [version for version in segment.definitions if version.ts <= ts]
        row_files |= segment.row_files
        put(segment.rows)
    catalog = schema.catalog_after({}, versions)
    objects = schema.user_definitions([version.object for version in catalog.values() if not version.is_staged])
    ids = selected_ids(objects, database, table)
    # Once the catalog is known, the row files without any selected table need not be read.
    needed = [file for file, tables in row_files.items() if not (table or database) or ids.intersection(tables)]
    for rows in inventory.timeline.read_all(needed, list[RowVersion]):
        put([row for row in rows if row.table in ids])
    # A log may continue a backup of 0.4.0, which has no index entries. Saved entries are complete only if every version
    # of the index had them; otherwise the restore builds the index again.
    unsaved = {version.object.id for version in versions if not version.columns}
    for id in [id for id in ids if catalog[id].object.kind == schema.INDEX]:
        if id in unsaved:
            catalog[id] = msgspec.structs.replace(catalog[id], columns=[])
        else:
            db.executemany("INSERT OR REPLACE INTO index_keys VALUES (?, ?, ?)", _keys_by_row(db, id))
    return converted({id: catalog[id] for id in sorted(obj.id for obj in objects)})


def _keys_by_row(db: sqlite3.Connection, index: int) -> Iterator[tuple[int, bytes, bytes]]:
    """Yields a row of `index_keys` for each saved entry of the index with this id."""
    for _, entry in db.execute(_ROWS, (index,)):
        # A saved entry has the key of the indexed row and then its own keys, in hexadecimal (`DefinitionVersion`).
        row_key, *parts = map(bytes.fromhex, msgspec.msgpack.decode(entry))
        yield index, row_key, msgspec.msgpack.encode(parts)


def _encoded(row: RowVersion) -> bytes | None:
    return None if row.values is None else msgspec.msgpack.encode(row.values)


class Snapshot:
    """Holds what a restore writes. Its methods take the ids of the `definitions`, and may run in several threads.

    If it was made for one table or one database, `database` is the name that this database had.
    """

    def __init__(
        self,
        ts: int,
        inventory: Inventory,
        database: str,
        catalog: dict[int, DefinitionVersion],
        db: sqlite3.Connection,
    ) -> None:
        self.ts = ts
        self.inventory = inventory
        self.cluster_id = inventory.timeline.cluster
        self.database = database
        self.definitions = [version.object for version in catalog.values()]
        self._catalog = catalog
        self._db = db

    def versions(self, id: int) -> Iterator[RowVersion]:
        """Yields the rows of a table or a sequence as they are stored, sorted by their keys."""
        for key, row in self._db.execute(_ROWS, (id,)):
            yield RowVersion(id, key, self.ts, msgspec.msgpack.decode(row))

    def rows(self, id: int) -> Iterator[list[str | None]]:
        """Yields the values of `versions`, which are PostgreSQL's texts."""
        return (row.values for row in self.versions(id) if row.values is not None)

    def records(self, table: int, rows: Iterable[list[str | None]]) -> Iterator[Record]:
        """Gives the values of stored rows the names of the table's columns."""
        columns = self._catalog[table].columns
        names = self.column_names(table)
        for number, values in enumerate(rows, 1):
            yield from_dict(number, dict(zip(names, _values_of(columns, values), strict=True)))

    def state_rows(self) -> list[list[str | None]]:
        """Returns the rows of the table in which the servers keep the users, if there is one."""
        return [row for obj in self.definitions if obj.name == STATE_TABLE for row in self.rows(obj.id)]

    def column_names(self, table: int) -> list[str]:
        return [column.name for column in self._catalog[table].columns]

    def batches(self, table: int, indexes: list[SchemaObject]) -> Iterator[SavedRows]:
        """Yields the table's rows in batches, with their keys in those `indexes` whose entries were saved."""
        columns = self._catalog[table].columns
        saved = [index for index in indexes if self._catalog[index.id].columns]
        for batch in _in_batches(self._db.execute(_ROWS, (table,))):
            rows = [_values_of(columns, msgspec.msgpack.decode(row)) for _, row in batch]
            keys = {index.name: [_index_keys(self._db, index.id, key) for key, _ in batch] for index in saved}
            yield SavedRows(self.column_names(table), rows, keys)

    def sequence(self, id: int) -> tuple[int, bool]:
        """Returns the arguments of `setval` for a sequence: its last value, and whether that has been used."""
        # A sequence that has no row yet has the missing values of its columns.
        last_value, is_called = next(self.rows(id), [column.missing_value for column in self._catalog[id].columns])
        return int(str(last_value)), is_called == "1"

    def matches(self, table: int, cluster: Cluster, restored: DefinitionVersion, progress: Progress) -> bool:
        """Reads the restored table, and returns whether it has the same rows.

        `table` is its id in the backup, and `restored` is its definition in the `cluster`.
        """
        names = self.column_names(table)  # only these are compared; a backup of 0.4.0 lacks generated columns
        restored = msgspec.structs.replace(
            restored, columns=[column for column in restored.columns if column.name in names]
        )
        saved = (_as_json(self._catalog[table].columns, values) for values in self.rows(table))
        return digest(_read_back(cluster, restored, progress)) == digest(saved)


def _read_back(cluster: Cluster, table: DefinitionVersion, progress: Progress) -> Iterator[bytes]:
    """Yields the rows that the restored table has in the cluster, each as a JSON object."""
    count = 0
    for shard in dump.data_shards(cluster):
        for page in dump.pages(cluster, VersionScan(shard, 0, table.ts, [table.object.id])):
            yield from (_as_json(table.columns, row.values) for row in page.rows if row.values is not None)
            progress(count := count + len(page.rows))


def _in_batches(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Groups (key, row) pairs into batches within BATCH_ROWS and BATCH_BYTES. A larger row stands alone."""
    batch: list[tuple[bytes, bytes]] = []
    size = 0
    for key, row in rows:
        if batch and (len(batch) == BATCH_ROWS or size + len(row) > BATCH_BYTES):
            yield batch
            batch = []
            size = 0
        batch.append((key, row))
        size += len(row)
    if batch:
        yield batch


def _index_keys(db: sqlite3.Connection, index: int, row_key: bytes) -> list[bytes]:
    """Returns a row's encoded keys in an index, or [] if the index leaves the row out."""
    entry = db.execute(_INDEX_KEYS, (index, row_key)).fetchone()
    return msgspec.msgpack.decode(entry[0], type=list[bytes]) if entry else []


def _values_of(columns: list[StoredColumn], values: list[str | None]) -> list[str | None]:
    """Picks the columns' values from a stored row. A row that is older than a column gets its missing value."""
    return [column.value_in(values) for column in columns]


def _as_json(columns: list[StoredColumn], values: list[str | None]) -> bytes:
    pairs = zip(columns, _values_of(columns, values), strict=True)
    return msgspec.json.encode({column.name: value for column, value in pairs})


def digest(rows: Iterable[bytes]) -> int:
    """Returns the sum of the rows' hashes, which does not depend on their order."""
    return sum(int.from_bytes(hashlib.sha256(row).digest()) for row in rows)
