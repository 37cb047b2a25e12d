"""Selects the definitions that a backup or a restore needs, and turns them into the requests that create them.

A definition is a `SchemaObject`: it has the `script` that creates it, and the names of the objects that it `needs`. As
in pg_dump, *pre-data* is what must exist before the rows are loaded, and *post-data* comes after them.
"""

import re
from collections.abc import Collection, Iterable
from graphlib import TopologicalSorter
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from monitoring.server.backups.archive import BackupError
from txstore.protocol import temporary
from txstore.protocol.lexer import split_statements
from txstore.protocol.requests import SchemaObject
from txstore.protocol.schema_objects import AGGREGATE, PRIMARY_KEY
from txstore.protocol.schema_objects import DATABASE as DATABASE
from txstore.protocol.schema_objects import EXTENSION as EXTENSION
from txstore.protocol.schema_objects import FOREIGN_KEY as FOREIGN_KEY
from txstore.protocol.schema_objects import FUNCTION as FUNCTION
from txstore.protocol.schema_objects import INDEX as INDEX
from txstore.protocol.schema_objects import PUBLIC_SCHEMA as PUBLIC_SCHEMA
from txstore.protocol.schema_objects import ROUTINES as ROUTINES
from txstore.protocol.schema_objects import SCHEMA as SCHEMA
from txstore.protocol.schema_objects import SEQUENCE as SEQUENCE
from txstore.protocol.schema_objects import TABLE as TABLE
from txstore.protocol.schema_objects import TABLE_PARTS as TABLE_PARTS
from txstore.protocol.schema_objects import TRIGGER as TRIGGER
from txstore.protocol.schema_objects import TYPES as TYPES
from txstore.protocol.schema_objects import VIEW as VIEW
from txstore.protocol.schema_objects import is_definer as is_definer
from txstore.protocol.schema_objects import is_materialized as is_materialized
from txstore.protocol.schema_objects import is_owned as is_owned
from txstore.protocol.schema_objects import is_part as is_part
from txstore.protocol.schema_objects import tables_of_sequences as tables_of_sequences
from txstore.protocol.versions import DefinitionVersion
from txstore.protocol.workload import COORDINATION_TABLES, SYSTEM_PREFIX

RESERVED_PREFIX = "txstore_"  # begins the names of txstore's own objects
# A schema change fills an object under a name that begins with "#" and its job's id. A user's name may begin with "#".
_STAGED_NAME = re.compile(r"#\d+-[0-9a-f]+/")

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
COMPUTING = (FUNCTION, AGGREGATE, "type", "domain", "collation", "text search")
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


def is_users_name(name: str) -> bool:
    """Returns whether a name in the catalog is neither one of txstore's own, nor the hidden one of a staged object."""
    return not name.startswith(RESERVED_PREFIX) and not _STAGED_NAME.match(name)


def has_own_rows(obj: SchemaObject) -> bool:
    """Returns whether the object is a sequence or an ordinary table, which CASCADE does not drop with another table."""
    return obj.kind in (TABLE, SEQUENCE) and not is_materialized(obj)


def of_table(definitions: list[SchemaObject], name: str) -> list[SchemaObject]:
    """Returns a table with its parts, and all that these need. Raises BackupError."""
    tables = [obj for obj in definitions if obj.name == name and obj.kind == TABLE and not is_system(obj)]
    if not tables:
        raise BackupError(
            f"there was no table {name} at that time: give the name that it had then, with its schema unless that is "
            "public, and its database after --database"
        )
    return with_needs(definitions, tables)


def dependents(definitions: list[SchemaObject], objects: list[SchemaObject]) -> list[SchemaObject]:
    """Returns the other objects that need a table or a sequence among the `objects`, directly or not.

    DROP … CASCADE removes them. An ordinary table among them only loses a default or the like, and keeps its own
    dependents.
    """
    dropped = {obj.name for obj in objects if obj.kind in (TABLE, SEQUENCE)}
    affected = set[str]()
    for obj in in_dependency_order(definitions):
        if not dropped.isdisjoint(obj.needs):
            affected.add(obj.name)
            if not has_own_rows(obj):
                dropped.add(obj.name)
    affected -= {obj.name for obj in objects}
    return [obj for obj in definitions if obj.name in affected]


def to_create(
    definitions: list[SchemaObject], wanted: list[SchemaObject], existing: Collection[str] = ()
) -> list[SchemaObject]:
    """Returns the `wanted` objects and all that they need, without the `existing` ones, tables and sequences.

    A materialized view does not count as a table here.
    """
    missing = {obj.name: obj for obj in definitions if obj.name not in existing and not has_own_rows(obj)}
    return with_needs(list(missing.values()), [obj for obj in wanted if obj.name in missing])


def with_needs(definitions: list[SchemaObject], objects: list[SchemaObject]) -> list[SchemaObject]:
    """Returns the objects and the definitions that they need, directly or not. A table comes with its parts."""
    by_name = {obj.name: obj for obj in definitions}
    needed = set[str]()
    pending = list(objects)
    while pending:
        if (obj := pending.pop()).name not in needed:
            needed.add(obj.name)
            pending += [by_name[name] for name in obj.needs if name in by_name]
            pending += _named_by(obj, definitions)
            if obj.kind == TABLE:
                pending += [part for part in definitions if is_part(part, obj.name)]
    return [obj for obj in definitions if obj.name in needed]


def _named_by(caller: SchemaObject, definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Returns the objects that the body of a function may compute with, because PostgreSQL does not record them.

    It takes each object whose name occurs among the words of the function, and all extensions.
    """
    if caller.kind != FUNCTION:
        return []
    words = words_of(caller)
    named = [obj for obj in definitions if obj.kind.startswith(COMPUTING) and is_named(obj, words)]
    return named + [obj for obj in definitions if obj.kind == EXTENSION]


def named_in_body(function: SchemaObject, definitions: list[SchemaObject]) -> list[SchemaObject]:
    """Returns the objects that a function may look up by their names when it runs. They include the function itself
    only if it may be recursive.
    """
    without_name = replace(function, script=statements(function.script)[0].partition("(")[2])
    return [obj for obj in _named_by(without_name, definitions) if obj.name not in function.needs]


def words_of(obj: SchemaObject) -> set[str]:
    """Returns the words of the object's script in lower case, also those in the body of a routine."""
    return {"public", *_WORD.findall(obj.script.lower())}


def is_named(obj: SchemaObject, words: set[str]) -> bool:
    """Returns whether a script with these `words_of` may mean the object."""
    return words.issuperset(_WORD.findall(obj.sql_name.partition("(")[0].lower()))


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
