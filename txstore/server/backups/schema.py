"""Selects the definitions that a backup or a restore needs, and turns them into the requests that create them.

A definition is a `SchemaObject`: it has the `script` that creates it, and the names of the objects that it `needs`. As
in pg_dump, *pre-data* is what must exist before the rows are loaded, and *post-data* comes after them.
"""

import re
from collections.abc import Iterable
from graphlib import TopologicalSorter
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.protocol import temporary
from txstore.protocol.lexer import split_statements
from txstore.protocol.requests import SchemaObject
from txstore.protocol.roles import ADMIN, NO_GRANTS, ORPHAN, SET_PRIVILEGES, Grant, Privileges, system_statement
from txstore.protocol.versions import DefinitionVersion
from txstore.protocol.workload import COORDINATION_TABLES, SYSTEM_PREFIX
from txstore.server.backups.archive import BackupError

RESERVED_PREFIX = "txstore_"  # begins the names of txstore's own objects
STAGED_PREFIX = "#"  # begins the name of an object that a schema change is still filling

# These are kinds of objects.
TABLE = "table"
PRIMARY_KEY = "primary key"
SEQUENCE = "sequence"
FOREIGN_KEY = "foreign key"
FUNCTION = "function"
PROCEDURE = "procedure"
TRIGGER = "trigger"
INDEX = "index"

PUBLIC_SCHEMA = "public."  # the name of that schema in the catalog
# These tables belong to the running cluster, like its health checks and its decisions for other databases.
_INTERNAL_TABLES = (
    *COORDINATION_TABLES,
    "txstore_canary",
    "txstore_decisions",
    "txstore_selfcheck_",
    "txstore_system_host",
    "txstore_system_roles",  # the servers derive it from the users
)
# The body of a function may compute with objects whose kind begins with one of these.
_COMPUTING = (FUNCTION, "aggregate", "type", "domain", "collation", "text search")
_DEFINER = "SECURITY DEFINER"
_WORD = re.compile(r"\w+")
MAX_STATEMENTS = 500  # in one request; a wide table may have more comments

Requests = list[list[str]]  # each inner list has the statements of one transaction


class Creation(NamedTuple):
    """An object with the statements that create it."""

    object: SchemaObject
    statements: list[str]

    @property
    def requests(self) -> Requests:
        """Returns the statements in requests of at most MAX_STATEMENTS."""
        return [
            self.statements[start : start + MAX_STATEMENTS] for start in range(0, len(self.statements), MAX_STATEMENTS)
        ]


def user_definitions(definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Returns the definitions without txstore's internal tables, temporary objects, and whatever needs them."""
    internal: set[str] = set()
    for obj in in_dependency_order(definitions):
        if obj.name.startswith(_INTERNAL_TABLES) or temporary.schema_of(obj.name) or internal.intersection(obj.needs):
            internal.add(obj.name)
    return [obj for obj in definitions if obj.name not in internal]


def has_saved_rows(definition: DefinitionVersion) -> bool:
    """Returns whether a backup holds rows of the object.

    It does for tables, sequences, and indexes that call a routine; these are the objects that can have `columns`. A
    restore builds the other indexes again.
    """
    name = definition.object.name
    is_saved_kind = definition.object.kind == TABLE or bool(definition.columns)
    return is_saved_kind and not temporary.schema_of(name) and not name.startswith(_INTERNAL_TABLES)


def is_system(obj: SchemaObject) -> bool:
    """Returns whether the object belongs to the system tables, which hold the servers' state, such as the users."""
    return obj.name.startswith(SYSTEM_PREFIX)


def is_part(obj: SchemaObject, table: str) -> bool:
    """Returns whether the object is an index or an identity sequence of the table."""
    if obj.kind == SEQUENCE:  # in older backups, its `needs` may list its schema before the table
        return table in obj.needs
    return obj.kind in (INDEX, PRIMARY_KEY) and obj.needs[:1] == [table]


def of_table(definitions: list[SchemaObject], name: str) -> list[SchemaObject]:
    """Returns a table with its parts, and all that these need. Raises BackupError."""
    if not any(obj.name == name and obj.kind == TABLE and not is_system(obj) for obj in definitions):
        raise BackupError(f"there was no table {name} at that time: give the name that it had then, as in shop.orders")
    by_name = {obj.name: obj for obj in definitions}
    needed = set[str]()
    pending = [obj for obj in definitions if obj.name == name or is_part(obj, name)]
    while pending:
        if (obj := pending.pop()).name not in needed:
            needed.add(obj.name)
            pending += [by_name[needed_name] for needed_name in obj.needs if needed_name in by_name] + _named_by(
                obj, definitions
            )
    return [obj for obj in definitions if obj.name in needed]


def _named_by(caller: SchemaObject, definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Returns the objects that the body of a function may compute with, because PostgreSQL does not record them.

    It takes each object whose name occurs among the words of the function, and all extensions.
    """
    if caller.kind != FUNCTION:
        return []
    words = {"public", *_WORD.findall(caller.script.lower())}
    named = [obj for obj in definitions if words.issuperset(_WORD.findall(obj.sql_name.partition("(")[0].lower()))]
    return [obj for obj in named if obj.kind.startswith(_COMPUTING)] + [
        obj for obj in definitions if obj.kind == "extension"
    ]


def closed_to_public(obj: SchemaObject) -> SchemaObject:
    """Returns the object, with a script that keeps PUBLIC from calling it if it is a SECURITY DEFINER routine.

    A restore creates the routine as `postgres`, and sets its owner later. Until then, it would run with all rights of
    `postgres`.
    """
    if obj.kind not in (FUNCTION, PROCEDURE) or _DEFINER not in obj.script:
        return obj
    return replace(obj, script=f"{obj.script}; REVOKE ALL ON {obj.kind.upper()} {obj.sql_name} FROM PUBLIC")


def without_grants(obj: SchemaObject, keeps_owner: bool) -> SchemaObject:
    """Returns the object without its grants, because they may have been revoked since the backup.

    Unless it `keeps_owner`, an object of a user passes to the role ORPHAN. In another cluster the owner's id means
    another role, and the code of a user must never come to belong to `postgres`.
    """
    owner = obj.privileges.owner
    # ADMIN is the role `postgres`, and the roles of users have greater ids.
    if owner > ADMIN and not keeps_owner:
        owner = ORPHAN
    # By default everybody may call a routine, so one that had its own grants is restricted to its owner.
    is_closed = obj.kind in (FUNCTION, PROCEDURE) and (obj.privileges.acl is not None or _DEFINER in obj.script)
    acl = (Grant(owner, owner, "EXECUTE"),) if is_closed else None
    return replace(closed_to_public(obj), privileges=Privileges(owner, acl))


def catalog_after(
    catalog: dict[int, DefinitionVersion], versions: Iterable[DefinitionVersion]
) -> dict[int, DefinitionVersion]:
    """Returns the catalog, which has the objects by their ids, after these later versions are applied to it."""
    newest = catalog | {version.object.id: version for version in sorted(versions, key=lambda version: version.ts)}
    return {id: version for id, version in newest.items() if not version.is_dropped}


def pre_data(definitions: list[SchemaObject]) -> list[Creation]:
    """Returns what must be created before the rows are loaded, in a valid order.

    A table is created together with its primary key, so that it can have its shard key at once.
    """
    # The first object that a primary key needs is its table.
    primary_keys = {obj.needs[0]: obj for obj in definitions if obj.kind == PRIMARY_KEY}
    creations = []
    for obj in in_dependency_order(definitions):
        if obj.kind not in (PRIMARY_KEY, FOREIGN_KEY, TRIGGER):
            first, *others = statements(obj.script)
            if obj.shard_by:
                first += f" SHARD BY ({', '.join(Identifier(name).as_string() for name in obj.shard_by)})"
            ddl = [first, *(statements(primary_keys[obj.name].script) if obj.name in primary_keys else ()), *others]
            creations.append(Creation(obj, ddl))
    return creations


def post_data(definitions: list[SchemaObject]) -> list[Creation]:
    """Returns the foreign keys and triggers. They come last, so that tables and rows can be loaded in any order."""
    return [Creation(obj, statements(obj.script)) for obj in definitions if obj.kind in (FOREIGN_KEY, TRIGGER)]


def privileges(definitions: list[SchemaObject]) -> Requests:
    """Returns the requests that set the objects' owners and grants.

    They name roles by their ids, so they fit only the users of the same backup.
    """
    granted = [obj for obj in definitions if obj.privileges != NO_GRANTS or obj.local_name == PUBLIC_SCHEMA]
    return [[system_statement(SET_PRIVILEGES, {obj.name: obj.privileges})] for obj in granted]


def in_dependency_order(definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Sorts the objects so that each comes after those that it needs."""
    by_name = {obj.name: obj for obj in definitions}
    needs = {obj.name: [name for name in obj.needs if name in by_name] for obj in definitions}
    # The objects that depend on no table come first, because the body of a function may name them without a recorded
    # dependency. The sort is stable, so it keeps the topological order otherwise.
    needs_table: dict[str, bool] = {}
    for name in TopologicalSorter(needs).static_order():
        needs_table[name] = by_name[name].kind == TABLE or any(needs_table[needed] for needed in needs[name])
    return [by_name[name] for name in sorted(needs_table, key=needs_table.__getitem__)]


def statements(script: str) -> list[str]:
    """Splits a script into its statements."""
    return [script[tokens[0].start : tokens[-1].end] for tokens in split_statements(script)]
