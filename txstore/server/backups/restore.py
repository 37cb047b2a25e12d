"""Restores a snapshot into a cluster, and reads the rows back to compare them.

Every write can be repeated if a node dies.

*Invariant*: nothing is written if the cluster has one of the names to restore. Only system tables are replaced.
"""

from functools import partial
from typing import NamedTuple
from uuid import uuid4

from txstore.client import Cluster, Transaction
from txstore.client.bulk.layout import DESCRIBE, TableLayout
from txstore.client.loading import BATCH_ROWS, Progress, batches
from txstore.errors import StoreError, TooLarge
from txstore.protocol.requests import MAX_TIMEOUT_MS, Request, SchemaObject, Statement
from txstore.server.backups import dump, renaming, schema
from txstore.server.backups.archive import BackupError
from txstore.server.backups.jobs import TIMEOUT_S, ParallelJobs
from txstore.server.backups.snapshot import Snapshot

DUPLICATE_TABLE = "42P07"
SCHEMA_CHANGE_MS = MAX_TIMEOUT_MS  # a foreign key checks all rows, so only `txn_timeout_ms` limits it


class IncompleteRestore(BackupError):
    """The cluster has a part of the backup. After any other error, it is unchanged."""


class Restored(NamedTuple):
    tables: int
    rows: int


def restore(cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs, table: str = "", new_name: str = "") -> Restored:
    """Restores all, or else the `table` that the snapshot was made for. Raises BackupError or StoreError."""
    if table:
        own, shared = renaming.rename(snapshot.definitions, table, new_name)
    else:
        own = [each for each in snapshot.definitions if not schema.is_system(each)]
        shared = list(filter(schema.is_system, snapshot.definitions))
    present = {each.name: each for each in cluster.definitions(TIMEOUT_S)}
    conflicts = [present[each.name] for each in own if each.name in present]
    if shared and not table:  # a cluster that is in use must not lose its users
        conflicts += [each for name, each in present.items() if not name.startswith(schema.RESERVED_PREFIX)]
    if conflicts:
        advice = "choose another name" if table else "restore into an empty one, or one table with --table and --as"
        raise BackupError(f"the cluster already has the {conflicts[0].kind} {conflicts[0].name}: {advice}")
    try:
        restored = _fill(cluster, snapshot, own + [each for each in shared if each.name not in present], jobs)
        if not table:
            _replace_system_rows(cluster, snapshot, shared)
            _change_schema(cluster, schema.privileges(own))
    except (BackupError, StoreError, OSError) as error:
        advice = f"drop the table {new_name}, and begin again" if table else "begin again with an empty cluster"
        raise IncompleteRestore(f"{error}. The restore is incomplete: {advice}") from error
    return restored


def _fill(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject], jobs: ParallelJobs) -> Restored:
    tables = [each for each in objects if each.kind == schema.TABLE and not schema.is_system(each)]
    jobs.show("creating the schema", 0)
    _change_schema(cluster, schema.pre_data(objects))
    rows = sum(jobs.run("loading", partial(_load, cluster, snapshot), tables))
    jobs.show("checking foreign keys", rows)
    _change_schema(cluster, schema.post_data(objects))
    _set_sequences(cluster, snapshot, objects)
    _compare(cluster, snapshot, tables, jobs)
    return Restored(len(tables), rows)


def _change_schema(cluster: Cluster, requests: schema.Requests) -> None:
    for statements in requests:
        try:
            ddl = [Statement(sql, is_restore=True) for sql in statements]
            cluster.submit(Request(ddl, SCHEMA_CHANGE_MS, key=str(uuid4())))
        except StoreError as error:
            if error.info.sqlstate == DUPLICATE_TABLE and schema.SYSTEM_PREFIX in statements[0].partition("(")[0]:
                continue  # a server has just created it
            raise BackupError(f"{error}, in: {statements[max(0, error.info.statement)][:200]}") from error


def _load(cluster: Cluster, snapshot: Snapshot, table: SchemaObject, progress: Progress) -> int:
    """A batch can be too large with its index entries, although its rows were accepted. Then the batches shrink."""
    skip, rows = 0, BATCH_ROWS
    while True:
        try:
            records = snapshot.records(table.id)
            return cluster.load(table.name, records, "", skip, rows, progress, TIMEOUT_S, is_restore=True)
        except StoreError as error:
            if rows == 1 or not isinstance(error, TooLarge):
                raise BackupError(f"{table.name} was not loaded: {error}") from error
            skip, rows = error.info.detail["committed_rows"], max(1, rows // 8)


def _set_sequences(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject]) -> None:
    for each in objects:
        if each.kind == schema.SEQUENCE:
            name, (last_value, is_called) = each.sql_name.replace("'", "''"), snapshot.sequence(each.id)
            steps = [(f"SELECT setval('{name}', {last_value}, {is_called})", ())]
            cluster.execute_many(steps, timeout=TIMEOUT_S, idempotency_key=uuid4())


def _compare(cluster: Cluster, snapshot: Snapshot, tables: list[SchemaObject], jobs: ParallelJobs) -> None:
    restored = {each.object.name: each for each in dump.read_definitions(cluster, 0, 0)[1]}

    def compare(table: SchemaObject, progress: Progress) -> None:
        if table.name not in restored or not snapshot.matches(table.id, cluster, restored[table.name], progress):
            raise BackupError(f"the restored table {table.name} differs from the backup")

    jobs.run("comparing", compare, tables)


def _replace_system_rows(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject]) -> None:
    """The servers are using these tables, so one transaction replaces all their rows."""
    tables = [each for each in objects if each.kind == schema.TABLE]
    layouts = [TableLayout(each.name, cluster.query(DESCRIBE, [each.name], TIMEOUT_S)) for each in tables]

    def replace_rows(txn: Transaction) -> None:
        for table, layout in zip(tables, layouts, strict=True):
            txn.execute(f"DELETE FROM {table.sql_name}")
            for batch in batches(layout, snapshot.records(table.id), 0, BATCH_ROWS):
                txn.submit(batch.statements())

    if tables:
        cluster.run(replace_rows, timeout=TIMEOUT_S)
    _set_sequences(cluster, snapshot, objects)
