"""Describes the objects of a dry run, before and after its DDL.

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
from nodes.postgres.catalog.database import TABLE_KINDS, EmbeddedDatabase, ObjectName, ObjectNames
from nodes.postgres.client.connection import quote_literal
from nodes.postgres.ddl import grants
from nodes.sql.ddl.diff import Objects
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.schema import EXTENSION, ROUTINES, SEQUENCE, TABLE, VIEW


def describe_before(database: EmbeddedDatabase, ids: list[str]) -> Objects:
    objects = database.objects()
    versions = _row_versions(database, ids)
    found = _cached(database, versions)
    for id, each in _describe(database, objects, [id for id in ids if id not in found]).items():
        found[id] = each
        if id in versions and not _uses_row_type(each, objects):
            database.descriptions[id] = versions[id], each
    return _completed(database, found, ids)


def describe_after(database: EmbeddedDatabase, listed: ObjectNames, before: Objects) -> Objects:
    """Describes the `listed` objects that are new, or remain from `before`."""
    existing = database.objects()
    objects = ChainMap(listed, existing)
    ids = [id for id in listed if id in before or id not in existing]
    cached = _cached(database, _row_versions(database, [id for id in ids if id in database.descriptions]))
    found = cached | _describe(database, objects, [id for id in ids if id not in cached])
    is_renamed = any(objects[id] != existing[id] for id in ids if id in before)
    others = [id for id, each in (before | found).items() if each.kind not in TABLE_KINDS]
    if is_renamed or any(before.get(id) != found.get(id) for id in others):
        found |= _describe(database, objects, list(cached))
    return _completed(database, found, ids)


def _row_versions(database: EmbeddedDatabase, ids: list[str]) -> dict[str, str]:
    query = f"SELECT * FROM pg_catalog.txstore_row_versions('{{{','.join(ids)}}}')"
    return dict(database.connection.rows(query)) if ids else {}


def _cached(database: EmbeddedDatabase, versions: dict[str, str]) -> Objects:
    known = database.descriptions
    return {id: known[id][1] for id in versions if id in known and known[id][0] == versions[id]}


def _uses_row_type(each: PgObject, objects: ObjectNames) -> bool:
    """Such an object may show the columns of another table."""
    needed = [objects[str(id)] for id in each.depends_on if str(id) in objects]
    return each.kind != SEQUENCE and any(it.kind in (TABLE, VIEW) and it.name != each.name for it in needed)


def _completed(database: EmbeddedDatabase, found: Objects, ids: list[str]) -> Objects:
    """Returns copies in the order of `ids`, with what PostgreSQL does not know."""
    copies = {id: copy(found[id]) for id in ids}
    for id, each in copies.items():
        if each.kind == TABLE and (stored := database.entry_of(id)):
            each.on_commit = stored.on_commit
    return copies


def _describe(database: EmbeddedDatabase, objects: Mapping[str, ObjectName], ids: list[str]) -> Objects:
    values = ", ".join(f"({id}::oid, {quote_literal(objects[id].kind)})" for id in ids)
    query = f"SELECT txstore_describe(column1, column2) FROM (VALUES {values}) v"
    rows = database.connection.rows(query) if ids else []
    found = {id: msgspec.json.decode(row[0], type=PgObject) for id, row in zip(ids, rows, strict=True)}
    unlisted = {str(id) for each in found.values() for id in each.depends_on if str(id) not in objects}
    may_have_extensions = database.entries.implicit or any(objects[id].kind == EXTENSION for id in ids)
    extensions = database.extensions_of(unlisted) if may_have_extensions else {}
    for id, each in found.items():
        each.depends_on = [int(extensions.get(str(other), other)) for other in each.depends_on]
        each.kind, each.name, each.short_name, _ = objects[id]
        if each.kind in ROUTINES and (stored := database.entry_of(id)):
            each.script = restored_function(each.script, stored.script)
        if each.kind in ROUTINES:
            refuse_markers(each.script)
        tables = [objects[str(other)].name for other in each.tables]
        others = {objects[str(other)].name for other in each.depends_on if str(other) in objects}
        if each.kind == SEQUENCE:  # like any part, an identity sequence needs its table first
            tables = [it.name for other in each.depends_on if (it := objects.get(str(other))) and it.kind == TABLE][:1]
        each.dependency_names = tables + sorted(others - {each.name, *tables})
    grants.describe(database, found)
    return found
