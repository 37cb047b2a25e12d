"""Turns the embedded database's description of an object (nodes/postgres/setup.sql) into an entry of the catalog.

The entries that are made here have no id and no version yet.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from nodes.sql import keys, schema, tree
from nodes.sql.gather import indexes
from nodes.sql.pushdown.expressions import NOT_CONSTANT, OidResolver, Scope, TypedExpr, Untranslatable, conjuncts
from nodes.sql.values import foreign_keys, types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.requests import TimeSettings

MAX_COLUMNS = 1_000  # including hidden ones; the engine packs a row with one call
PLACEHOLDER_COLUMNS = (schema.ColumnDef("one", schema.BIGINT, True), schema.ColumnDef("next", schema.BIGINT, True))
"""Entries without rows have these columns, and never use them. A sequence of version 0.3.0 has one such row."""

_HASHED = ("JSONB", "INTERVAL", "CHARACTER", "NUMRANGE", "NUMMULTIRANGE")  # equal values can have different texts
_UNLESS_NULL = "CASE WHEN num_nulls({}) = 0 THEN 1 END"

_RESERVED = ("_ts", "_end", "true", "false")  # the engine has the first two, and renames the others in a subquery


class TypeNames(OidResolver, Protocol):
    def type(self, id: str) -> str: ...
    def is_enum(self, id: str) -> bool: ...
    def field_types(self, type: str) -> list[str]: ...


class PgColumn(msgspec.Struct):
    """`tree` is that of the default. `before` is the text of the value in rows which are older."""

    number: int
    name: str
    type: int
    declared: str
    not_null: bool
    is_generated: bool
    default_sql: str
    sql: str
    comment: str
    tree: str | None
    before: str | None


class PgCheck(msgspec.Struct):
    """CREATE TABLE ignores NOT VALID, so the table's `script` adds a CHECK unless it `is_validated`."""

    id: int
    name: str
    sql: str
    tree: str
    is_validated: bool


class PgIndexKey(msgspec.Struct):
    """`number` is that of the table's column, or 0 for an expression."""

    number: int
    sql: str
    type: int


class PgObject(msgspec.Struct):
    """Describes an object of any kind. `needed` has the names of `tables`, and then those of the other `needs`."""

    kind: str = ""
    name: str = ""
    short_name: str = ""
    sql_name: str = ""
    script: str = ""
    refused: str = ""
    tables: list[int] = []
    needs: list[int] = []
    needed: list[str] = []
    timing: int = schema.IMMEDIATE
    # tables; a rewrite gives a table another `file`
    file: int = 0
    columns: list[PgColumn] = []
    checks: list[PgCheck] = []
    # indexes; one that may refuse a value has its definition from the word `using` on
    using: str = ""
    keys: list[PgIndexKey] = []
    tree: str | None = None
    condition: str = ""
    condition_tree: str | None = None
    is_unique: bool = False
    is_primary: bool = False
    nulls_are_equal: bool = False
    # foreign keys
    numbers: list[int] = []
    parent_numbers: list[int] = []
    is_match_full: bool = False
    acts: bool = False
    # sequences
    counter: list[int] = []
    restart: int | None = None


class MappedTable(msgspec.Struct):
    """Holds a table's entry, and the position of each column by PostgreSQL's number."""

    table: schema.TableDef
    positions: dict[int, int]

    def scope(self, names: OidResolver, parameters: int = -1) -> Scope:
        scope = Scope(names, self.table, parameters)
        scope.visible = [self.positions.get(number, -1) for number in range(1, max(self.positions, default=0) + 1)]
        return scope


def name_in_catalog(kind: str, schema_name: str, short_name: str) -> str:
    if kind == schema.SCHEMA:
        return f"{short_name}."
    return short_name if schema_name == "public" else f"{schema_name}.{short_name}"


def entry(described: PgObject, detail: Any = None) -> schema.TableDef:
    return schema.TableDef(
        0, described.name, 0, 1, PLACEHOLDER_COLUMNS, (0,), (0,), (), described.kind, described.short_name,
        described.sql_name, described.script, tuple(described.needed), detail,
    )  # fmt: skip


# -- tables


def storable_key(primary: PgObject | None, names: TypeNames) -> list[int]:
    """Returns the numbers of the columns by which the engine keeps the rows, or [] if they need a hidden key."""
    if primary is None or primary.timing != schema.IMMEDIATE:
        return []
    is_storable = all(names.type(str(key.type)) in keys.TYPES for key in primary.keys)
    return [key.number for key in primary.keys] if is_storable else []


def table(described: PgObject, key: list[int], earlier: MappedTable | None, names: TypeNames) -> MappedTable:
    """Returns the shape of a table. It keeps the stored columns of `earlier`, if the rows stay where they are."""
    columns = [] if earlier is None else [_dropped(each) for each in earlier.table.columns]
    positions = {}
    if earlier is None and not key:
        columns.append(schema.ColumnDef("_row", schema.BYTEA, not_null=True, is_hidden=True))
    for each in described.columns:
        old = (
            None
            if earlier is None or each.number not in earlier.positions
            else earlier.table.columns[earlier.positions[each.number]]
        )
        positions[each.number] = len(columns) if earlier is None or old is None else earlier.positions[each.number]
        columns[positions[each.number] : positions[each.number] + 1] = [_column(each, old, columns, names)]
    if len(columns) > MAX_COLUMNS:
        raise BadRequest(f"tables can have at most {MAX_COLUMNS} columns", sqlstate="54011")
    primary_key = tuple([positions[number] for number in key]) or (0,)
    validated = [each.sql for each in described.checks if each.is_validated]
    parts = ", ".join([*(each.sql for each in described.columns), *validated])
    script = (
        f"CREATE TABLE {described.sql_name} ({parts}){described.script}{''.join(c.comment for c in described.columns)}"
    )
    mapped = MappedTable(
        replace(entry(described), columns=tuple(columns), primary_key=primary_key, script=script), positions
    )
    checks = [schema.CheckDef(each.name, _check(mapped, each.tree, names)) for each in described.checks]
    return MappedTable(replace(mapped.table, checks=tuple(checks)), positions)


def _dropped(column: schema.ColumnDef) -> schema.ColumnDef:
    """Old versions of rows keep their values, so a dropped column stays in the engine."""
    if column.is_hidden:
        return column
    return schema.ColumnDef(
        column.name, column.type, before=(column.missing_value,), stored_as=column.stored_as, is_hidden=True
    )


def _column(
    column: PgColumn, old: schema.ColumnDef | None, others: list[schema.ColumnDef], names: TypeNames
) -> schema.ColumnDef:
    type = names.type(str(column.type))
    if old is not None:
        physical, before = old.physical, old.missing_value
    else:
        physical, taken = column.name, {*_RESERVED, *(each.physical.lower() for each in others)}
        while physical.lower() in taken:  # the engine ignores case
            physical += "_"
        before = None if column.before is None else types.parser(type)(column.before)
    default = _translated(Scope(names, None, 0), column.tree) if not column.is_generated else None
    is_constant = default is not None and default.constant is not NOT_CONSTANT
    is_now = default is not None and default.parameter == 0 and type == schema.TIMESTAMPTZ
    return schema.ColumnDef(
        column.name,
        type,
        column.not_null,
        has_default=is_constant or is_now,
        default=default.constant if default and is_constant else None,
        default_is_now=is_now,
        before=(before,),
        stored_as="" if physical == column.name else physical,
        is_generated=column.is_generated,
        default_sql=column.default_sql,
    )


def _check(mapped: MappedTable, printed: str, names: OidResolver) -> str:
    """The engine knows no session, so it gets no CHECK whose meaning depends on the time zone or the DateStyle."""
    here, elsewhere = mapped.scope(names), mapped.scope(names)
    elsewhere.times = TimeSettings("Asia/Tokyo", "German, DMY")
    item = _translated(here, printed)
    return item.sql if item is not None and item == _translated(elsewhere, printed) else ""


def _translated(scope: Scope, node: Any) -> TypedExpr | None:
    with suppress(Untranslatable):
        return None if node is None else scope.translate(_parsed(node) if isinstance(node, str) else node)
    return None


def _parsed(printed: str | None) -> Any:
    return None if printed is None else tree.parse(printed, is_wrapped=False)


# -- indexes and foreign keys


def index(
    described: PgObject,
    mapped: MappedTable,
    is_stored: bool,
    names: TypeNames,
    kept: schema.TableDef | None,
    is_restore: bool,
) -> schema.TableDef:
    """An index has no rows if the table's own key serves as well, or if PostgreSQL's kind of index is not a tree. The
    rows of a `kept` index keep their form."""
    if not is_stored or not described.keys:
        return entry(described, schema.IndexDef(timing=described.timing, is_primary=described.is_primary))
    if kept and not kept.is_stored_index:  # see legacy.py
        return replace(entry(described, kept.detail), columns=kept.columns, primary_key=kept.primary_key)
    scope = mapped.scope(names)
    expressions = _parsed(described.tree) or []
    condition = _parsed(described.condition_tree)
    numbers = [int(each["varattno"]) for each in tree.walk([expressions, condition]) if each[""] == "VAR"]
    numbers += [key.number for key in described.keys if key.number]
    columns = sorted(mapped.positions.values() if 0 in numbers else {mapped.positions[number] for number in numbers})
    left = iter(expressions)
    items = [
        scope.column_at(mapped.positions[key.number]) if key.number else _translated(scope, next(left))
        for key in described.keys
    ]
    found = [_key(key, item, names) for key, item in zip(described.keys, items, strict=True)]
    for at, old in enumerate(indexes.detail_of(kept).keys if kept else ()):
        found[at] = _kept_key(described.keys[at], old, found[at])
    if (
        is_restore and described.timing != schema.IMMEDIATE
    ):  # the version that accepted such keys has compared their texts
        found = [new if _are_exact([new]) else _as_text(key) for key, new in zip(described.keys, found, strict=True)]
    is_exact = _are_exact(found)
    if not is_exact and described.timing != schema.IMMEDIATE:
        raise NotSupported("a deferrable constraint over JSONB, INTERVAL, TSQUERY, arrays or composite types")
    parts = [_translated(scope, each) for each in conjuncts(condition)]
    detail = schema.IndexDef(
        tuple(found), tuple(columns), described.is_unique, described.nulls_are_equal, is_exact, described.timing,
        described.condition, tuple([each.sql for each in parts if each]) if all(parts) else (), described.is_primary,
    )  # fmt: skip
    key = tuple(range(len(found) + 1))
    stored = indexes.columns_of(detail, mapped.table)
    return replace(entry(described, detail), columns=stored, primary_key=key, key_name=described.short_name)


def admits_duplicates(described: PgObject, names: TypeNames) -> bool:
    """Returns whether an index is unique, but the engine does not refuse a second entry with the same keys."""
    is_exact = _are_exact([_key(key, None, names) for key in described.keys])
    return described.is_unique and (described.timing != schema.IMMEDIATE or not is_exact)


def _are_exact(found: list[schema.IndexKey]) -> bool:
    return not any(key.expression.startswith(("hash_record", "0 ")) for key in found)


def _key(key: PgIndexKey, item: TypedExpr | None, names: TypeNames) -> schema.IndexKey:
    """Equal values must get equal keys. That is their text if possible, and otherwise PostgreSQL's hash."""
    type = names.type(str(key.type))
    if type in types.NATIVE.values():
        is_usable = item is not None and not item.may_fail
        type = schema.BIGINT if type == schema.INT and not key.number else type  # legacy.py relies on this
        return schema.IndexKey(
            key.sql, type, item.compared if item and is_usable else "", item.column if item and key.number else -1
        )
    if type == foreign_keys.CHARACTER or names.is_enum(str(key.type)):  # the cast drops the padding
        compared = foreign_keys.compared(item.sql, type, type) if item and key.number else ""  # for foreign keys
        return schema.IndexKey(f"({key.sql})::text", schema.TEXT, compared)
    element = type.rstrip("[]")  # an array of a domain over an array has several pairs
    if element in (*_HASHED, schema.NUMERIC, *types.FLOATS):
        return _hashed(key)
    if element == "TSQUERY":  # it has no hash function, and its equality ignores weights and prefix marks
        return _hashed(replace(key, sql=f"translate(({key.sql})::text, ':*ABCD', '')"))
    if not types.is_built_in(type):
        return schema.IndexKey(f"0 * {_UNLESS_NULL.format(key.sql)}", schema.BIGINT)
    return _as_text(key)


def _as_text(key: PgIndexKey) -> schema.IndexKey:
    return schema.IndexKey(f"({key.sql})::text", schema.TEXT)


def _kept_key(key: PgIndexKey, old: schema.IndexKey, new: schema.IndexKey) -> schema.IndexKey:
    """Older versions have hashed a CHAR, and have kept the text of a TSQUERY."""
    if types.family(old.type) == types.family(new.type):
        return new
    return _hashed(key) if old.type == schema.BIGINT else _as_text(key)


def _hashed(key: PgIndexKey) -> schema.IndexKey:
    return schema.IndexKey(f"hash_record_extended(ROW({key.sql}), 0) * {_UNLESS_NULL.format(key.sql)}", schema.BIGINT)


def foreign_key(described: PgObject, child: MappedTable, parent: MappedTable, names: TypeNames) -> schema.TableDef:
    columns = tuple([child.positions[number] for number in described.numbers])
    parents = tuple([parent.positions[number] for number in described.parent_numbers])
    for one, other in zip(columns, parents, strict=True):
        own, theirs = child.table.columns[one].type, parent.table.columns[other].type
        if not foreign_keys.can_compare(own, theirs):
            raise NotSupported(
                f"a foreign key from {types.display_name(own)} to {types.display_name(theirs)}: give both the same type"
            )
    compared_as = tuple([foreign_keys.expand_type(parent.table.columns[at].type, names.field_types) for at in parents])
    detail = schema.ForeignKeyDef(
        columns, parents, described.is_match_full, described.acts, described.timing, compared_as
    )
    return entry(described, detail)
