"""Decides whether the shards can run a statement themselves, and plans INSERT, UPDATE and DELETE.

They can run a statement over one table if all its expressions can be translated. A write must not affect anything but
its own rows: no index, foreign key, generated column or constraint that only PostgreSQL can evaluate.
"""

from __future__ import annotations

from nodes.sql import types
from nodes.sql.binding import MAX_KEY_BYTES
from nodes.sql.catalog import Entries
from nodes.sql.plan import Insert, Search, Texts
from nodes.sql.pushdown.expressions import Names, Scope, Typed, Untranslatable, constant, texts
from nodes.sql.pushdown.routes import Pool, route, where
from nodes.sql.pushdown.select import plan_select
from nodes.sql.schema import BOOLEAN, DOMAIN, TABLE, TIMESTAMPTZ, ForeignKey, Index, TableDef
from nodes.sql.tree import Node

KINDS = {"1": "select", "2": "update", "3": "insert", "4": "delete", "5": "merge"}  # PostgreSQL's CmdType
RELATION, VALUES, GROUP = "0", "5", "9"  # PostgreSQL's RTEKind
COMPUTED_AT_ONCE = 500
PAGE_BYTES = 8_000  # a page of PostgreSQL has this much room for the values of one row

_FLAGS = ("hasWindowFuncs", "hasTargetSRFs", "hasSubLinks", "hasDistinctOn")
_CLAUSES = ("cteList", "onConflict", "groupingSets", "setOperations", "withCheckOptions", "mergeActionList")


def plan_fast(query: Node, table: TableDef | None, entries: Entries, names: Names, parameters: int) -> Search | Insert:
    """`table` is the first entry of the query's range table. Raises Untranslatable if the shards cannot run it."""
    kind, sources = KINDS[query["commandType"]], query["rtable"] or []
    others = {source["rtekind"] for source in sources[1:]} - {VALUES if kind == "insert" else GROUP}
    is_plain = not any(query[flag] == "true" for flag in _FLAGS) and not any(query[name] for name in _CLAUSES)
    if not is_plain or others or query["limitOption"] == "1":
        raise Untranslatable
    if sources and (table is None or table.kind != TABLE or sources[0]["tablesample"]):
        raise Untranslatable
    scope = Scope(names, table, parameters)
    if kind == "select":
        return plan_select(scope, query)
    assert table is not None, "a write has a table"
    result = [scope.translate(target["expr"]).sql for target in query["returningList"] or ()]
    returning = f" RETURNING {', '.join(result)}" if result else ""
    if kind != "delete" and (_is_checked_by_postgres(table, names.times.zone) or may_exceed_page(table)):
        raise Untranslatable
    if kind == "insert":
        # A domain also judges the NULL of an omitted column, which the tree does not show.
        if table.has_hidden_key or any(each.kind == DOMAIN for each in entries.needs(table)):
            raise Untranslatable
        _refuse_ties(entries, table, table.visible, as_parent=False)
        return _insert(scope, query, table, texts(returning))
    return _change(scope, query, table, entries, returning)


def _is_checked_by_postgres(table: TableDef, zone: str) -> bool:
    """The engine evaluates checks in UTC, and an older entry may have one that depends on the zone."""
    zoned = [column.sql for column in table.columns if zone and column.type == TIMESTAMPTZ]
    if any(name in check.expression for name in zoned for check in table.checks):
        return True
    return any(column.is_generated for column in table.columns) or not all(check.expression for check in table.checks)


def may_exceed_page(table: TableDef) -> bool:
    """PostgreSQL moves long values out of a row, but what remains of very many columns may not fit on its page."""
    kinds = [table.columns[at].type for at in table.visible]
    narrow, native = (*types.STORED_AS_INTEGERS, *types.FLOATS, BOOLEAN), types.NATIVE.values()
    return sum([8 if each in narrow else 24 if each in native else 64 for each in kinds]) > PAGE_BYTES


def _refuse_ties(
    entries: Entries, table: TableDef, changed: list[int], as_child: bool = True, as_parent: bool = True
) -> None:
    """Raises Untranslatable if an index or a foreign key depends on one of the changed columns."""
    for entry in [*entries.indexes(table), *entries.foreign_keys(table)]:
        detail = entry.detail
        if isinstance(detail, Index) and (set(detail.columns) & set(changed) or set(table.primary_key) & set(changed)):
            raise Untranslatable
        if isinstance(detail, ForeignKey):
            sides = zip(entry.needs, (detail.columns, detail.parent_columns), (as_child, as_parent), strict=True)
            if any(counts and name == table.name and set(columns) & set(changed) for name, columns, counts in sides):
                raise Untranslatable


def _may_make_long_key(table: TableDef, changes: dict[int, Typed]) -> bool:
    values = [changes[at].constant if at in changes else None for at in table.unbounded_key]
    size = sum([4 * len(each) if isinstance(each, str | bytes) else MAX_KEY_BYTES for each in values])
    return size >= MAX_KEY_BYTES and not changes.keys().isdisjoint(table.unbounded_key)


def _change(scope: Scope, query: Node, table: TableDef, entries: Entries, returning: str) -> Search:
    condition, equalities = where(scope, query["jointree"]["quals"])
    changes = _targets(scope, query, table)
    if KINDS[query["commandType"]] == "delete":
        _refuse_ties(entries, table, list(range(len(table.columns))), as_child=False)
        head = f"DELETE FROM {table.physical}"
    else:
        _refuse_ties(entries, table, list(changes))
        if set(changes) & set(table.shard_by) or _may_make_long_key(table, changes):
            raise Untranslatable  # the row may move to another shard, or PostgreSQL must judge its key
        head = f"UPDATE {table.physical} SET "
        head += ", ".join(f"{table.columns[at].sql} = {item.sql}" for at, item in changes.items())
    pool = Pool(scope.parameters)
    way = route(table, equalities, pool, writes=True, changed=list(changes))
    whole = texts(head + condition + returning)
    whole.condition = (len(head), len(head) + len(condition)) if condition else (0, 0)
    return Search(table, way, pool.constants, whole, whole)


def _targets(scope: Scope, query: Node, table: TableDef) -> dict[int, Typed]:
    """Returns the new value of each column. PostgreSQL has added the defaults and the casts."""
    visible = table.visible
    return {visible[int(each["resno"]) - 1]: scope.translate(each["expr"]) for each in query["targetList"] or ()}


def _insert(scope: Scope, query: Node, table: TableDef, returning: Texts) -> Insert:
    """The gateway computes complete rows, because it needs their keys to choose the shards."""
    pool, computed = Pool(scope.parameters), list[str]()
    places: dict[tuple[str, str], int] = {}

    def place(item: Typed) -> int:
        if not item.is_source:
            computed.append(item.sql)
            return -len(computed)
        if (item.type, item.sql) not in places:
            places[item.type, item.sql] = pool.position(item)
        return places[item.type, item.sql]

    rows, null = [], constant("", None)
    for values in query["rtable"][1]["values_lists"] if len(query["rtable"]) > 1 else [[]]:
        scope.special = lambda node, row=values: (
            scope.translate(row[int(node["varattno"]) - 1]) if node[""] == "VAR" else None
        )  # type: ignore[misc]
        given = _targets(scope, query, table)
        rows.append([place(given.get(at, null)) for at in range(len(table.columns))])
    first = pool.first + len(pool.constants)
    rows = [[first - at - 1 if at < 0 else at for at in row] for row in rows] if computed else rows
    groups = [computed[at : at + COMPUTED_AT_ONCE] for at in range(0, len(computed), COMPUTED_AT_ONCE)]
    return Insert(table, rows, pool.constants, [texts(", ".join(group)) for group in groups], returning)
