"""Turns the embedded database's description of an object (nodes/postgres/setup/) into an entry of the catalog.

The entries that are made here have no id and no version yet. diff.py calls `table`, `index`, `foreign_key` and `entry`.

PostgreSQL knows a column by its *number*, which counts from 1. An entry knows it by its *position*, which counts from 0
and includes hidden columns. A `tree` is a printed expression (nodes/sql/tree.py).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from nodes.sql import keys, schema, tree
from nodes.sql.gather import indexes, tokens
from nodes.sql.pushdown.expressions import (
    CLOCK_POSITIONS,
    NOT_CONSTANT,
    OidResolver,
    Scope,
    TypedExpr,
    Untranslatable,
    conjuncts,
    folding,
)
from nodes.sql.schema import ConstraintTiming, EntryKind, OnCommit, TokenKind
from nodes.sql.values import collations, foreign_keys, types
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.lexer import tokenize
from txstore.protocol.requests import TimeSettings
from txstore.protocol.roles import NO_GRANTS, Privileges

MAX_COLUMNS = 1_000  # including hidden ones; the engine packs a row with one call
PLACEHOLDER_COLUMNS = (schema.ColumnDef("one", schema.BIGINT, True), schema.ColumnDef("next", schema.BIGINT, True))
"""Entries without rows have these columns, and never use them."""

# Equal values of these types can have different texts, so an index stores their hashes.
_HASHED = ("JSONB", "INTERVAL", "CHARACTER", "NUMRANGE", "NUMMULTIRANGE")
# This factor is NULL if the value is, and otherwise 1. Unlike IS NULL, it takes a row of NULLs for a value.
_UNLESS_NULL = "CASE WHEN num_nulls({}) = 0 THEN 1 END"

_TOKEN_KINDS = {
    "array_ops": TokenKind.ARRAY,
    "jsonb_ops": TokenKind.JSON,
    "jsonb_path_ops": TokenKind.JSON,
    "gin_hstore_ops": TokenKind.HSTORE,
    "tsvector_ops": TokenKind.LEXEMES,
    "gin_trgm_ops": TokenKind.TRIGRAMS,
}  # by the names of the operator classes of GIN; all others are those of btree_gin
# Equal values of these types get the same token from their texts, whatever a session's settings other than for times.
_TOKEN_ELEMENTS = (*types.INTEGERS, *types.TEXTS, *types.DATETIMES, schema.NUMERIC, schema.BOOLEAN, schema.UUID)

# No stored column may have these names. The engine adds the first two itself, and SQLite renames the others in a
# subquery.
_RESERVED = ("_ts", "_end", "true", "false")


class TypeNames(OidResolver, Protocol):
    """Also looks up types: the store's name of the type with an id, and the types of a composite type's fields."""

    def type(self, id: str) -> str: ...
    def is_enum(self, id: str) -> bool: ...
    def field_types(self, type: str) -> list[str]: ...


class PgColumn(msgspec.Struct):
    """Holds PostgreSQL's description of a column.

    `type` is an id, and `sql` is the column's part of CREATE TABLE. `tree` is that of the default. `before` is the text
    of the value in rows which are older than the column.
    """

    number: int
    name: str
    type: int
    declared: str
    not_null: bool
    is_generated: bool
    is_stored: bool
    default_sql: str
    sql: str
    comment: str
    tree: str | None
    before: str | None
    folded_by: str | None = None  # the id of its collation, if that is nondeterministic
    has_domain_default: bool = False


class PgCheck(msgspec.Struct):
    """Describes a CHECK, or a NOT NULL that is NOT VALID. Unless it `is_validated`, stored rows may violate it, so the
    engine must not know it. The table's `script` then adds it, because CREATE TABLE ignores NOT VALID."""

    id: int
    name: str
    sql: str
    tree: str
    is_validated: bool


class PgComparison(msgspec.Struct):
    """Says as which type and under which collation a key is compared. Both are ids."""

    type: str
    collation: str
    is_equality: bool = True  # an exclusion constraint also has other operators
    has_folded_part: bool = False  # only for foreign keys

    def folding(self, names: OidResolver) -> str:
        """Returns the folding under which the key's values are equal, or "" (values/collations.py)."""
        return folding(names, self.type, self.collation)


class PgIndexKey(msgspec.Struct):
    """Holds PostgreSQL's description of one key of an index. `number` is that of the table's column, or 0 for an
    expression. A key of a GIN index has its `operator_class`, and the id of the type of its `element`s.
    """

    number: int
    sql: str
    type: int
    comparison: PgComparison
    operator_class: str = ""
    element: int = 0


class PgObject(msgspec.Struct):
    """Holds PostgreSQL's description of an object of any kind. The later fields serve only some kinds.

    The ids in `tables` begin with the table of an index or a trigger, or are the child and the parent of a foreign key.
    `dependency_names` has the names of `tables`, and then of `depends_on`. `unsupported` names a feature that the store
    does not have.
    """

    kind: EntryKind = EntryKind.OTHER
    name: str = ""
    short_name: str = ""
    sql_name: str = ""
    script: str = ""
    unsupported: str = msgspec.field(default="", name="refused")
    tables: list[int] = []
    depends_on: list[int] = msgspec.field(default_factory=list, name="needs")
    dependency_names: list[str] = []
    timing: ConstraintTiming = ConstraintTiming.IMMEDIATE
    privileges: Privileges = NO_GRANTS
    # For tables. A rewrite gives a table another `filenode`, and so does REINDEX to an index that may call a routine.
    filenode: int = msgspec.field(default=0, name="file")
    columns: list[PgColumn] = []
    checks: list[PgCheck] = []
    query: str = ""  # of a materialized view
    is_populated: bool = True
    on_commit: OnCommit = OnCommit.PRESERVE_ROWS  # PostgreSQL does not know this one
    # For indexes. If an index may refuse a value, `using` has its definition from the word USING on.
    using: str = ""
    keys: list[PgIndexKey] = []
    tree: str | None = None
    condition: str = ""
    condition_tree: str | None = None
    checked_types: tuple[str, ...] = ()
    is_unique: bool = False
    is_primary: bool = False
    is_exclusion: bool = False
    nulls_are_equal: bool = False
    # For foreign keys.
    comparisons: list[PgComparison] = []
    numbers: list[int] = []
    parent_numbers: list[int] = []
    is_match_full: bool = False
    is_validated: bool = True
    has_action: bool = msgspec.field(default=False, name="acts")
    is_child_disabled: bool = False
    is_parent_disabled: bool = False
    # For functions; see `txstore_describe_routine`.
    body: str = ""
    overloads: bool = False  # a built-in function or one of an extension has its name
    # For extensions: the names of their functions that are not built in.
    members: list[str] = []
    # For sequences. The options are the start, the increment, the minimum, the maximum and the cache.
    seq_options: list[int] = msgspec.field(default_factory=list, name="counter")
    restart: int | None = None
    # For enums and domains. Labels and constraints go by the embedded database's ids.
    labels: dict[str, str] = {}
    constraints: list[int] = []


class MappedTable(msgspec.Struct):
    """Holds a table's entry, and the position of each column by PostgreSQL's number."""

    table: schema.TableDef
    positions: dict[int, int]

    def scope(self, names: OidResolver, parameters: int = -1) -> Scope:
        """Returns the scope that translates stored expressions over the table, whose numbers also count dropped
        columns.
        """
        scope = Scope(names, self.table, parameters)
        scope.visible = [self.positions.get(number, -1) for number in range(1, max(self.positions, default=0) + 1)]
        return scope


def entry(obj: PgObject, detail: Any = None) -> schema.TableDef:
    """Returns an entry with the object's names, script, dependencies and privileges, and with PLACEHOLDER_COLUMNS."""
    return schema.TableDef(
        0, obj.name, 0, 1, PLACEHOLDER_COLUMNS, (0,), (0,), (), obj.kind, obj.short_name,
        obj.sql_name, obj.script, tuple(obj.dependency_names), detail, privileges=obj.privileges, is_old=False,
    )  # fmt: skip


# -- tables


def storable_key(primary: PgObject | None, names: TypeNames) -> list[int]:
    """Returns the numbers of the columns by which the engine keeps the rows, or [] if they need a hidden key."""
    if primary is None or primary.timing != ConstraintTiming.IMMEDIATE or primary.is_exclusion:
        return []
    is_storable = all(
        names.type(str(key.type)) in keys.TYPES and not key.comparison.folding(names) for key in primary.keys
    )
    return [key.number for key in primary.keys] if is_storable else []


def table(obj: PgObject, key: list[int], previous: MappedTable | None, names: TypeNames) -> MappedTable:
    """Returns the entry of a table or a materialized view. Raises BadRequest if it has too many columns.

    `key` is the result of `storable_key`. If the rows stay where they are, `previous` is the old entry, whose stored
    columns keep their positions.
    """
    # Every old column counts as dropped, until the loop below finds it again.
    columns = [] if previous is None else [_dropped(stored) for stored in previous.table.columns]
    positions = {}
    if previous is None and not key:
        columns.append(schema.ColumnDef("_row", schema.BYTEA, not_null=True, is_hidden=True))
    for column in obj.columns:
        if previous is None or column.number not in previous.positions:
            positions[column.number] = len(columns)
            columns.append(_column(column, None, columns, names))
        else:
            position = positions[column.number] = previous.positions[column.number]
            columns[position] = _column(column, previous.table.columns[position], columns, names)
    if len(columns) > MAX_COLUMNS:
        raise BadRequest(f"tables can have at most {MAX_COLUMNS} columns", sqlstate="54011")
    primary_key = tuple([positions[number] for number in key]) or (0,)
    validated = [check.sql for check in obj.checks if check.is_validated]
    parts = ", ".join([*(column.sql for column in obj.columns), *validated])
    rest = obj.script + "".join([column.comment for column in obj.columns])
    bare_entry = entry(obj, None if obj.on_commit == OnCommit.PRESERVE_ROWS else schema.OnCommitDef(obj.on_commit))
    script = f"CREATE TABLE {obj.sql_name} ({parts}){rest}"
    if obj.query:
        bare_entry = entry(obj, schema.MaterializedViewDef(obj.is_populated))
        script = f"CREATE MATERIALIZED VIEW {obj.sql_name} AS {obj.query} WITH NO DATA{rest}{refresh_sql(bare_entry)}"
    mapped = MappedTable(replace(bare_entry, columns=tuple(columns), primary_key=primary_key, script=script), positions)
    checks = [
        schema.CheckDef(check.name, _check(mapped, check.tree, names) if check.is_validated else "")
        for check in obj.checks
    ]
    return MappedTable(replace(mapped.table, checks=tuple(checks)), positions)


def refresh_sql(view: schema.TableDef) -> str:
    """Returns the end of the script of a materialized view that is populated, or else ""."""
    return f"; REFRESH MATERIALIZED VIEW {view.sql_name}" if view.detail == schema.MaterializedViewDef(True) else ""


def _dropped(column: schema.ColumnDef) -> schema.ColumnDef:
    """Returns the column as a hidden one. Old versions of rows keep their values, so a dropped column stays in the
    engine.
    """
    if column.is_hidden:
        return column
    return schema.ColumnDef(
        column.name, column.type, before=(column.missing_value,), stored_as=column.stored_as, is_hidden=True
    )


def _column(
    column: PgColumn, old: schema.ColumnDef | None, others: list[schema.ColumnDef], names: TypeNames
) -> schema.ColumnDef:
    """Returns the definition of a column.

    It keeps the engine's name of `old`, or else gets one that the `others` lack.
    """
    type = names.type(str(column.type))
    if old is not None:
        physical = old.physical
        before = old.missing_value
    else:
        physical = column.name
        taken = {*_RESERVED, *(other_column.physical.lower() for other_column in others)}
        while physical.lower() in taken:  # the engine ignores case
            physical += "_"
        before = None if column.before is None else types.parser(type)(column.before)
    default = _translated(Scope(names, None, 0), column.tree) if not column.is_generated else None
    is_constant = default is not None and default.constant is not NOT_CONSTANT
    is_now = default is not None and default.parameter == CLOCK_POSITIONS["now"] and type == schema.TIMESTAMPTZ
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
        is_stored=column.is_stored,
        default_sql=column.default_sql,
    )


def _check(mapped: MappedTable, printed: str, names: OidResolver) -> str:
    """Returns the engine's SQL for the printed tree of a CHECK, or "" if only PostgreSQL can evaluate it.

    The engine knows no session, so it gets no CHECK whose meaning depends on the time zone or the DateStyle. To find
    out, this translates the CHECK again under arbitrary other settings, and compares the results.
    """
    default_scope = mapped.scope(names)
    other_scope = mapped.scope(names)
    other_scope.times = TimeSettings("Asia/Tokyo", "German, DMY")
    item = _translated(default_scope, printed)
    return item.sql if item is not None and item == _translated(other_scope, printed) else ""


def _translated(scope: Scope, node: Any) -> TypedExpr | None:
    """Translates a node or a printed tree. Returns None if there is none, or if the engine cannot evaluate it."""
    with suppress(Untranslatable):
        return None if node is None else scope.translate(_parsed(node) if isinstance(node, str) else node)
    return None


def _parsed(printed: str | None) -> Any:
    return None if printed is None else tree.parse(printed, is_wrapped=False)


# -- indexes and foreign keys


def index(
    obj: PgObject,
    mapped: MappedTable,
    is_stored: bool,
    names: TypeNames,
    existing: schema.TableDef | None,
    is_restore: bool,
) -> schema.TableDef:
    """Returns the entry of an index of the table `mapped`. Raises NotSupported for some deferrable constraints.

    An index has no rows if the table's own key serves as well (`is_stored` is False), or if PostgreSQL's kind of index
    is none of B-tree, hash and GIN. The rows of an `existing` index keep their form.
    """
    if not is_stored or not obj.keys:
        return entry(obj, schema.IndexDef(timing=obj.timing, is_primary=obj.is_primary))
    if existing and not existing.is_stored_index:  # it stays without rows, because no pass would fill it
        return replace(entry(obj, existing.detail), columns=existing.columns, primary_key=existing.primary_key)
    scope = mapped.scope(names)
    expressions = _parsed(obj.tree) or []
    condition = _parsed(obj.condition_tree)
    numbers = [int(node["varattno"]) for node in tree.walk([expressions, condition]) if node[""] == "VAR"]
    numbers += [key.number for key in obj.keys if key.number]
    # The number 0 is the whole row.
    columns = sorted(mapped.positions.values() if 0 in numbers else {mapped.positions[number] for number in numbers})
    has_old_keys = existing is not None and existing.has_old_keys
    if obj.keys[0].operator_class:
        token_keys = tuple([_token_key(key, mapped, names) for key in obj.keys])
        detail = schema.IndexDef(token_keys, tuple(columns), condition=obj.condition, checked_types=obj.checked_types)
        return replace(indexes.laid_out(entry(obj, detail), mapped.table), has_old_keys=has_old_keys)
    remaining = iter(expressions)
    items = [
        scope.column_at(mapped.positions[key.number]) if key.number else _translated(scope, next(remaining))
        for key in obj.keys
    ]
    index_keys = _keys(obj, items, names, existing, is_restore)
    is_lossless = _are_exact(index_keys) and not obj.is_exclusion
    parts = [_translated(scope, conjunct) for conjunct in conjuncts(condition)]
    detail = schema.IndexDef(
        tuple(index_keys), tuple(columns), obj.is_unique, obj.nulls_are_equal, is_lossless, obj.timing,
        obj.condition, tuple([part.sql for part in parts if part]) if all(parts) else (), obj.is_primary,
        obj.is_exclusion, obj.checked_types,
    )  # fmt: skip
    stored = indexes.laid_out(entry(obj, detail), mapped.table)
    return replace(stored, key_name=obj.short_name, has_old_keys=has_old_keys)


def lacks_entries(entry: schema.TableDef) -> bool:
    """Returns whether this is a GIN index without entries, as the versions before 0.6.0 have stored them all."""
    if entry.kind != EntryKind.INDEX or entry.is_stored_index or entry.job_id or " USING gin " not in entry.script:
        return False
    words = [token.text for token in tokenize(entry.script)]
    return "using" in words and words[words.index("using") + 1] == "gin"


def _token_key(key: PgIndexKey, mapped: MappedTable, names: TypeNames) -> schema.IndexKey:
    """Chooses the tokens for one key of a GIN index."""
    kind = _TOKEN_KINDS.get(key.operator_class, TokenKind.SCALAR)
    if kind in (TokenKind.ARRAY, TokenKind.SCALAR):
        element = str(key.element)
        kind = kind if names.type(element) in _TOKEN_ELEMENTS or names.is_enum(element) else TokenKind.NONE
    printed = tokens.printed_sql(kind, key.sql)
    column = mapped.positions[key.number] if key.number and printed == key.sql else -1
    return schema.IndexKey(printed, schema.TEXT, column=column, tokens=schema.KeyTokens(kind, key.sql))


def _keys(
    obj: PgObject, items: list[TypedExpr | None], names: TypeNames, existing: schema.TableDef | None, is_restore: bool
) -> list[schema.IndexKey]:
    """Returns the keys that the index stores. `items` has the engine's expression for each of PostgreSQL's keys, or
    None.

    An exclusion constraint stores only the keys that it compares by equality. Without any, it has the same key for all
    rows.
    """
    pairs = [(key, item) for key, item in zip(obj.keys, items, strict=True) if key.comparison.is_equality]
    index_keys = [_key(key, item, names) for key, item in pairs]
    for position, old in enumerate(indexes.detail_of(existing).keys if existing and pairs else ()):
        key, item = pairs[position]
        index_keys[position] = (
            _folded(key, item, old.folding) if old.folding else _compatible_key(key, old, index_keys[position])
        )
    if obj.is_exclusion or obj.timing == ConstraintTiming.IMMEDIATE or _are_exact(index_keys):
        return index_keys or [schema.IndexKey("0", schema.BIGINT)]
    # Only an older version has accepted such a deferrable constraint. It compared the texts, and so does its restore.
    if is_restore:
        return [new if _are_exact([new]) else _as_text(key) for key, new in zip(obj.keys, index_keys, strict=True)]
    raise NotSupported("a deferrable constraint over JSONB, INTERVAL, TSQUERY, arrays or composite types")


def admits_duplicates(obj: PgObject, names: TypeNames) -> bool:
    """Returns whether an index is unique, but the engine does not refuse a second entry with the same keys."""
    is_lossless = not obj.is_exclusion and _are_exact([_key(key, None, names) for key in obj.keys])
    return obj.is_unique and (obj.timing != ConstraintTiming.IMMEDIATE or not is_lossless)


def _are_exact(index_keys: list[schema.IndexKey]) -> bool:
    """Returns whether different values get different keys (`IndexDef.is_lossless`).

    That is not so for the keys from `_hashed` and `_constant`, which it recognizes by the start of their expressions.
    """
    return not any(key.expression.startswith(("hash_record", "0 ")) for key in index_keys)


def _key(key: PgIndexKey, item: TypedExpr | None, names: TypeNames) -> schema.IndexKey:
    """Chooses how the index stores one key.

    Equal values must get equal keys. The key is the value itself for a type of the engine. For others it is their text
    if possible, and otherwise PostgreSQL's hash, or a constant.
    """
    type = names.type(str(key.type))
    if folding := key.comparison.folding(names):
        if type.endswith("[]"):
            return _constant(key)
        return _folded(key, None if type == foreign_keys.CHARACTER else item, folding)
    if type in types.NATIVE.values():
        is_usable = item is not None and not item.may_fail and item.collation.is_deterministic
        # nodes/runtime/upgrade.py recognizes the faulty hash indexes of old versions by an expression of the type INT.
        # So new ones record BIGINT, which is encoded alike.
        type = schema.BIGINT if type == schema.INT and not key.number else type
        return schema.IndexKey(
            key.sql, type, item.compared if item and is_usable else "", item.column if item and key.number else -1
        )
    if type == foreign_keys.CHARACTER or names.is_enum(str(key.type)) or names.extension_type(str(key.type)):
        # The cast drops the padding of a CHAR.
        compared = foreign_keys.compared(item.sql, type, type) if item and key.number else ""  # for foreign keys
        return schema.IndexKey(f"({key.sql})::text", schema.TEXT, compared)
    element = type.rstrip("[]")  # an array of a domain over an array has several pairs
    if element in (*_HASHED, schema.NUMERIC, *types.FLOATS):
        return _hashed(key)
    if element == "TSQUERY":  # it has no hash function, and its equality ignores weights and prefix marks
        return _hashed(replace(key, sql=f"translate(({key.sql})::text, ':*ABCD', '')"))
    return _as_text(key) if types.is_built_in(type) else _constant(key)


def _constant(key: PgIndexKey) -> schema.IndexKey:
    """Returns a key that is the same for all values but NULL, so that PostgreSQL must compare all rows."""
    return schema.IndexKey(f"0 * {_UNLESS_NULL.format(key.sql)}", schema.BIGINT)


def _folded(key: PgIndexKey, item: TypedExpr | None, folding: str) -> schema.IndexKey:
    compared = collations.folded_sql(folding, item.sql) if item and key.number else ""
    return replace(_as_text(key), compared=compared, folding=folding)


def _as_text(key: PgIndexKey) -> schema.IndexKey:
    return schema.IndexKey(f"({key.sql})::text", schema.TEXT)


def _compatible_key(key: PgIndexKey, old: schema.IndexKey, new: schema.IndexKey) -> schema.IndexKey:
    """Returns `new`, unless the existing entries store the key in another form. Then it returns a key of that form.

    Older versions have hashed a CHAR, and have kept the text of a TSQUERY.
    """
    if types.family(old.type) == types.family(new.type):
        return new
    return _hashed(key) if old.type == schema.BIGINT else _as_text(key)


def _hashed(key: PgIndexKey) -> schema.IndexKey:
    return schema.IndexKey(f"hash_record_extended(ROW({key.sql}), 0) * {_UNLESS_NULL.format(key.sql)}", schema.BIGINT)


def foreign_key(obj: PgObject, child: MappedTable, parent: MappedTable, names: TypeNames) -> schema.TableDef:
    """Returns the entry of a foreign key. Raises NotSupported if the shards cannot compare its columns."""
    columns = tuple([child.positions[number] for number in obj.numbers])
    parents = tuple([parent.positions[number] for number in obj.parent_numbers])
    compared_as = tuple(
        _compared_as(
            child.table.columns[child_column].type, parent.table.columns[parent_column].type, comparison, names
        )
        for child_column, parent_column, comparison in zip(columns, parents, obj.comparisons, strict=True)
    )
    detail = schema.ForeignKeyDef(
        columns,
        parents,
        obj.is_match_full,
        obj.has_action and not obj.is_parent_disabled,
        obj.timing,
        compared_as,
        obj.is_child_disabled,
        obj.is_parent_disabled,
    )
    return entry(obj, detail)


def _compared_as(child: str, parent: str, comparison: PgComparison, names: TypeNames) -> str:
    """Returns an item of `ForeignKeyDef.compared_as` for columns with the types `child` and `parent`. Raises
    NotSupported.
    """
    feature = f"a foreign key from {types.display_name(child)} to {types.display_name(parent)}"
    if not foreign_keys.can_compare(child, parent):
        raise NotSupported(f"{feature}: give both the same type")
    if not comparison.has_folded_part:
        return foreign_keys.expand_type(parent, names.field_types)
    if not names.extension_type(comparison.type) and not {child, parent} <= set(types.TEXTS):
        raise NotSupported(f"{feature} with CITEXT or a nondeterministic collation: use a plain TEXT or CITEXT")
    return comparison.folding(names)
