"""Selects the definitions that a backup or a restore needs, and turns them into the requests that create them."""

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

RESERVED_PREFIX = "txstore_"
STAGED_PREFIX = "#"
TABLE = "table"
PRIMARY_KEY = "primary key"
SEQUENCE = "sequence"
FOREIGN_KEY = "foreign key"
FUNCTION = "function"
PROCEDURE = "procedure"
TRIGGER = "trigger"
INDEX = "index"
PUBLIC_SCHEMA = "public."
# These tables belong to the running cluster, like its health checks and its decisions for other databases.
_INTERNAL_TABLES = (
    *COORDINATION_TABLES,
    "txstore_canary",
    "txstore_decisions",
    "txstore_selfcheck_",
    "txstore_system_host",
    "txstore_system_roles",  # the servers derive it from the users
)
_COMPUTING = (FUNCTION, "aggregate", "type", "domain", "collation", "text search")
_DEFINER = "SECURITY DEFINER"
_WORD = re.compile(r"\w+")
MAX_STATEMENTS = 500  # in one request; a wide table may have more comments

Requests = list[list[str]]


class Creation(NamedTuple):
    object: SchemaObject
    statements: list[str]

    @property
    def requests(self) -> Requests:
        return [self.statements[at : at + MAX_STATEMENTS] for at in range(0, len(self.statements), MAX_STATEMENTS)]


def user_definitions(definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Leaves out txstore's own tables, temporary objects, and whatever needs them."""
    internal: set[str] = set()
    for each in in_dependency_order(definitions):
        if (
            each.name.startswith(_INTERNAL_TABLES)
            or temporary.schema_of(each.name)
            or internal.intersection(each.needs)
        ):
            internal.add(each.name)
    return [each for each in definitions if each.name not in internal]


def has_saved_rows(definition: DefinitionVersion) -> bool:
    """A restore builds the indexes again, unless they call a routine."""
    name = definition.object.name
    is_saved_kind = definition.object.kind == TABLE or bool(definition.columns)
    return is_saved_kind and not temporary.schema_of(name) and not name.startswith(_INTERNAL_TABLES)


def is_system(each: SchemaObject) -> bool:
    return each.name.startswith(SYSTEM_PREFIX)


def is_part(each: SchemaObject, table: str) -> bool:
    """Returns whether the object is an index or an identity sequence of the table."""
    if each.kind == SEQUENCE:  # older backups may name its schema first
        return table in each.needs
    return each.kind in (INDEX, PRIMARY_KEY) and each.needs[:1] == [table]


def of_table(definitions: list[SchemaObject], name: str) -> list[SchemaObject]:
    """Returns a table with its parts, and all that these need. Raises BackupError."""
    if not any(each.name == name and each.kind == TABLE and not is_system(each) for each in definitions):
        raise BackupError(f"there was no table {name} at that time: give the name that it had then, as in shop.orders")
    by_name = {each.name: each for each in definitions}
    needed = set[str]()
    pending = [each for each in definitions if each.name == name or is_part(each, name)]
    while pending:
        if (each := pending.pop()).name not in needed:
            needed.add(each.name)
            pending += [by_name[other] for other in each.needs if other in by_name] + _named_by(each, definitions)
    return [each for each in definitions if each.name in needed]


def _named_by(caller: SchemaObject, definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Returns what the body of a function may compute with. PostgreSQL does not record that."""
    if caller.kind != FUNCTION:
        return []
    words = {"public", *_WORD.findall(caller.script.lower())}
    named = [it for it in definitions if words.issuperset(_WORD.findall(it.sql_name.partition("(")[0].lower()))]
    return [it for it in named if it.kind.startswith(_COMPUTING)] + [it for it in definitions if it.kind == "extension"]


def closed_to_public(each: SchemaObject) -> SchemaObject:
    """A SECURITY DEFINER routine that has not got its owner yet runs as `postgres`, so PUBLIC must not call it."""
    if each.kind not in (FUNCTION, PROCEDURE) or _DEFINER not in each.script:
        return each
    return replace(each, script=f"{each.script}; REVOKE ALL ON {each.kind.upper()} {each.sql_name} FROM PUBLIC")


def without_grants(each: SchemaObject, keeps_owner: bool) -> SchemaObject:
    """The old grants may have been revoked since, and in another cluster the id of the owner means another role. But
    the code of a user must never come to belong to `postgres`."""
    owner = each.privileges.owner
    if owner > ADMIN and not keeps_owner:
        owner = ORPHAN
    is_closed = each.kind in (FUNCTION, PROCEDURE) and (each.privileges.acl is not None or _DEFINER in each.script)
    acl = (Grant(owner, owner, "EXECUTE"),) if is_closed else None
    return replace(closed_to_public(each), privileges=Privileges(owner, acl))


def catalog_after(
    catalog: dict[int, DefinitionVersion], versions: Iterable[DefinitionVersion]
) -> dict[int, DefinitionVersion]:
    """Returns the objects by their ids, after these later versions."""
    newest = catalog | {each.object.id: each for each in sorted(versions, key=lambda each: each.ts)}
    return {id: each for id, each in newest.items() if not each.is_dropped}


def pre_data(definitions: list[SchemaObject]) -> list[Creation]:
    """A table is created together with its primary key, so that it can have its shard key at once."""
    keys = {each.needs[0]: each for each in definitions if each.kind == PRIMARY_KEY}
    creations = []
    for each in in_dependency_order(definitions):
        if each.kind not in (PRIMARY_KEY, FOREIGN_KEY, TRIGGER):
            first, *others = statements(each.script)
            if each.shard_by:
                first += f" SHARD BY ({', '.join(Identifier(name).as_string() for name in each.shard_by)})"
            ddl = [first, *(statements(keys[each.name].script) if each.name in keys else ()), *others]
            creations.append(Creation(each, ddl))
    return creations


def post_data(definitions: list[SchemaObject]) -> list[Creation]:
    """Foreign keys and triggers come last, so that tables and rows can be loaded in any order."""
    return [Creation(each, statements(each.script)) for each in definitions if each.kind in (FOREIGN_KEY, TRIGGER)]


def privileges(definitions: list[SchemaObject]) -> Requests:
    """They name roles by their ids, so they fit only the users of the same backup."""
    granted = [each for each in definitions if each.privileges != NO_GRANTS or each.local_name == PUBLIC_SCHEMA]
    return [[system_statement(SET_PRIVILEGES, {each.name: each.privileges})] for each in granted]


def in_dependency_order(definitions: list[SchemaObject]) -> list[SchemaObject]:
    by_name = {each.name: each for each in definitions}
    needs = {each.name: [name for name in each.needs if name in by_name] for each in definitions}
    needs_table: dict[str, bool] = {}  # the others come first, because the body of a function may name them
    for name in TopologicalSorter(needs).static_order():
        needs_table[name] = by_name[name].kind == TABLE or any(needs_table[each] for each in needs[name])
    return [by_name[name] for name in sorted(needs_table, key=needs_table.__getitem__)]


def statements(script: str) -> list[str]:
    return [script[tokens[0].start : tokens[-1].end] for tokens in split_statements(script)]
