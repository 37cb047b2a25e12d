"""Restores a snapshot (snapshot.py) into a cluster, and reads the rows back to compare them.

It restores the whole store, one database or one table. For each database, the steps are: create the schema, load the
rows, add the foreign keys and triggers, set the sequences, compare, and set the owners and grants. A whole store at
last gets the rows of the *system tables*, which hold the servers' own state, such as the users. One table or database
must fit among the roles (grants.py) and the objects (dependents.py) that the cluster has today.

The restore outlasts the death of a node: each write has an idempotency key, or is a transaction that is run again.

*Invariant*: a restore replaces no rows but those of the system tables. If the cluster already has a table or a database
that it would create, it stops before its first write.
"""

import logging
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple
from uuid import uuid4

import msgspec
from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.client import Cluster, Transaction
from txstore.client.bulk.batches import BATCH_ROWS, batches
from txstore.client.bulk.layout import DESCRIBE, TableLayout
from txstore.client.loading import Progress
from txstore.errors import BadRequest, ConstraintViolation, StoreError, TooLarge
from txstore.protocol.applications import CREDENTIALS_TABLE, READ_CREDENTIALS, SAVE_CREDENTIAL
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX, namespace_of
from txstore.protocol.requests import DEFAULT_DATABASE, MAX_TIMEOUT_MS, Request, SchemaObject, Statement
from txstore.protocol.roles import STATE_TABLE
from txstore.protocol.versions import RESTORE_ROWS, SavedRows
from txstore.protocol.workload import SYSTEM_PREFIX
from txstore.server.backups import dump, renaming, schema
from txstore.server.backups.archive import BackupError
from txstore.server.backups.databases import Database, by_database
from txstore.server.backups.dependents import Dependents, describe, left_out_of_copy, refuse_captured_calls
from txstore.server.backups.grants import Omission, SavedRoles, present_users
from txstore.server.backups.guards import Guards
from txstore.server.backups.jobs import TIMEOUT_S, ParallelJobs
from txstore.server.backups.later import Later, read_later
from txstore.server.backups.revocations import Revocations
from txstore.server.backups.schema import PUBLIC_SCHEMA
from txstore.server.backups.snapshot import Snapshot
from txstore.server.backups.terminal import one_line, visible_sql
from txstore.server.backups.users import USERS, StateRow, without_revoked

DUPLICATE_TABLE = "42P07"
SCHEMA_CHANGE_MS = MAX_TIMEOUT_MS  # a foreign key checks all rows, so only `txn_timeout_ms` limits it
# These sqlstates mean a syntax error, a missing or ambiguous name, wrong types, an invalid constant or a refused
# feature.
_INVALID_DEFINITION = re.compile("42(601|702|703|725|8..|P01|P10|P17|P18|P22)|22...|0A000")

logger = logging.getLogger(__name__)


class IncompleteRestore(BackupError):
    """A restore has failed after it began to write, so the cluster has a part of the backup.

    After any other error, the cluster is unchanged.
    """


class Restored(NamedTuple):
    """Counts the tables and the rows that a restore has written.

    Its `notes` tell the user what else has come back, and what has not. If it `has_users`, it has replaced all users.
    """

    tables: int
    rows: int
    notes: tuple[str, ...] = ()
    has_users: bool = False


def restore(
    cluster: Cluster,
    snapshot: Snapshot,
    jobs: ParallelJobs,
    table: str = "",
    new_name: str = "",
    revives_access: bool = False,
) -> Restored:
    """Restores the snapshot into the cluster. Raises BackupError or StoreError.

    With a `table`, it restores that table as `new_name`. With only a `new_name`, it restores under that name the one
    database that the snapshot was made for. With neither, it restores the whole store. Access that was taken away
    after the snapshot stays away, unless it `revives_access`.
    """
    tables = {obj.name: obj.id for obj in snapshot.definitions if obj.name in (STATE_TABLE, CREDENTIALS_TABLE)}
    followed = [] if new_name else list(tables.values())
    later = Later(is_ignored=True) if revives_access else read_later(cluster, snapshot, followed, jobs)
    revocations = Revocations(snapshot.definitions, later)
    present = by_database(cluster.definitions(TIMEOUT_S))
    databases = by_database(revocations.definitions)
    if new_name:
        is_same_cluster = dump.cluster_id(cluster) == snapshot.cluster_id
        roles = SavedRoles(snapshot.state_rows(), present_users(cluster), is_same_cluster, revocations)
        if table:
            return _restore_table(cluster, snapshot, jobs, roles, databases[snapshot.database], table, new_name)
        return _restore_database(
            cluster, snapshot, jobs, roles, databases[snapshot.database].renamed(new_name), present
        )
    state = without_revoked(snapshot.state_rows(), later.newest_rows(tables.get(STATE_TABLE, 0)))
    replaced = {STATE_TABLE: state, CREDENTIALS_TABLE: later.newest_rows(tables.get(CREDENTIALS_TABLE, 0))}
    roles = SavedRoles(snapshot.state_rows(), state, True, revocations)
    omissions = []
    saved = [database for database in databases.values() if database.entry or database.objects]
    system = list(filter(schema.is_system, snapshot.definitions))
    _refuse_conflicts(saved, present, has_users=bool(system))
    with _incomplete("begin again with an empty cluster"):
        # The cluster's servers may have created system tables already.
        existing = {obj.name for obj in present[DEFAULT_DATABASE].objects}
        missing = [obj for obj in system if obj.name not in existing]
        for creation in schema.pre_data(missing) + schema.post_data(missing):
            _change_schema(cluster, creation.requests)
        system_ids = {obj.id for obj in system}
        saved = [
            database._replace(objects=[obj for obj in database.objects if obj.id not in system_ids])
            for database in saved
        ]
        parts = [_create_and_fill(cluster, snapshot, jobs, database) for database in saved]
        for database in saved:
            _finish(cluster, database)
            granted, lacking = _with_grants([*filter(None, [database.entry]), *database.objects], roles)
            omissions += lacking
            entry = granted.pop(0) if database.entry else None
            _grant(cluster, Database(database.name, entry, granted))
        # The users come last, because none may log in while `postgres` still owns the code of others.
        _replace_system_rows(cluster, snapshot, system, replaced)
    has_users = any(row[0] == USERS for row in state)
    return Restored(
        sum(part.tables for part in parts), sum(part.rows for part in parts), _as_notes(omissions), has_users
    )


def _refuse_conflicts(saved: list[Database], present: dict[str, Database], has_users: bool) -> None:
    """Raises BackupError if the cluster has a database or an object with a name that the backup has.

    If the backup `has_users`, the cluster must have no objects of users at all, because a cluster that is in use must
    not lose its users.
    """
    names = {database.name: {obj.name for obj in database.objects if not schema.is_system(obj)} for database in saved}
    advice = "restore into an empty one, or one table with --table and --as"
    for name, _, objects in present.values():
        if name not in BUILT_IN and (has_users or name in names):
            raise BackupError(f"the cluster already has the database {name}: {advice}")
        for obj in objects:
            is_used = has_users and not obj.name.startswith(schema.RESERVED_PREFIX)
            if (is_used or obj.name in names.get(name, ())) and obj.name != PUBLIC_SCHEMA:
                raise BackupError(f"the cluster already has the {obj.kind} {obj.name}: {advice}")


def _restore_table(
    cluster: Cluster,
    snapshot: Snapshot,
    jobs: ParallelJobs,
    roles: SavedRoles,
    saved: Database,
    table: str,
    new_name: str,
) -> Restored:
    """Restores one table as `new_name`. Only under its own name does it get its grants and its dependents.

    It also creates the objects that the table needs and the cluster lacks. Where a type or a function of the cluster no
    longer fits the saved rows, the table gets a copy of the old one (renaming.py). Nobody else can write to the
    table until it is whole (guards.py).
    """
    database = cluster.in_database(saved.name)
    existing = _objects_in(database)
    living = {obj.name for obj in existing.values() if obj.kind == schema.TABLE and obj.name != table}
    # Another table that this one needs comes with its indexes only if it is missing too.
    usable = [
        obj for obj in saved.objects if not any(schema.is_part(obj, name) for name in living.intersection(obj.needs))
    ]
    own, shared = renaming.rename(schema.of_table(usable, table), table, new_name)
    is_copy = all(obj.name != table for obj in own)
    # This loop raises for the first name that is taken, if there is one.
    for obj in [existing[obj.name] for obj in own if obj.name in existing]:
        raise BackupError(f"the cluster already has the {obj.kind} {obj.name}: choose another name")
    changed = renaming.changed_since(own, shared, existing, roles)
    objects = own + [obj for obj in shared if obj.name not in existing or obj in changed]
    _refuse_namesakes(objects, [obj for obj in shared if obj not in objects], existing, roles)
    short_name = new_name.rpartition(".")[2]
    # A second try would take what the first has left for living objects, and give them no rows, values or grants.
    leftovers = [f"the table {new_name}"]
    leftovers += [f"the {obj.kind} {renaming.copy_name(obj, short_name)}" for obj in changed]
    leftovers += _separate_objects([obj for obj in objects if obj not in own + changed])
    if not is_copy:
        taken = {*existing, *(obj.name for obj in objects)}
        leftovers += _separate_objects(
            schema.to_create(saved.objects, schema.dependents(saved.objects, objects), taken)
        )
    guards = Guards(objects)
    objects = list(map(guards.added_to, objects))
    leftovers += [f"the function {function}" for function in guards.functions]
    advice = f"drop {', '.join(leftovers)} (with IF EXISTS and CASCADE), and begin again"
    if is_database_missing := not cluster.databases(saved.name, TIMEOUT_S):
        advice = f"drop the database {saved.name}, and begin again"
    with _incomplete(advice):
        if is_database_missing:
            _change_schema(cluster, [saved.requests[0], [_closing_sql(saved.name)]])
        if changed:
            objects = _create_beside(database, objects, changed, existing, short_name)
        else:
            objects = _create(database, snapshot, objects)
        refuse_captured_calls(objects, _objects_in(database))
        _grant(cluster, Database(saved.name, None, list(map(roles.without_grants, objects))))
        restored = _fill(database, snapshot, objects, jobs)
        if is_copy:
            _change_schema(database, guards.removal())
            omissions = left_out_of_copy(saved.objects, table, objects)
            omissions += _open_database(cluster, saved, roles) if is_database_missing else []
            return restored._replace(notes=_as_notes(omissions))
        dependents = Dependents(saved.objects, objects, _objects_in(database), roles)
        added, rows, omissions = _add_dependents(cluster, snapshot, jobs, objects, dependents, roles)
        granted, lost_grants = _with_grants(objects + added, roles)
        _grant(cluster, Database(saved.name, None, granted))
        _change_schema(database, guards.removal())
        if is_database_missing:
            lost_grants += _open_database(cluster, saved, roles)
    notes = [one_line(f"Restored with it: {', '.join(map(describe, added))}.")] if added else []
    notes += _grantees_note(granted, roles)
    tables = restored.tables + sum(obj.kind == schema.TABLE for obj in added)
    return Restored(tables, restored.rows + rows, (*notes, *_as_notes(omissions + lost_grants)))


def _refuse_namesakes(
    objects: list[SchemaObject], shared: list[SchemaObject], existing: dict[str, SchemaObject], roles: SavedRoles
) -> None:
    """Raises BackupError if one of the objects needs a `shared` one whose name another role has taken.

    That role would choose the values of a sequence, or the code behind a view or an aggregate.
    """
    needed = {name for obj in objects for name in obj.needs}
    for obj in shared:
        present = existing[obj.name]
        is_safe = roles.is_trusted(obj, present) or roles.is_original(obj, present)
        if obj.name in needed and obj.kind not in (schema.SCHEMA, schema.EXTENSION) and not is_safe:
            raise BackupError(
                f"the table needs {describe(obj)}, whose name another role has taken: rename or drop that object"
            )


def _separate_objects(objects: list[SchemaObject]) -> list[str]:
    """Describes those objects that are not dropped together with a table, and that a second try must create again."""
    skipped = (schema.INDEX, schema.PRIMARY_KEY, schema.FOREIGN_KEY, schema.TRIGGER, schema.EXTENSION)
    return [describe(obj) for obj in objects if obj.kind not in skipped]


def _closing_sql(database: str) -> str:
    """Returns the statement that keeps other roles out of a new database until it gets its grants."""
    return f"REVOKE ALL ON DATABASE {Identifier(database).as_string()} FROM PUBLIC"


def _open_database(cluster: Cluster, saved: Database, roles: SavedRoles) -> list[Omission]:
    """Gives a database that was created for one table its settings, its owner and its grants. Returns what it lacks."""
    assert saved.entry is not None, "a database that a restore can create has an entry"
    _finish(cluster, saved)
    public_schema, omissions = _with_grants([obj for obj in saved.objects if obj.name == PUBLIC_SCHEMA], roles)
    entry, lost_connections = roles.with_grants(saved.entry)
    _grant(cluster, Database(saved.name, entry, public_schema))
    return omissions + roles.lost_owner(saved.entry) + lost_connections


def _objects_in(database: Cluster) -> dict[str, SchemaObject]:
    """Returns the objects that the client's database has, by their local names. A missing database has none."""
    present = by_database(database.definitions(TIMEOUT_S)).get(database.database)
    return {obj.name: obj for obj in present.objects} if present else {}


def _add_dependents(
    cluster: Cluster,
    snapshot: Snapshot,
    jobs: ParallelJobs,
    restored: list[SchemaObject],
    dependents: Dependents,
    roles: SavedRoles,
) -> tuple[list[SchemaObject], int, list[Omission]]:
    """Creates the missing dependents of the `restored` objects, with their owners but without their grants.

    Returns those that it has created, the number of rows in its materialized views, and what it has left out.
    """
    database = cluster.in_database(snapshot.database)
    created: dict[str, SchemaObject] = {}
    omissions = list(dependents.changed())

    def create(creations: list[schema.Creation]) -> None:
        for creation in creations:
            obj = creation.object
            if cause := dependents.obstacle(obj, created) or _refusal(database, creation):
                omissions.append(dependents.omission(obj, cause))
            else:
                created[obj.name] = obj
        refuse_captured_calls([*restored, *created.values()], _objects_in(database))

    create(schema.pre_data(dependents.missing))
    # The function of a trigger must have its owner before the trigger can fire.
    _grant(cluster, Database(snapshot.database, None, list(map(roles.without_grants, created.values()))))
    rows = _fill(database, snapshot, list(created.values()), jobs).rows
    jobs.show("checking foreign keys", rows)
    create(schema.post_data(dependents.missing))
    return list(created.values()), rows, omissions


def _refusal(database: Cluster, creation: schema.Creation) -> str:
    """Creates an object, and returns "". If it does not fit today's objects or rows, it returns why instead."""
    try:
        _change_schema(database, creation.requests)
    except BackupError as error:
        cause = error.__cause__
        if not isinstance(cause, BadRequest | ConstraintViolation | TooLarge):
            raise
        return f"it is refused now ({cause.info.message})"
    return ""


def _with_grants(objects: list[SchemaObject], roles: SavedRoles) -> tuple[list[SchemaObject], list[Omission]]:
    """Returns the objects with the owners and grants that hold again, and what they lack."""
    owned = schema.tables_of_sequences(objects)
    granted = []
    omissions = []
    for obj in objects:
        with_grants, lacking = roles.with_grants(obj)
        granted.append(with_grants)
        omissions += lacking
        # The sequence of a column changes its owner only together with its table.
        if obj.id not in owned:
            omissions += roles.lost_owner(obj)
    return granted, omissions


def _grantees_note(objects: list[SchemaObject], roles: SavedRoles) -> list[str]:
    """Names the roles that have grants again."""
    grantees = {
        roles.name(grant.grantee)
        for obj in objects
        for grant in obj.privileges.grants
        if grant.grantee != obj.privileges.owner
    }
    note = f"These roles have their grants again: {', '.join(sorted(grantees))}."
    return [one_line(note)] if grantees else []


def _as_notes(omissions: list[Omission]) -> tuple[str, ...]:
    """Returns one note for each reason, with its statements on the following lines."""
    by_heading: dict[str, list[str]] = {}
    for reason, statements, advice in omissions:
        heading = one_line(f"{reason}. {advice}:" if statements else f"{reason}.")
        by_heading.setdefault(heading, []).extend(f"    {visible_sql(sql)};" for sql in statements)
    return tuple("\n".join([heading, *lines]) for heading, lines in by_heading.items())


def _create_beside(
    database: Cluster,
    objects: list[SchemaObject],
    changed: list[SchemaObject],
    existing: dict[str, SchemaObject],
    table: str,
) -> list[SchemaObject]:
    """Creates the objects, and the `changed` ones as copies under other names.

    Returns all objects under the names that they have then.
    """
    _change_schema(database, [renaming.creation_beside(objects, changed, existing, table)])
    created = {renaming.short_name(obj): obj for obj in _objects_in(database).values() if obj.name not in existing}
    copies = []
    for obj in changed:
        present = created[renaming.copy_name(obj, table)]
        copies.append(replace(obj, name=present.name, sql_name=present.sql_name))
    for old, copy in zip(changed, copies, strict=True):
        logger.warning("the %s %s has changed since, so the table uses its copy %s", old.kind, old.name, copy.name)
    return [obj for obj in objects if obj not in changed] + copies


def _restore_database(
    cluster: Cluster,
    snapshot: Snapshot,
    jobs: ParallelJobs,
    roles: SavedRoles,
    saved: Database,
    present: dict[str, Database],
) -> Restored:
    """Restores one database under the name of `saved`, with its owners and grants.

    It is closed to all but its owner until it is complete. It stays so unless it takes the place of a dropped database,
    because a role that has lost a grant in the original must not find it again in a copy. Writers and superusers can
    connect anyway, so its tables have guards (guards.py).
    """
    if saved.name in present:
        raise BackupError(f"the cluster already has the database {saved.name}: choose another name")
    assert saved.entry is not None, "a database that a restore can create has an entry"
    namespaces = {database.namespace for database in cluster.databases(timeout=TIMEOUT_S)}
    closed_because = ""
    if saved.entry.namespace in namespaces or not roles.is_same_cluster:
        closed_because = (
            f"{saved.name} is a copy of {snapshot.database}, so only its owner, writers and superusers may connect"
        )
    sql_name = Identifier(saved.name).as_string()
    entry = replace(saved.entry, name=DATABASE_PREFIX + saved.name, sql_name=sql_name)
    granted_entry, entry_omissions = roles.with_grants(entry, closed_because)
    granted, omissions = _with_grants(saved.objects, roles)
    public_schema = [obj for obj in granted if obj.name == PUBLIC_SCHEMA]
    guards = Guards(saved.objects)
    guarded = saved._replace(objects=list(map(guards.added_to, saved.objects)))
    with _incomplete(f"drop the database {saved.name}, and begin again"):
        restored = _create_and_fill(cluster, snapshot, jobs, guarded, [_closing_sql(saved.name)])
        # The guards go once the code of the triggers has its owners, and before `_finish` may close the database.
        _grant(cluster, Database(saved.name, None, [obj for obj in granted if obj.name != PUBLIC_SCHEMA]))
        _change_schema(cluster.in_database(saved.name), guards.removal())
        _finish(cluster, saved)
        _grant(cluster, Database(saved.name, granted_entry, public_schema))
    notes = _grantees_note([*granted, granted_entry], roles)
    return restored._replace(notes=(*notes, *_as_notes(omissions + roles.lost_owner(entry) + entry_omissions)))


@contextmanager
def _incomplete(advice: str) -> Iterator[None]:
    """Turns a failure within the block into an IncompleteRestore, whose message ends with the `advice`.

    A KeyboardInterrupt gets the advice as its message.
    """
    try:
        yield
    except (BackupError, StoreError, OSError) as error:
        raise IncompleteRestore(one_line(f"{error}. The restore is incomplete: {advice}")) from error
    except KeyboardInterrupt:
        raise KeyboardInterrupt(one_line(advice)) from None


def _create_and_fill(
    cluster: Cluster, snapshot: Snapshot, jobs: ParallelJobs, saved: Database, *between: list[str]
) -> Restored:
    """Creates a database, runs the requests `between`, and then creates and fills the database's objects."""
    _change_schema(cluster, [*saved.requests[:1], *between])
    objects = [obj for obj in saved.objects if obj.name != PUBLIC_SCHEMA]
    database = cluster.in_database(saved.name)
    jobs.show("creating the schema", 0)
    return _fill(database, snapshot, _create(database, snapshot, objects), jobs)


def _create(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject]) -> list[SchemaObject]:
    """Creates what must exist before the rows. Returns the objects without those that it has to leave out.

    A table whose definition is refused is still created, with columns of the type text, so that its rows are not lost.
    """
    broken: set[str] = set()
    for creation in schema.pre_data(objects):
        obj = creation.object
        if _try_to_create(cluster, creation, broken):
            continue
        broken.add(obj.name)
        if obj.kind == schema.TABLE:
            columns = ", ".join(f"{Identifier(name).as_string()} text" for name in snapshot.column_names(obj.id))
            _change_schema(cluster, [[f"CREATE TABLE {obj.sql_name} ({columns})"]])
            logger.warning("the table %s keeps its rows, in columns of the type text", obj.name)
    return [obj for obj in objects if obj.kind == schema.TABLE or broken.isdisjoint([obj.name, *obj.needs])]


def _try_to_create(cluster: Cluster, creation: schema.Creation, broken: Collection[str] = ()) -> bool:
    """Creates one object. Returns False with a warning if its definition is invalid, or needs a `broken` object.

    Version 0.4.0 could store a definition that PostgreSQL does not accept, and that must not stop the restore.
    """
    obj = creation.object
    if needed := [name for name in obj.needs if name in broken]:
        logger.warning("the definition of the %s %s is left out, because it needs %s", obj.kind, obj.name, needed[0])
        return False
    try:
        _change_schema(cluster, creation.requests)
    except BackupError as error:
        cause = error.__cause__
        is_refused = isinstance(cause, StoreError) and _INVALID_DEFINITION.fullmatch(cause.info.sqlstate)
        # A refused extension or collation is not invalid: this cluster's PostgreSQL lacks it.
        if not is_refused or obj.kind in ("extension", "collation"):
            raise
        logger.warning("the definition of the %s %s is left out: %s", obj.kind, obj.name, error)
        return False
    return True


def _finish(cluster: Cluster, saved: Database) -> None:
    """Runs the statements for the schema public, and the remaining ones for the database itself.

    They come after the rows, because they may drop that schema, or close the database.
    """
    _change_schema(
        cluster.in_database(saved.name), [[obj.script] for obj in saved.objects if obj.name == PUBLIC_SCHEMA]
    )
    _change_schema(cluster, saved.requests[1:])


def _grant(cluster: Cluster, saved: Database) -> None:
    """Gives those of the database's objects that were created their owners and grants, and then the database itself."""
    namespace = _namespace(cluster.in_database(saved.name))
    created = {obj.name: obj for obj in cluster.definitions(TIMEOUT_S)}
    objects = [replace(obj, name=namespace + obj.name) for obj in saved.objects if namespace + obj.name in created]
    _change_schema(cluster, schema.privileges([*objects, *filter(None, [saved.entry])], created))


def _namespace(cluster: Cluster) -> str:
    """Returns the prefix that the catalog gives to the names in the client's database."""
    if not (databases := cluster.databases(cluster.database, TIMEOUT_S)):
        raise BackupError(f"the database {cluster.database} was dropped meanwhile")
    return databases[0].namespace


def _fill(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject], jobs: ParallelJobs) -> Restored:
    """Loads the rows, adds the foreign keys and triggers, sets the sequences, and compares the tables."""
    tables = [obj for obj in objects if obj.kind == schema.TABLE]
    rows = sum(jobs.run("loading", partial(_load, cluster, snapshot, objects), tables))
    jobs.show("checking foreign keys", rows)
    for creation in schema.post_data(objects):
        _try_to_create(cluster, creation)
    _set_sequences(cluster, snapshot, objects)
    _compare(cluster, snapshot, tables, jobs)
    return Restored(len(tables), rows)


def _change_schema(cluster: Cluster, requests: schema.Requests) -> None:
    """Runs each list of statements as one transaction. Raises BackupError, which quotes the failed statement."""
    for statements in requests:
        try:
            ddl = [Statement(sql, is_restore=True) for sql in statements]
            cluster.submit(Request(ddl, SCHEMA_CHANGE_MS, key=str(uuid4())))
        except StoreError as error:
            if error.info.sqlstate == DUPLICATE_TABLE and SYSTEM_PREFIX in statements[0].partition("(")[0]:
                continue  # a server has just created it
            raise BackupError(f"{error}, in: {statements[max(0, error.info.statement)][:200]}") from error


def _load(
    cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject], table: SchemaObject, progress: Progress
) -> int:
    """Writes all rows of one table, and returns their number."""
    indexes = [obj for obj in objects if obj.kind == schema.INDEX and schema.is_part(obj, table.name)]
    count = 0
    for batch in snapshot.batches(table.id, indexes):
        write_rows(cluster, table.name, batch)
        count += len(batch.rows)
        progress(count)
    return count


def write_rows(cluster: Cluster, table: str, batch: SavedRows) -> None:
    """Writes a batch of rows to the table, or else its two halves if it is too large. Raises BackupError.

    A batch can be too large with its index entries, although its rows were once accepted.
    """
    statement = Statement(RESTORE_ROWS + table, [msgspec.msgpack.encode(batch)], is_restore=True)
    try:
        cluster.submit(Request([statement], round(TIMEOUT_S * 1000), key=str(uuid4())))
    except StoreError as error:
        if len(batch.rows) == 1 or not isinstance(error, TooLarge):
            raise BackupError(f"{table} was not loaded: {error}") from error
        middle = len(batch.rows) // 2
        for half in (slice(middle), slice(middle, None)):
            index_keys = {name: keys[half] for name, keys in batch.index_keys.items()}
            write_rows(cluster, table, SavedRows(batch.columns, batch.rows[half], index_keys))


def _set_sequences(cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject]) -> None:
    for obj in objects:
        if obj.kind == schema.SEQUENCE:
            name = obj.sql_name.replace("'", "''")
            (last_value, is_called) = snapshot.sequence(obj.id)
            statements = [(f"SELECT setval('{name}', {last_value}, {is_called})", ())]
            cluster.execute_many(statements, timeout=TIMEOUT_S, idempotency_key=uuid4())


def _compare(cluster: Cluster, snapshot: Snapshot, tables: list[SchemaObject], jobs: ParallelJobs) -> None:
    """Reads the restored tables back. Raises BackupError if one differs from the snapshot."""
    namespace = _namespace(cluster)
    # These are the definitions that the cluster has at present.
    definitions = dump.read_definitions(cluster, 0, 0)[1]
    restored = {
        version.object.local_name: version for version in definitions if namespace_of(version.object.name) == namespace
    }

    def compare(table: SchemaObject, progress: Progress) -> None:
        if table.name not in restored or not snapshot.matches(table.id, cluster, restored[table.name], progress):
            raise BackupError(f"the restored table {table.name} differs from the backup")

    jobs.run("comparing", compare, tables)


def _replace_system_rows(
    cluster: Cluster, snapshot: Snapshot, objects: list[SchemaObject], replaced: dict[str, list[StateRow]]
) -> None:
    """Replaces the rows of the system tables, and sets their sequences. Some get the `replaced` rows, by name.

    The servers are using these tables, so one transaction replaces all their rows. The cluster keeps its certificate
    authority, so it also keeps the certificates that it has recorded, and a revoked one stays revoked.
    """
    tables = [obj for obj in objects if obj.kind == schema.TABLE]
    layouts = [TableLayout(table.name, cluster.query(DESCRIBE, [table.name], TIMEOUT_S)) for table in tables]

    def replace_rows(txn: Transaction) -> None:
        for table, layout in zip(tables, layouts, strict=True):
            certificates = list(txn.query(READ_CREDENTIALS)) if table.name == CREDENTIALS_TABLE else []
            txn.execute(f"DELETE FROM {table.sql_name}")
            rows = replaced.get(table.name) or snapshot.rows(table.id)
            for batch in batches(layout, snapshot.records(table.id, rows), 0, BATCH_ROWS):
                txn.submit(batch.statements())
            for certificate in certificates:
                txn.execute(SAVE_CREDENTIAL, list(certificate))

    if tables:
        cluster.run(replace_rows, timeout=TIMEOUT_S)
    _set_sequences(cluster, snapshot, objects)
