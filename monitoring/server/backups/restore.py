"""Restores a snapshot (snapshot.py) into a cluster: the whole store, one database, or one table (tables.py).

    create the schema ── load the rows ── compare them ── add foreign keys and triggers ── set the grants ── publish

All steps but the last work in hidden databases (hidden.py). The last is one transaction, which gives these their names.
For a whole store, it also replaces the rows of the *system tables*, which hold the servers' state, such as the users.

*Invariant*: until that commit, nobody can use what is restored, and nothing else has changed. A restore replaces no
rows but those of the system tables.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from random import SystemRandom

from msgspec.structs import replace
from psycopg.sql import Identifier

from monitoring.server.backups import dump, schema
from monitoring.server.backups.archive import BackupError, time_text
from monitoring.server.backups.databases import Database, by_database
from monitoring.server.backups.destination import Destination, IncompleteRestore, Refused
from monitoring.server.backups.grants import Omission, SavedRoles, present_users
from monitoring.server.backups.hidden import HiddenDatabases, finish, hidden_databases, set_public_schema, try_to_create
from monitoring.server.backups.jobs import TIMEOUT_S, ParallelJobs
from monitoring.server.backups.later import Later, read_later
from monitoring.server.backups.report import Restored, as_notes, grantees_note
from monitoring.server.backups.revocations import Revocations
from monitoring.server.backups.schema import PUBLIC_SCHEMA
from monitoring.server.backups.snapshot import Snapshot
from monitoring.server.backups.tables import TableRestore
from txstore.client import Cluster, Transaction
from txstore.client.blocking import table_layout
from txstore.client.bulk.batches import BATCH_ROWS, batches
from txstore.client.pool import request_origin
from txstore.errors import StoreError, TooLarge
from txstore.protocol import audit
from txstore.protocol.applications import CREDENTIALS_TABLE, READ_CREDENTIALS, SAVE_CREDENTIAL
from txstore.protocol.namespaces import BUILT_IN, DEFAULT_DATABASE
from txstore.protocol.requests import Origin, SchemaObject, Statement
from txstore.protocol.restoring import PUBLISH_OBJECTS
from txstore.protocol.revoked_access import USERS, LaterAccess, StateRow, without_revoked
from txstore.protocol.roles import STATE_TABLE, system_statement

DUPLICATE_TABLE = "42P07"
# A view may use the list of tables, which only the default database has. PUBLISH_OBJECTS leaves this stand-in behind.
_TABLE_LIST = "txstore_tables"
_STAND_IN = f"CREATE TABLE {_TABLE_LIST} (name text, id bigint, version bigint, definition text)"


def restore(
    cluster: Cluster,
    snapshot: Snapshot,
    jobs: ParallelJobs,
    table: str = "",
    new_name: str = "",
    revives_access: bool = False,
    survived: LaterAccess | None = None,
) -> Restored:
    """Restores the snapshot into the cluster. Raises BackupError or StoreError.

    With a `table`, it restores that table as `new_name`. With only a `new_name`, it restores under that name the one
    database that the snapshot was made for. With neither, it restores the whole store. Access that was taken away
    after the snapshot stays away, unless it `revives_access`. In a recovery, `survived` is what the survivors
    know of that.
    """
    tables = {obj.name: obj.id for obj in snapshot.definitions if obj.name in (STATE_TABLE, CREDENTIALS_TABLE)}
    followed = [] if new_name else list(tables.values())
    later = Later(is_ignored=True) if revives_access else read_later(cluster, snapshot, followed, jobs)
    survived = survived or LaterAccess()
    later.definitions += survived.definitions
    revocations = Revocations(snapshot.definitions, later)
    databases = by_database(revocations.definitions)
    saved_users = snapshot.state_rows()
    is_same_cluster = dump.cluster_id(cluster) == snapshot.cluster_id

    def present_roles() -> SavedRoles:
        return SavedRoles(saved_users, present_users(cluster), is_same_cluster, revocations)

    with hidden_databases(cluster, snapshot, jobs) as hidden:
        if table:
            return TableRestore(hidden, present_roles, databases[snapshot.database], table, new_name).run()
        if new_name:
            return _restore_database(hidden, present_roles, databases[snapshot.database].renamed(new_name))
        newest = later.access(tables.get(STATE_TABLE, 0), snapshot.inventory.end, is_complete=True)
        newest.add(survived)
        state = without_revoked(saved_users, newest.rows())
        replaced = {STATE_TABLE: state, CREDENTIALS_TABLE: later.newest_rows(tables.get(CREDENTIALS_TABLE, 0))}
        roles = SavedRoles(saved_users, state, True, revocations)
        restored = _restore_store(hidden, roles, list(databases.values()), replaced)
    return restored._replace(has_users=any(row[0] == USERS for row in state))


def _build(databases: HiddenDatabases, saved: Database, roles: SavedRoles) -> tuple[Destination, list[int]]:
    """Returns a hidden database with the objects of the `saved` one, which lack their grants, and the numbers of rows
    in its tables.
    """
    hidden = databases.create(saved) if saved.name in BUILT_IN else databases.create(saved, saved.name)
    if saved.name == DEFAULT_DATABASE and any(_TABLE_LIST in obj.needs for obj in saved.objects):
        hidden.run([[_STAND_IN]])
    objects = databases.define(hidden, [obj for obj in saved.objects if obj.name != PUBLIC_SCHEMA])
    counts = list(databases.fill(hidden, objects, roles).values())
    databases.jobs.show("checking foreign keys", sum(counts))
    for creation in schema.post_data(objects):
        try_to_create(hidden, creation)
    hidden.set_sequences(databases.snapshot, objects)
    return hidden, counts


def _grant(hidden: Destination, granted: list[SchemaObject]) -> None:
    """Gives the objects of a hidden database their final owners and grants."""
    existing = hidden.objects()
    hidden.set_privileges(obj for obj in granted if obj.name in existing)
    set_public_schema(hidden, granted)


def _restore_database(databases: HiddenDatabases, present_roles: Callable[[], SavedRoles], saved: Database) -> Restored:
    """Restores one database under the name of `saved`, with its owners and grants.

    It is closed to all but its owner, unless it takes the place of a dropped database. A role that loses a grant in the
    original must not find it again in a copy.
    """
    cluster = databases.cluster
    if cluster.databases(saved.name, TIMEOUT_S):
        raise BackupError(f"the cluster already has the database {saved.name}: choose another name")
    assert saved.entry is not None, "a database that a restore can create has an entry"
    hidden, counts = _build(databases, saved, present_roles())
    roles = present_roles()  # one may have been dropped meanwhile
    namespaces = {database.namespace for database in cluster.databases(timeout=TIMEOUT_S)}
    closed_because = ""
    if saved.entry.namespace in namespaces or not roles.is_same_cluster:
        original = databases.snapshot.database
        closed_because = f"{saved.name} is a copy of {original}, so only its owner, writers and superusers may connect"
    entry = replace(saved.entry, sql_name=Identifier(saved.name).as_string())
    granted_entry, entry_omissions = roles.with_grants(entry, closed_because)
    granted, omissions = roles.all_with_grants(saved.objects)
    _grant(hidden, granted)
    naming = finish(hidden, saved._replace(entry=roles.with_role_settings(saved.entry)), granted_entry)
    Destination(cluster).publish(lambda store: store.run([[naming]]))
    notes = grantees_note([*granted, granted_entry], roles)
    return Restored(
        len(counts), sum(counts), (*notes, *as_notes(omissions + roles.lost_owner(entry) + entry_omissions))
    )


def _restore_store(
    databases: HiddenDatabases, roles: SavedRoles, saved: list[Database], replaced: dict[str, list[StateRow]]
) -> Restored:
    """Restores all databases, and the system tables. Some of these get the `replaced` rows, by name."""
    store = Destination(databases.cluster)
    system = list(filter(schema.is_system, databases.snapshot.definitions))
    system_ids = {obj.id for obj in system}
    saved = [
        database._replace(objects=[obj for obj in database.objects if obj.id not in system_ids])
        for database in saved
        if database.entry or database.objects
    ]
    refuse_conflicts = partial(_refuse_conflicts, store.cluster, saved, has_users=bool(system))
    refuse_conflicts()
    publication = _Publication(store)
    counts: list[int] = []
    omissions: list[Omission] = []
    for database in saved:
        granted, lacking = roles.all_with_grants([*filter(None, [database.entry]), *database.objects])
        omissions += lacking
        entry = granted.pop(0) if database.entry else None
        hidden, database_counts = _build(databases, database, roles)
        counts += database_counts
        _grant(hidden, granted)
        publication.add(database, hidden, entry)
    databases.jobs.show("publishing", sum(counts))
    publication.commit(refuse_conflicts, _system_rows_writer(store, databases.snapshot, system, replaced))
    return Restored(len(counts), sum(counts), as_notes(omissions))


class _Publication:
    """Collects and commits the statements that publish a whole store.

    A built-in database exists already. So it is altered, and the objects of its hidden database are published in it.
    """

    def __init__(self, store: Destination) -> None:
        self._store = store
        self._locales: schema.Requests = []  # these must precede the objects
        self._publications: list[tuple[Destination, Destination]] = []  # each from a hidden database to a built-in one
        self._requests: schema.Requests = []
        self._entries: list[SchemaObject] = []  # of the built-in databases, with their privileges

    def add(self, saved: Database, hidden: Destination, granted_entry: SchemaObject | None) -> None:
        if saved.name in BUILT_IN:
            self._locales += saved.requests[:1]
            self._publications.append((hidden, self._store._replace(name=saved.name, namespace=BUILT_IN[saved.name])))
            self._requests += saved.requests[1:]
            self._entries += filter(None, [granted_entry])
        else:
            assert granted_entry is not None, "a database that a restore can create has an entry"
            self._requests.append([finish(hidden, saved, granted_entry)])

    def commit(self, refuse_conflicts: Callable[[], None], write_system_rows: Callable[[Transaction], None]) -> None:
        """Publishes everything in one transaction, unless the built-in databases have more definitions than one can
        change. Then most of these go first.
        """

        def publish(store: Destination, may_conflict: bool) -> None:
            assert store.txn is not None
            write_system_rows(store.txn)
            store.run(self._locales)
            for hidden, built_in in self._publications:
                if hidden.objects():
                    built_in._replace(txn=store.txn).run(
                        [[system_statement(PUBLISH_OBJECTS, (hidden.namespace, False))]]
                    )
                # A database that the nodes have dropped has no objects either. What is published is locked by now.
                hidden.require_existence()
            store.run(self._requests)
            store.set_privileges(self._entries)
            if may_conflict:  # the publications have locked all names
                refuse_conflicts()

        try:
            self._store.publish(partial(publish, may_conflict=True))
            return
        except Refused as error:
            if not isinstance(error.__cause__, TooLarge):
                raise
        refuse_conflicts()
        try:
            self._store.run(self._locales)
            for hidden, built_in in self._publications:
                while hidden.objects().keys() - {_TABLE_LIST}:
                    built_in.run([[system_statement(PUBLISH_OBJECTS, (hidden.namespace, True))]])
            self._store.publish(partial(publish, may_conflict=False))
        except (BackupError, StoreError) as error:
            raise IncompleteRestore(f"{error}. The restore is incomplete: begin again with an empty cluster") from error


def _refuse_conflicts(cluster: Cluster, saved: list[Database], has_users: bool) -> None:
    """Raises BackupError if the cluster has a database or an object with a name that the backup has.

    If the backup `has_users`, the cluster must have no objects of users at all, because a cluster that is in use must
    not lose its users.
    """
    names = {database.name: {obj.name for obj in database.objects} for database in saved}
    advice = "restore into an empty one, or one table with --table and --as"
    for name, _, objects in by_database(cluster.definitions(TIMEOUT_S)).values():
        if name not in BUILT_IN and (has_users or name in names):
            raise BackupError(f"the cluster already has the database {name}: {advice}")
        for obj in objects:
            is_used = has_users and not obj.name.startswith(schema.RESERVED_PREFIX)
            if (is_used or obj.name in names.get(name, ())) and obj.name != PUBLIC_SCHEMA:
                raise BackupError(f"the cluster already has the {obj.kind} {obj.name}: {advice}")


def _system_rows_writer(
    store: Destination, snapshot: Snapshot, objects: list[SchemaObject], replaced: dict[str, list[StateRow]]
) -> Callable[[Transaction], None]:
    """Creates the system tables that are missing. Returns the function that replaces their rows, and sets their
    sequences. Some get the `replaced` rows, by name. It also logs that the users are replaced.

    The cluster keeps its certificate authority, so it also keeps the certificates that it has recorded, and a revoked
    one stays revoked.
    """
    existing = store.objects()
    missing = [obj for obj in objects if obj.name not in existing]
    for creation in schema.pre_data(missing) + schema.post_data(missing):
        try:
            store.run(creation.requests)
        except Refused as error:
            if error.info.sqlstate != DUPLICATE_TABLE:  # otherwise a server has just created it
                raise
    if replaced[STATE_TABLE]:
        store.run([[audit.CREATE_TABLE]])
    tables = [obj for obj in objects if obj.kind == schema.TABLE]
    layouts = [table_layout(store.cluster, f"public.{table.name}", TIMEOUT_S) for table in tables]

    def write(txn: Transaction) -> None:
        for table, layout in zip(tables, layouts, strict=True):
            certificates = list(txn.query(READ_CREDENTIALS)) if table.name == CREDENTIALS_TABLE else []
            txn.execute(f"DELETE FROM {table.sql_name}")
            rows = replaced.get(table.name) or snapshot.rows(table.id)
            for batch in batches(layout, snapshot.records(table.id, rows), 0, BATCH_ROWS):
                txn.submit(batch.statements())
            for certificate in certificates:
                txn.execute(SAVE_CREDENTIAL, list(certificate))
        store._replace(txn=txn).set_sequences(snapshot, objects)
        if replaced[STATE_TABLE]:
            txn.submit([_audit_entry(snapshot)])

    return write


def _audit_entry(snapshot: Snapshot) -> Statement:
    """Returns the statement that logs a whole restore. It must follow the rows of the restored audit log."""
    source = f"those of cluster {snapshot.cluster_id} as of {time_text(snapshot.ts)}"
    change = audit.AccessChange("replace all users, tokens and privileges", source)
    origin = request_origin.get() or Origin(audit.VIA_CLIENT, "")
    return audit.insert_statement([change], origin, datetime.now(UTC), SystemRandom())
