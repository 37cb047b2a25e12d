"""Writes a backup of the running store.

*Invariant*: the schema, all rows and all sequences are those of one timestamp.
"""

import gzip
from functools import partial
from pathlib import Path

from txstore.client import Cluster
from txstore.client.loading import Progress
from txstore.errors import SnapshotTooOld, StoreError
from txstore.protocol.limits import MAX_MESSAGE_BYTES
from txstore.protocol.requests import SchemaObject
from txstore.server.backups import archive, schema
from txstore.server.backups.archive import BackupError, DigestWriter, Manifest, SequenceState, TableFile
from txstore.server.backups.jobs import TIMEOUT_S, ParallelJobs

MAX_SNAPSHOTS = 20


def back_up(cluster: Cluster, folder: Path, jobs: ParallelJobs, keep: int = 0) -> tuple[Path, Manifest]:
    """Adds a backup to the folder, and then deletes all but this cluster's newest `keep`, unless that is 0.

    Raises BackupError, StoreError or OSError. No backup is deleted before the new one is complete.
    """
    id = cluster.status(wide=False, timeout=TIMEOUT_S)["cluster_id"]
    with archive.locked(folder):
        with archive.staging_folder(folder, id) as (staging, backup):
            try:
                manifest = _save(cluster, staging, jobs)
            except SnapshotTooOld as error:
                message = "it took longer than snapshot_age_max_ms, or paused for history_kept_ms: raise that setting"
                raise BackupError(message) from error
            archive.write_manifest(staging, manifest)
        older = [
            name for name in archive.list_backups(folder) if archive.cluster_of(name) == id and name != backup.name
        ]
        for name in older[::-1][keep - 1 :] if keep else ():
            archive.delete(folder / name)
    return backup, manifest


def _save(cluster: Cluster, staging: Path, jobs: ParallelJobs) -> Manifest:
    ts, definitions = _snapshot(cluster)
    sequences = [_sequence(cluster, ts, each.sql_name) for each in definitions if each.kind == schema.SEQUENCE]
    tables = [each for each in definitions if each.kind == schema.TABLE]
    files = jobs.run("saving", partial(_save_table, cluster, ts, staging), tables)
    return Manifest(archive.FORMAT, ts, definitions, files, sequences)


def _snapshot(cluster: Cluster) -> tuple[int, list[SchemaObject]]:
    """Returns a fresh timestamp and its schema, which is known if it is the same just before and just after."""
    for _ in range(MAX_SNAPSHOTS):
        definitions = schema.user_definitions(cluster.definitions(TIMEOUT_S))
        ts = cluster.query("SELECT count(*) FROM txstore_tables", timeout=TIMEOUT_S).session_token
        if schema.user_definitions(cluster.definitions(TIMEOUT_S)) == definitions:
            return ts, definitions
    raise BackupError("the schema is changing all the time: try again")


def _sequence(cluster: Cluster, ts: int, sql_name: str) -> SequenceState:
    sql = f"SELECT last_value, is_called FROM {sql_name}"
    ((last_value, is_called),) = cluster.query(sql, timeout=TIMEOUT_S, as_of=ts)
    return SequenceState(sql_name, int(last_value), bool(is_called))


def _save_table(cluster: Cluster, ts: int, staging: Path, table: SchemaObject, progress: Progress) -> TableFile:
    path = staging / f"{table.id}.jsonl.gz"
    try:
        with gzip.open(path, "wb", compresslevel=1) as file:
            cluster.unload(table.name, writer := DigestWriter(file), "jsonl", progress, TIMEOUT_S, ts)
    except SnapshotTooOld:
        raise
    except StoreError as error:
        raise BackupError(f"the table {table.name} could not be read: {error}") from error
    if writer.longest >= MAX_MESSAGE_BYTES:
        message = f"{table.name} has a row of {writer.longest} bytes as JSON, too many for a restore: shorten it"
        raise BackupError(message)
    return TableFile(table.name, path.name, archive.sha256_of(path), writer.rows)
