"""Describes the objects of a dry run (changes.py), before and after its DDL. The ids are PostgreSQL's object ids.

Most of them do not change, such as the other indexes of a table. So the description of a table, an index or a sequence
is cached together with the versions of its rows in PostgreSQL's catalogs, which are much cheaper to read.

A description also shows the names of other objects, the labels of enums, and whether a call needs its schema. So the
cache holds only as long as nothing is renamed, and all objects but those of `TABLE_KINDS` stay as they are.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping
from copy import copy

import msgspec

from nodes.postgres.catalog.bodies import refuse_markers, restored_function
from nodes.postgres.catalog.database import TABLE_KINDS, EmbeddedDatabase
from nodes.postgres.catalog.objects import ObjectName, ObjectNames
from nodes.postgres.ddl import grants
from nodes.sql.ddl.diff import Objects
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.schema import ROUTINES, EntryKind
from txstore.protocol.quoting import quote_literal


def describe_before(database: EmbeddedDatabase, ids: list[str]) -> Objects:
    """Describes the objects with these ids before the DDL, and caches the descriptions."""
    objects = database.objects.by_id()
    versions = _row_versions(database, ids)
    described = _cached(database, versions)
    for id, obj in _describe(database, objects, [id for id in ids if id not in described]).items():
        described[id] = obj
        if id in versions and not _uses_row_type(obj, objects):
            # The cache maps an id to the object's row versions and its description.
            database.descriptions[id] = versions[id], obj
    return _completed(database, described, ids)


def describe_after(database: EmbeddedDatabase, listed: ObjectNames, before: Objects) -> Objects:
    """Describes the `listed` objects that are new, or remain from `before`."""
    existing = database.objects.by_id()
    objects = ChainMap(listed, existing)
    ids = [id for id in listed if id in before or id not in existing]
    cached = _cached(database, _row_versions(database, [id for id in ids if id in database.descriptions]))
    described = cached | _describe(database, objects, [id for id in ids if id not in cached])
    # The cached descriptions count only under the conditions in the module docstring.
    is_renamed = any(objects[id] != existing[id] for id in ids if id in before)
    other_kinds = [id for id, obj in (before | described).items() if obj.kind not in TABLE_KINDS]
    if is_renamed or any(before.get(id) != described.get(id) for id in other_kinds):
        described |= _describe(database, objects, list(cached))
    return _completed(database, described, ids)


def _row_versions(database: EmbeddedDatabase, ids: list[str]) -> dict[str, str]:
    """Returns a text for each table, index or sequence among the ids, which changes whenever its rows in the catalogs
    do.
    """
    query = f"SELECT * FROM pg_catalog.txstore_row_versions('{{{','.join(ids)}}}')"
    return dict(database.connection.rows(query)) if ids else {}


def _cached(database: EmbeddedDatabase, versions: dict[str, str]) -> Objects:
    """Returns the cached descriptions that still have these row versions."""
    cache = database.descriptions
    return {id: cache[id][1] for id in versions if id in cache and cache[id][0] == versions[id]}


def _uses_row_type(obj: PgObject, objects: ObjectNames) -> bool:
    """Returns whether the object depends on another table or view. It may then show that one's columns, so it is not
    cached.
    """
    needed = [objects[str(id)] for id in obj.depends_on if str(id) in objects]
    return obj.kind != EntryKind.SEQUENCE and any(
        relation.kind in (EntryKind.TABLE, EntryKind.VIEW) and relation.name != obj.name for relation in needed
    )


def _completed(database: EmbeddedDatabase, described: Objects, ids: list[str]) -> Objects:
    """Returns copies of the descriptions in the order of `ids`. It adds each table's ON COMMIT from the catalog,
    because the embedded PostgreSQL is never told that clause (planning/creation.py).
    """
    copies = {id: copy(described[id]) for id in ids}
    for id, obj in copies.items():
        if obj.kind == EntryKind.TABLE and (stored := database.entry_of(id)):
            obj.on_commit = stored.on_commit
    return copies


def _describe(database: EmbeddedDatabase, objects: Mapping[str, ObjectName], ids: list[str]) -> Objects:
    """Has PostgreSQL describe the objects with these ids, and adds their names, their dependencies and their
    privileges.
    """
    values = ", ".join(f"({id}::oid, {quote_literal(objects[id].kind)})" for id in ids)
    query = f"SELECT txstore_describe(column1, column2) FROM (VALUES {values}) v"
    rows = database.connection.rows(query) if ids else []
    described = {id: msgspec.json.decode(row[0], type=PgObject) for id, row in zip(ids, rows, strict=True)}
    unlisted = {str(id) for obj in described.values() for id in obj.depends_on if str(id) not in objects}
    may_have_extensions = database.entries.implicit or any(objects[id].kind == EntryKind.EXTENSION for id in ids)
    extensions = database.names.extensions_of(unlisted) if may_have_extensions else {}
    for id, obj in described.items():
        # A dependency on a part of an extension becomes one on the extension.
        obj.depends_on = [int(extensions.get(str(needed_id), needed_id)) for needed_id in obj.depends_on]
        obj.kind, obj.name, obj.short_name, _ = objects[id]
        if obj.kind in ROUTINES and (stored := database.entry_of(id)):
            obj.script = restored_function(obj.script, stored.script)
        if obj.kind in ROUTINES:
            refuse_markers(obj.script)
        tables = [objects[str(needed_id)].name for needed_id in obj.tables]
        other_names = {objects[str(needed_id)].name for needed_id in obj.depends_on if str(needed_id) in objects}
        if obj.kind == EntryKind.SEQUENCE:  # like any part, an identity sequence needs its table first
            tables = [
                owner.name
                for needed_id in obj.depends_on
                if (owner := objects.get(str(needed_id))) and owner.kind == EntryKind.TABLE
            ][:1]
        obj.dependency_names = tables + sorted(other_names - {obj.name, *tables})
    grants.describe(database, described)
    return described
