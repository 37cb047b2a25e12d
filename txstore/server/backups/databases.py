"""Splits the definitions of a backup by database. A backup itself copies the whole catalog, so it cannot omit one."""

import logging
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.protocol.database_commands import set_locale_sql
from txstore.protocol.namespaces import BUILT_IN, DATABASE_PREFIX, DEFAULT_DATABASE, local_name, namespace_of
from txstore.protocol.requests import SchemaObject
from txstore.server.backups import schema
from txstore.server.backups.archive import BackupError

logger = logging.getLogger(__name__)


class Database(NamedTuple):
    """The `objects` have their local names. A built-in database may have no `entry`."""

    name: str
    entry: SchemaObject | None
    objects: list[SchemaObject]

    @property
    def requests(self) -> schema.Requests:
        """The first one creates it. The others must wait until it is filled, because they may close it."""
        if self.entry is None:  # as in version 0.3.0, which had only the locale C
            return [[set_locale_sql(False)]] * 2 if self.name == DEFAULT_DATABASE else []
        old = f"DATABASE {self.entry.sql_name}"
        new = f"DATABASE {Identifier(self.name).as_string()}"
        return [[each.replace(old, new, 1)] for each in schema.statements(self.entry.script)]


def by_database(definitions: list[SchemaObject]) -> dict[str, Database]:
    """Leaves out the objects of a database that was still being copied, or was dropped already."""
    found = {namespace: Database(name, None, []) for name, namespace in BUILT_IN.items()}
    for each in definitions:
        if each.name.startswith(DATABASE_PREFIX) and each.kind == "database":
            found[each.namespace] = Database(each.local_name, each, [])
    for each in definitions:
        if (database := found.get(namespace_of(each.name))) is not None:
            database.objects.append(replace(each, name=each.local_name, needs=list(map(local_name, each.needs))))
    return {each.name: each for each in found.values()}


def selected_ids(definitions: list[SchemaObject], database: str, table: str) -> set[int]:
    """Returns those of a table with what it needs, of a database, or else of all. Raises BackupError."""
    found = by_database(definitions)
    if database and database not in found:
        raise BackupError(f"there was no database {database} at that time: give the name that it had then")
    if database in BUILT_IN and not table:
        raise BackupError(f"the built-in database {database} is restored only with the whole store, or table by table")
    for each in definitions if not database and not table else ():
        if each.name.startswith(DATABASE_PREFIX) and each.kind != "database":
            logger.warning('the %s "%s" is left out, because its name is reserved by now', each.kind, each.name)
    chosen = [found[database or DEFAULT_DATABASE]] if database or table else list(found.values())
    objects = schema.of_table(chosen[0].objects, table) if table else [it for each in chosen for it in each.objects]
    return {each.id for each in objects} | {each.entry.id for each in chosen if each.entry}
