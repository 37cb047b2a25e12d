"""Restores a snapshot into a cluster, and reads the rows back to compare them.

Every write can be repeated if a node dies.

*Invariant*: nothing is written if the cluster has one of the names to restore. Only system tables are replaced.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple
from uuid import uuid4

from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.client import Cluster, Transaction
from txstore.client.bulk.layout import DESCRIBE, TableLayout
from txstore.client.loading import BATCH_ROWS, Progress, batches
from txstore.errors import StoreError, TooLarge
from txstore.protocol.namespaces import BUILT_IN, namespace_of
from txstore.protocol.requests import DEFAULT_DATABASE, MAX_TIMEOUT_MS, Request, SchemaObject, Statement
from txstore.server.backups import dump, renaming, schema
from txstore.server.backups.archive import BackupError
from txstore.server.backups.databases import Database, by_database
from txstore.server.backups.jobs import TIMEOUT_S, ParallelJobs
from txstore.server.backups.schema import PUBLIC_SCHEMA
from txstore.server.backups.snapshot import Snapshot

DUPLICATE_TABLE = "42P07"
SCHEMA_CHANGE_MS = MAX_TIMEOUT_MS  # a foreign key checks all rows, so only `txn_timeout_ms` limits it


class IncompleteRestore(BackupError):
    """The cluster has a part of the backup. After any other error, it is unchanged."""


class Restored(NamedTuple):
    tables: int
    rows: int


def restore(cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs, table: str = "", new_name: str = "") -> Restored:
    """Restores all, or else under a `new_name` the `table` or the database that the snapshot was made for. Raises
    BackupError or StoreError."""
    present = by_database(cluster.definitions(TIMEOUT_S))
    saved = [each for each in by_database(snapshot.definitions).values() if each.entry or each.objects]
    if table:
        objects = _renamed_table(saved[0], present, table, new_name)
        with _incomplete(f"drop the table {new_name}, and begin again"):
            if saved[0].name not in present:
                _change_schema(cluster, saved[0].requests[:1])
            return _fill(cluster.in_database(saved[0].name), snapshot, objects, jobs)
    if new_name:
        return _restore_database(cluster, snapshot, jobs, saved[0]._replace(name=new_name), present)
    system = list(filter(schema.is_system, snapshot.definitions))
    _refuse_conflicts(saved, present, has_users=bool(system))
    with _incomplete("begin again with an empty cluster"):
        existing = {each.name for each in present[DEFAULT_DATABASE].objects}
        _change_schema(cluster, schema.pre_data([each for each in system if each.name not in existing]))
        _change_schema(cluster, schema.post_data([each for each in system if each.name not in existing]))
        ids = {each.id for each in system}
        saved = [each._replace(objects=[it for it in each.objects if it.id not in ids]) for each in saved]
        parts = [_create_and_fill(cluster, snapshot, jobs, each) for each in saved]
        _replace_system_rows(cluster, snapshot, system)
        for each in saved:
            _finish(cluster, each)
            _grant(cluster, each)
    return Restored(sum(each.tables for each in parts), sum(each.rows for each in parts))


def _refuse_conflicts(saved: list[Database], present: dict[str, Database], has_users: bool) -> None:
    """A cluster that is in use must not lose its users."""
    names = {each.name: {it.name for it in each.objects if not schema.is_system(it)} for each in saved}
    advice = "restore into an empty one, or one table with --table and --as"
    for name, _, objects in present.values():
        if name not in BUILT_IN and (has_users or name in names):
            raise BackupError(f"the cluster already has the database {name}: {advice}")
        for each in objects:
            is_used = has_users and not each.name.startswith(schema.RESERVED_PREFIX)
            if (is_used or each.name in names.get(name, ())) and each.name != PUBLIC_SCHEMA:
                raise BackupError(f"the cluster already has the {each.kind} {each.name}: {advice}")


def _renamed_table(saved: Database, present: dict[str, Database], table: str, new_name: str) -> list[SchemaObject]:
    """Returns the objects that the cluster lacks."""
    own, shared = renaming.rename(saved.objects, table, new_name)
    shared = list(map(schema.closed_to_public, shared))
    if saved.name not in present:
        return own + shared
    existing = {each.name: each for each in present[saved.name].objects}
    for each in [existing[each.name] for each in own if each.name in existing]:
        raise BackupError(f"the cluster already has the {each.kind} {each.name}: choose another name")
    return own + [each for each in shared if each.name not in existing]


def _restore_database(
    cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs, saved: Database, present: dict[str, Database]
) -> Restored:
    """The cluster may have other users than the backup. So it gets no owners and privileges, and is closed instead."""
    if saved.name in present:
        raise BackupError(f"the cluster already has the database {saved.name}: choose another name")
    saved = saved._replace(objects=list(map(schema.closed_to_public, saved.objects)))
    with _incomplete(f"drop the database {saved.name}, and begin again"):
        revoke = f"REVOKE ALL ON DATABASE {Identifier(saved.name).as_string()} FROM PUBLIC"
        restored = _create_and_fill(cluster, snapshot, jobs, saved, [revoke])
        _finish(cluster, saved)
    return restored


@contextmanager
def _incomplete(advice: str) -> Iterator[None]:
    try:
        yield
    except (BackupError, StoreError, OSError) as error:
        raise IncompleteRestore(f"{error}. The restore is incomplete: {advice}") from error


def _create_and_fill(
    cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs, saved: Database, *between: list[str]
) -> Restored:
    _change_schema(cluster, [*saved.requests[:1], *between])
    objects = [each for each in saved.objects if each.name != PUBLIC_SCHEMA]
    return _fill(cluster.in_database(saved.name), snapshot, objects, jobs)


def _finish(cluster: Cluster, saved: Database) -> None:
    """These statements may drop the schema public, or close the database."""
    _change_schema(cluster.in_database(saved.name), [[it.script] for it in saved.objects if it.name == PUBLIC_SCHEMA])
    _change_schema(cluster, saved.requests[1:])


def _grant(cluster: Cluster, saved: Database) -> None:
    namespace = _namespace(cluster.in_database(saved.name))
    objects = [replace(each, name=namespace + each.name) for each in saved.objects]
    _change_schema(cluster, schema.privileges([*objects, *filter(None, [saved.entry])]))


def _namespace(cluster: Cluster) -> str:
    if not (found := cluster.databases(cluster.database, TIMEOUT_S)):
        raise BackupError(f"the database {cluster.database} was dropped meanwhile")
    return found[0].namespace


def _fill(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject], jobs: ParallelJobs) -> Restored:
    tables = [each for each in objects if each.kind == schema.TABLE]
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
    namespace, definitions = _namespace(cluster), dump.read_definitions(cluster, 0, 0)[1]
    restored = {each.object.local_name: each for each in definitions if namespace_of(each.object.name) == namespace}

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
