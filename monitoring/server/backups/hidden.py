"""Creates the hidden databases of a restore (txstore/protocol/restoring.py), and fills them from a snapshot.

Filling outlasts the death of a node, because each write has an idempotency key.
"""

import logging
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from uuid import uuid4

import msgspec
from msgspec.structs import replace
from psycopg.sql import Identifier, Literal

from monitoring.server.backups import dump, schema
from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.databases import Database
from monitoring.server.backups.destination import GIVEN_UP, Destination, Refused
from monitoring.server.backups.grants import SavedRoles
from monitoring.server.backups.jobs import TIMEOUT_S, ParallelJobs
from monitoring.server.backups.snapshot import Snapshot
from txstore.client import Cluster
from txstore.client.loading import Progress
from txstore.errors import BadRequest, ConstraintViolation, StoreError, TooLarge
from txstore.protocol.indexes import drop_index
from txstore.protocol.namespaces import DATABASE_PREFIX, namespace_of
from txstore.protocol.requests import DEFAULT_CONTEXT, Request, SchemaObject, Statement, StatementContext
from txstore.protocol.restoring import FIRST_NAME_OPTION, hidden_name, lock_name
from txstore.protocol.versions import RESTORE_ROWS, SavedRows

LEASE_S = TIMEOUT_S  # a restore whose process or cluster stands still for longer loses its databases
CLEAN_UP_MS = 10_000  # after that, the nodes drop them
# These sqlstates mean a syntax error, a missing or ambiguous name, wrong types, an invalid constant or a refused
# feature.
_INVALID_DEFINITION = re.compile("42(601|702|703|725|8..|P01|P10|P17|P18|P22)|22...|0A000")

logger = logging.getLogger(__name__)


@contextmanager
def hidden_databases(cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs) -> Iterator[HiddenDatabases]:
    """Yields the hidden databases of a new restore. At the end, it drops those that were not published."""
    databases = HiddenDatabases(cluster, snapshot, jobs)
    lock = cluster.lock(lock_name(databases.restore_id), LEASE_S)
    lock.acquire(timeout=TIMEOUT_S)
    try:
        yield databases
    finally:
        with suppress(StoreError):
            for name in databases.names:
                drop = Statement(f"DROP DATABASE IF EXISTS {Identifier(name).as_string()}", is_restore=True)
                cluster.submit(Request([drop], CLEAN_UP_MS))
        with suppress(StoreError):
            lock.release()


class HiddenDatabases:
    """Makes and fills the hidden databases of one restore. Its methods raise BackupError or StoreError."""

    def __init__(self, cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs) -> None:
        self.restore_id = uuid4().hex
        self.names: list[str] = []
        self.cluster = cluster
        self.snapshot = snapshot
        self.jobs = jobs

    def create(self, like: Database, first_name: str = "restoring") -> Destination:
        """Creates an empty one with the locale of a database. Its namespace shows the `first_name`."""
        self.jobs.show("creating the schema", 0)
        self.names.append(name := hidden_name(self.restore_id, len(self.names)))
        creation = f"{like.creation(name)} {FIRST_NAME_OPTION} {Literal(first_name).as_string()}"
        Destination(self.cluster).run([[creation]])
        namespaces = {obj.name: obj.namespace for obj in self.cluster.definitions(TIMEOUT_S)}
        if (namespace := namespaces.get(DATABASE_PREFIX + name)) is None:
            raise BackupError(GIVEN_UP)
        return Destination(self.cluster, name, namespace)

    def define(self, hidden: Destination, objects: list[SchemaObject]) -> list[SchemaObject]:
        """Creates what must exist before the rows. Returns the objects without those that it has to leave out.

        A table whose definition is refused is still created, with columns of the type text, so that no rows are lost.
        """
        broken: set[str] = set()
        for creation in schema.pre_data(objects):
            obj = creation.object
            if try_to_create(hidden, creation, broken):
                continue
            broken.add(obj.name)
            if obj.kind == schema.TABLE and any(saved.id == obj.id for saved in self.snapshot.definitions):
                names = self.snapshot.column_names(obj.id)
                columns = ", ".join(f"{Identifier(name).as_string()} text" for name in names)
                hidden.run([[f"CREATE TABLE {obj.sql_name} ({columns})"]])
                logger.warning("the table %s keeps its rows, in columns of the type text", obj.name)
        return [obj for obj in objects if obj.kind == schema.TABLE or broken.isdisjoint([obj.name, *obj.needs])]

    def fill(self, hidden: Destination, objects: list[SchemaObject], roles: SavedRoles) -> dict[str, int]:
        """Loads the tables among the objects, and compares them with the snapshot. Returns their numbers of rows.

        The objects get their owners first, because a backup of 0.4.0 lacks values that their code must compute.
        """
        existing = hidden.objects()
        hidden.set_privileges(roles.while_loading(obj) for obj in objects if obj.name in existing)
        tables = [obj for obj in objects if obj.kind == schema.TABLE]
        counts = self.jobs.run("loading", partial(self._load, hidden, objects), tables)
        restored = {
            version.object.local_name: version
            for version in dump.read_definitions(self.cluster, 0, 0)[1]
            if namespace_of(version.object.name) == hidden.namespace
        }

        def compare(table: SchemaObject, progress: Progress) -> None:
            version = restored.get(table.name)
            if version is None or not self.snapshot.matches(table.id, self.cluster, version, progress):
                raise BackupError(f"the restored table {table.name} differs from the backup")

        self.jobs.run("comparing", compare, tables)
        return {table.name: count for table, count in zip(tables, counts, strict=True)}

    def _load(self, hidden: Destination, objects: list[SchemaObject], table: SchemaObject, progress: Progress) -> int:
        """Writes all rows of one table, and returns their number.

        An index whose keys were not saved may refuse the rows, because an earlier version has computed other keys. So
        after a refusal, these indexes are built last, and those that fail then are left out, as by pg_restore.
        """
        indexes = [obj for obj in objects if obj.kind == schema.INDEX and schema.is_part(obj, table.name)]
        postponed: list[SchemaObject] = []

        def try_to_drop(index: SchemaObject) -> bool:
            return not hidden.refusal([[drop_index(index.sql_name, index.script, table.sql_name)]])

        def postpone_indexes(batch: SavedRows) -> bool:
            unsaved = [index for index in indexes if index.name not in batch.index_keys and index not in postponed]
            dropped = list(filter(try_to_drop, unsaved))
            postponed.extend(dropped)
            return bool(dropped)

        count = 0
        for batch in self.snapshot.batches(table.id, indexes):
            write_rows(self.cluster, table.name, batch, hidden.context, postpone_indexes)
            count += len(batch.rows)
            progress(count)
        for index, requests in [(creation.object, creation.requests) for creation in schema.pre_data(postponed)]:
            if refusal := hidden.refusal(requests):
                logger.warning("the index %s is left out, because the rows do not fit it: %s", index.name, refusal)
        return count


def try_to_create(hidden: Destination, creation: schema.Creation, broken: Collection[str] = ()) -> bool:
    """Creates one object. Returns False with a warning if its definition is invalid, or needs a `broken` object.

    Version 0.4.0 could store a definition that PostgreSQL does not accept, and that must not stop the restore.
    """
    obj = creation.object
    if needed := [name for name in obj.needs if name in broken]:
        logger.warning("the definition of the %s %s is left out, because it needs %s", obj.kind, obj.name, needed[0])
        return False
    try:
        hidden.run(creation.requests)
    except Refused as error:
        # A refused extension or collation is not invalid: this cluster's PostgreSQL lacks it.
        if not _INVALID_DEFINITION.fullmatch(error.info.sqlstate) or obj.kind in (schema.EXTENSION, "collation"):
            raise
        logger.warning("the definition of the %s %s is left out: %s", obj.kind, obj.name, error)
        return False
    return True


def write_rows(
    cluster: Cluster,
    table: str,
    batch: SavedRows,
    context: StatementContext = DEFAULT_CONTEXT,
    make_room: Callable[[SavedRows], bool] = lambda batch: False,
) -> None:
    """Writes a batch of rows to the table, or else its two halves if it is too large. Raises BackupError.

    A batch can be too large with its index entries, although its rows were once accepted. If its values are refused, it
    is tried again as long as `make_room` returns True.
    """
    statement = Statement(RESTORE_ROWS + table, [msgspec.msgpack.encode(batch)], context=context, is_restore=True)
    try:
        cluster.submit(Request([statement], round(TIMEOUT_S * 1000), key=str(uuid4())))
    except StoreError as error:
        if len(batch.rows) == 1 or not isinstance(error, TooLarge):
            if isinstance(error, BadRequest | ConstraintViolation | TooLarge) and make_room(batch):
                write_rows(cluster, table, batch, context, make_room)
                return
            raise BackupError(f"{table} was not loaded: {error}") from error
        middle = len(batch.rows) // 2
        for half in (slice(middle), slice(middle, None)):
            index_keys = {name: keys[half] for name, keys in batch.index_keys.items()}
            write_rows(cluster, table, SavedRows(batch.columns, batch.rows[half], index_keys), context, make_room)


def set_public_schema(hidden: Destination, granted: list[SchemaObject]) -> None:
    """Defines the schema public, if it is among the objects. That must come last, because it may drop the schema."""
    public_schema = [obj for obj in granted if obj.name == schema.PUBLIC_SCHEMA]
    hidden.run([obj.script] for obj in public_schema)
    hidden.set_privileges(public_schema)


def finish(hidden: Destination, saved: Database, granted_entry: SchemaObject) -> str:
    """Gives a hidden database the settings of the `saved` one, and the privileges of the entry. Returns the statement
    that publishes it under the name of the saved one.
    """
    cluster = Destination(hidden.cluster)
    cluster.run(saved._replace(name=hidden.name).requests[1:])
    cluster.set_privileges([replace(granted_entry, name=DATABASE_PREFIX + hidden.name)])
    return f"ALTER DATABASE {Identifier(hidden.name).as_string()} RENAME TO {Identifier(saved.name).as_string()}"
