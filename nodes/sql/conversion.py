"""Plans the conversion of the entries that an earlier version has stored (nodes/conversion.py)."""

from __future__ import annotations

from functools import partial

import msgspec
from msgspec.structs import replace

from nodes.conversion import KINDS_WITH_EXPRESSIONS, Converter, nodes_in
from nodes.grammar import tree_of
from nodes.sql.catalog import Catalog
from nodes.sql.ddl.planner import (
    BATCH_ENTRIES,
    MAX_CHANGE_BYTES,
    MAX_DEFINITION_BYTES,
    DdlPlan,
    DdlRequest,
    planned_change,
)
from nodes.sql.privileges import ROLES_ENTRY
from nodes.sql.schema import CATALOG_TABLE, EntryKind, IndexDef, TableDef
from nodes.sql.versions import schema_object
from txstore.errors import NotSupported
from txstore.protocol.lexer import name, tokenize

CONVERT = "ALTER SYSTEM CONVERT"  # the statement that asks for `plan_conversion`; only the gateway itself sends it


def needs_conversion(entry: TableDef) -> bool:
    return entry.is_old and entry.kind in KINDS_WITH_EXPRESSIONS and entry.id != CATALOG_TABLE and not entry.job_id


def plan_conversion(request: DdlRequest, entries: Catalog) -> DdlPlan:
    """Plans to convert a batch of the old entries in all databases. Indexes come last, after all that they need.

    The same transaction builds an index again if that gets a new text. So the batch ends with the indexes of its table.
    The plan names a system entry as changed, so the gateway refuses it to every user.
    """
    converter = Converter(map(schema_object, entries.by_name.values()))
    put: list[TableDef] = []
    size = 0
    old_entries = sorted(filter(needs_conversion, entries.by_name.values()), key=_indexed_table)
    rebuilt_table = ""
    for entry in old_entries:
        if (
            rebuilt_table not in ("", _indexed_table(entry))
            or len(put) == BATCH_ENTRIES
            or size > MAX_CHANGE_BYTES // 4
        ):
            break
        converted = _converted(converter, entry)
        entry_size = len(msgspec.msgpack.encode(converted))
        if entry_size > MAX_DEFINITION_BYTES:  # it must not keep the others from being converted
            continue
        put.append(converted)
        size += entry_size
        if converted.script != entry.script:
            rebuilt_table = _indexed_table(entry)
    if old_entries and not put:
        raise NotSupported(f"converting the {old_entries[0].kind} {old_entries[0].name}, which is too large: drop it")
    # Plans have the expressions of an index or a trigger, and become stale only with its table.
    parts = [entry for entry in put if entry.kind in (EntryKind.INDEX, EntryKind.TRIGGER)]
    tables = {part.depends_on[0] for part in parts if part.script != entries.by_id[part.id].script}
    put += [entries.by_name[table] for table in sorted(tables - {entry.name for entry in put})]
    for copy in converter.copies.values():
        words = [token.text for token in tokenize(copy.sql_name)]
        names = {"name": copy.name, "short_name": name(words[words.index("(") - 1]), "sql_name": copy.sql_name}
        original = entries.by_id[copy.id]
        put.append(replace(original, id=0, script=copy.script, depends_on=tuple(copy.needs), is_old=False, **names))
    return DdlPlan(planned_change(request, entries, put, []), [ROLES_ENTRY])


def _indexed_table(entry: TableDef) -> str:
    """Returns the name of an index's table, or "" for any other entry."""
    return entry.depends_on[0] if entry.kind == EntryKind.INDEX else ""


def _converted(converter: Converter, entry: TableDef) -> TableDef:
    old = schema_object(entry)
    new = converter.convert(old)
    expression = partial(converter.expression, old)
    stored = _stored_columns(entry)
    columns = [
        replace(
            column,
            default_sql=expression(column.default_sql, column.is_generated),
            is_stored=column.is_generated and column.name in stored,
        )
        for column in entry.columns
    ]
    detail = entry.detail
    if isinstance(detail, IndexDef):
        keys = [replace(key, expression=expression(key.expression, True)) for key in detail.keys]
        detail = replace(detail, keys=tuple(keys), condition=expression(detail.condition, True))
    return replace(
        entry, script=new.script, depends_on=tuple(new.needs), columns=tuple(columns), detail=detail, is_old=False
    )


def _stored_columns(entry: TableDef) -> set[str]:
    """Returns the names of the generated columns that are not VIRTUAL, which 0.4.0 has noted only in the script."""
    columns = nodes_in(tree_of(entry.script), "ColumnDef") if entry.kind == EntryKind.TABLE else []
    return {
        column["colname"]
        for column in columns
        if any(constraint.get("generated_kind") == "s" for constraint in nodes_in(column, "Constraint"))
    }
