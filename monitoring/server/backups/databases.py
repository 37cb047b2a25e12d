"""Splits the definitions of a backup by database, for a restore. A backup always has all databases.

All databases share one catalog. There, the name of an object begins with the *namespace* of its database, and the rest
is its *local name*. A database also has an *entry* of its own in the catalog.
"""

import logging
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from monitoring.server.backups import schema
from monitoring.server.backups.archive import BackupError
from txstore.protocol.database_commands import set_locale_sql
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX, DEFAULT_DATABASE, local_name, namespace_of
from txstore.protocol.requests import SchemaObject
from txstore.protocol.restoring import restore_of
from txstore.protocol.roles import STATE_TABLE

logger = logging.getLogger(__name__)


class Database(NamedTuple):
    """One database of a backup or a cluster.

    `entry` defines the database itself; a built-in one may have none. The `objects` have their local names.
    """

    name: str
    entry: SchemaObject | None
    objects: list[SchemaObject]

    @property
    def namespace(self) -> str:
        return BUILT_IN[self.name] if self.entry is None else self.entry.namespace

    def creation(self, name: str) -> str:
        """Returns the statement that creates an empty database with this one's locale under the name."""
        if self.name in BUILT_IN and self.name != DEFAULT_DATABASE:
            return f"CREATE DATABASE {Identifier(name).as_string()} TEMPLATE template0"
        return self.renamed(name).requests[0][0]

    @property
    def requests(self) -> schema.Requests:
        """Returns the requests that define the database under its `name`.

        The first one creates it. The others must wait until it is filled, because they may close it.
        """
        # A built-in database exists already. A backup of version 0.3.0 has no entry for it, and had only the locale C.
        if self.entry is None:
            return [[set_locale_sql(False)]] * 2 if self.name == DEFAULT_DATABASE else []
        old = f"DATABASE {self.entry.sql_name}"
        new = f"DATABASE {Identifier(self.name).as_string()}"
        return [[sql.replace(old, new, 1)] for sql in schema.statements(self.entry.script)]

    def renamed(self, name: str) -> Database:
        """Returns this database as one that a restore creates under the name."""
        if self.name != DEFAULT_DATABASE:
            return self._replace(name=name)
        # The default database always exists, so its script only alters it. It may not even have an entry.
        sql_name = Identifier(DEFAULT_DATABASE).as_string()
        entry = self.entry or SchemaObject(0, DATABASE_PREFIX + DEFAULT_DATABASE, "database", 0, sql_name, "", [], [])
        saved = schema.statements(entry.script)
        locale = "" if set_locale_sql(True) in saved else " LOCALE 'C'"
        script = [
            f"CREATE DATABASE {entry.sql_name} TEMPLATE template0{locale}",
            # In a restore, this sets the isolation level of a database that has no entry.
            f"ALTER DATABASE {entry.sql_name} ALLOW_CONNECTIONS true",
            *[sql for sql in saved if sql not in (set_locale_sql(True), set_locale_sql(False))],
        ]
        # The store's own tables stay behind, because they have the secrets of the users.
        objects = [obj for obj in self.objects if not obj.name.startswith(schema.RESERVED_PREFIX)]
        return Database(name, replace(entry, script="; ".join(script)), objects)


def is_hidden_database(obj: SchemaObject) -> bool:
    """Returns whether this is the entry of a restore's hidden database, or a marker, which has the same `sql_name`."""
    return obj.kind == schema.DATABASE and bool(restore_of(obj.sql_name[1:-1]))


def by_database(definitions: list[SchemaObject]) -> dict[str, Database]:
    """Returns the databases by name, each with its objects.

    It leaves out the objects of a database that is hidden, still being copied, or dropped already.
    """
    by_namespace = {namespace: Database(name, None, []) for name, namespace in BUILT_IN.items()}
    for obj in definitions:
        if obj.name.startswith(DATABASE_PREFIX) and obj.kind == "database" and not restore_of(obj.local_name):
            by_namespace[obj.namespace] = Database(obj.local_name, obj, [])
    for obj in definitions:
        if (database := by_namespace.get(namespace_of(obj.name))) is not None:
            database.objects.append(_localized(obj))
    return {database.name: database for database in by_namespace.values()}


def objects_in(definitions: list[SchemaObject], namespace: str) -> list[SchemaObject]:
    """Returns the objects of one namespace, with their local names."""
    return [_localized(obj) for obj in definitions if namespace_of(obj.name) == namespace]


def _localized(obj: SchemaObject) -> SchemaObject:
    return replace(obj, name=obj.local_name, needs=list(map(local_name, obj.needs)))


def selected_ids(definitions: list[SchemaObject], database: str, table: str) -> set[int]:
    """Returns the ids of the objects whose rows a restore may need. Raises BackupError.

    With a `table`, these are the table, what it needs, and what may come back with it. With only a `database`, they are
    its objects. With neither, they are the objects of all databases. The table with the users is always among them.
    """
    databases = by_database(definitions)
    if database and database not in databases:
        raise BackupError(
            f"there was no database {database} at that time: give the name that it had then, or a time before its drop"
        )
    if database in BUILT_IN and database != DEFAULT_DATABASE and not table:
        raise BackupError(f"the built-in database {database} is restored only with the whole store, or table by table")
    if not database and not table:
        for obj in definitions:
            if obj.name.startswith(DATABASE_PREFIX) and obj.kind != "database":
                logger.warning('the %s "%s" is left out, because its name is reserved by now', obj.kind, obj.name)
    chosen = [databases[database or DEFAULT_DATABASE]] if database or table else list(databases.values())
    objects = [obj for db in chosen for obj in db.objects]
    if table:
        needed = schema.of_table(objects, table)
        objects = needed + schema.to_create(objects, schema.dependents(objects, needed))
    return {obj.id for obj in objects} | {obj.id for obj in definitions if obj.name == STATE_TABLE}
