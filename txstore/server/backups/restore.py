"""Restores a backup into a cluster, and reads all rows back to compare them.

Every write has an idempotency key, so that the client can repeat it if a node dies.

*Invariant*: nothing is written unless all files are intact, and the cluster has none of the backup's names.
"""

import gzip
from functools import partial
from pathlib import Path
from typing import IO, cast
from uuid import uuid4

from txstore.client import Cluster
from txstore.client.loading import BATCH_ROWS, Progress
from txstore.errors import StoreError, TooLarge
from txstore.protocol.requests import MAX_TIMEOUT_MS, Request, Statement
from txstore.server.backups import archive, schema
from txstore.server.backups.archive import BackupError, DigestWriter, Manifest, TableFile
from txstore.server.backups.jobs import TIMEOUT_S, ParallelJobs
from txstore.server.config.data_dir import DataDir
from txstore.testing import temporary_cluster

SCHEMA_CHANGE_MS = MAX_TIMEOUT_MS  # a foreign key checks all rows, so only `txn_timeout_ms` limits it
_INCOMPLETE = "The restore is incomplete: begin again with an empty cluster"


def restore(cluster: Cluster, backup: Path, jobs: ParallelJobs) -> Manifest:
    """Raises BackupError, whose message says whether the cluster has changed."""
    try:
        manifest = archive.verify_backup(backup)
        present = {each.name for each in cluster.definitions(TIMEOUT_S)}
        if conflicts := [each for each in manifest.definitions if each.name in present]:
            raise BackupError(
                f"the cluster already has the {conflicts[0].kind} {conflicts[0].name}: restore into an empty one"
            )
    except (BackupError, StoreError, OSError) as error:
        raise BackupError(f"{error}. Nothing was restored") from error
    try:
        _fill(cluster, backup, manifest, jobs)
    except (BackupError, StoreError, OSError) as error:
        raise BackupError(f"{error}. {_INCOMPLETE}") from error
    return manifest


def drill(backup: Path, jobs: ParallelJobs) -> Manifest:
    """Restores the backup into a temporary cluster. Raises BackupError, or ImproperlyConfigured if none starts."""
    jobs.show("starting a temporary cluster", 0)
    with temporary_cluster() as (path, _):
        data_dir = DataDir(path)
        with Cluster.connect(",".join(data_dir.node_addresses()), secret=data_dir.cluster_secret_file) as cluster:
            return restore(cluster, backup, jobs)


def _fill(cluster: Cluster, backup: Path, manifest: Manifest, jobs: ParallelJobs) -> None:
    jobs.show("creating the schema", 0)
    _change_schema(cluster, schema.pre_data(manifest.definitions))
    jobs.run("loading", partial(_load, cluster, backup), manifest.tables)
    jobs.show("checking foreign keys", manifest.row_count)
    _change_schema(cluster, schema.post_data(manifest.definitions))
    for each in manifest.sequences:
        name = each.sql_name.replace("'", "''")
        steps = [(f"SELECT setval('{name}', {each.last_value}, {each.is_called})", ())]
        cluster.execute_many(steps, timeout=TIMEOUT_S, idempotency_key=uuid4())
    jobs.run("comparing", partial(_compare, cluster, schema.with_generated_ids(manifest.definitions)), manifest.tables)


def _change_schema(cluster: Cluster, requests: schema.Requests) -> None:
    for statements in requests:
        try:
            ddl = [Statement(sql, is_restore=True) for sql in statements]
            cluster.submit(Request(ddl, SCHEMA_CHANGE_MS, key=str(uuid4())))
        except StoreError as error:
            raise BackupError(f"{error}, in: {statements[max(0, error.info.statement)][:200]}") from error


def _load(cluster: Cluster, backup: Path, table: TableFile, progress: Progress) -> None:
    """A batch can be too large with its index entries, although its rows were accepted. Then the batches shrink."""
    skip, rows = 0, BATCH_ROWS
    while True:
        try:
            with cast(IO[bytes], gzip.open(backup / table.file)) as file:
                cluster.load(table.table, file, "jsonl", skip, rows, progress, TIMEOUT_S, is_restore=True)
            return
        except StoreError as error:
            if rows == 1 or not isinstance(error, TooLarge):
                raise BackupError(f"{table.table} was not loaded: {error}") from error
            skip, rows = error.info.detail["committed_rows"], max(1, rows // 8)


def _compare(cluster: Cluster, count_only: set[str], table: TableFile, progress: Progress) -> None:
    cluster.unload(table.table, writer := DigestWriter(), "jsonl", progress, TIMEOUT_S)
    if writer.rows.count != table.rows.count or (writer.rows != table.rows and table.table not in count_only):
        counts = f"it has {writer.rows.count:,} rows, and the backup has {table.rows.count:,}"
        raise BackupError(f"the restored table {table.table} differs from the backup; {counts}")
