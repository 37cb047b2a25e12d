"""Decides whether the shards can run a statement themselves, and plans it (docs/architecture/sql.md#pushdown).

Start reading at `plan_pushdown`. The shards can run a statement over one table if all its expressions can be
translated. A write must not affect anything but its own rows: no index, foreign key, generated column or constraint
that only PostgreSQL can evaluate.

A query has three forms. *Whole* runs when one shard has all its rows. Otherwise each shard runs *partial*, and the
gateway runs *merged* over their rows. Groups that cannot span shards are computed on the shards; other groups come as
partial groups and are grouped again.

*Invariants*: *whole* gives the same rows as *partial* and *merged* together. The sort keys that the shards append to
their rows serve only the merge, and are no part of the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from msgspec.structs import replace

from nodes.sql import schema, tree
from nodes.sql.binding import MAX_KEY_BYTES, MAX_KEY_COMBINATIONS, MAX_LOCKED_KEYS, snapshot_of
from nodes.sql.catalog import Catalog
from nodes.sql.locks import LockMode, RowLocks, WaitPolicy
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.plans.pushdown import CLOCKS, MATCHES, Aggregation, InsertPlan, KeyRoute, SearchPlan, ShardSql
from nodes.sql.pushdown import operators
from nodes.sql.pushdown.expressions import (
    MAX_SQL_LENGTH,
    OidResolver,
    Scope,
    TypedExpr,
    Untranslatable,
    conjuncts,
    constant,
    joined,
    last_parameter,
    shard_sql,
)
from nodes.sql.schema import EntryKind
from nodes.sql.tree import CmdType, LimitOption, LockClauseStrength, LockWaitPolicy, Node, RTEKind
from nodes.sql.values import types
from nodes.sql.values.types import NATIVE
from txstore.protocol.requests import Value

# -- WHERE, shards and locks

Equalities = dict[int, list[TypedExpr]]
"""Maps a column's position to the constants or parameters that WHERE allows for it."""


class ConstantPool:
    """Collects the constants of a plan, which follow its parameters and the clocks in the pool (plans/)."""

    def __init__(self, parameters: int) -> None:
        self.first = parameters + CLOCKS
        self.constants: list[Value] = []

    def position(self, source: TypedExpr) -> int:
        """Returns the pool position of a parameter, or of a constant that it adds. Raises Untranslatable for anything
        else.
        """
        if not source.is_source:
            raise Untranslatable
        if source.parameter >= 0:
            return source.parameter
        self.constants.append(source.constant)
        return self.first + len(self.constants) - 1


def in_order(conditions: list[str]) -> str:
    """Returns the conjunction of the conditions, as SQL that evaluates them in this order, and stops at the first one
    that is not true. SQLite's AND promises no order.
    """
    guards = "".join(f" WHEN {condition} IS NOT 1 THEN 0" for condition in conditions)
    return f"CASE{guards} ELSE 1 END" if len(conditions) > 1 else conditions[0]


def where(scope: Scope, node: Node | None) -> tuple[str, Equalities]:
    """Returns the SQL of a WHERE clause or "", and its equalities.

    The engine evaluates conjuncts in any order, but locks cover only the equalities of the key. So a conjunct that may
    fail is evaluated only after all that cannot, or else a row that is not locked could cause an error.
    """
    equalities: Equalities = {}
    items = []
    for part in conjuncts(node):
        items.append(scope.translate(part))
        if (equality := scope.equality(part)) and equality[0].column >= 0:
            column = equality[0].column
            values = equality[1]
            if values and all(value.is_source for value in values):
                equalities[column] = min(values, equalities.get(column, values), key=len)
    safe = [item.sql for item in items if not item.may_fail]
    failing = [item.sql for item in items if item.may_fail]
    if failing:
        safe.append(in_order([*safe, *failing]))
    condition = f" WHERE {joined('AND', safe)}" if safe else ""
    if len(condition) > MAX_SQL_LENGTH:
        raise Untranslatable
    return condition, equalities


def bounds_key(scope: Scope, node: Node | None, table: schema.TableDef) -> bool:
    """Returns whether a WHERE clause compares the first column of the primary key with a value."""
    for part in conjuncts(node):
        if part[""] == "OPEXPR" and scope.names.operator(part["opno"]) in ("<", "<=", "=", ">=", ">"):
            sides = [scope.translate(argument) for argument in part["args"]]
            if [side.column for side in sides if side.uses_row] == [table.primary_key[0]]:
                return True
    return False


def route(
    table: schema.TableDef,
    equalities: Equalities,
    pool: ConstantPool,
    writes: bool,
    changed: Sequence[int] = (),
    skip_locked: bool = False,
) -> KeyRoute:
    """Chooses the nodes of the lock tree that a statement locks, and their mode.

    The statement locks the deepest nodes that it names, or their ancestors if there are too many.

    If a `changed` column belongs to the key, the row moves, so the lock covers both its old and its new key. A
    statement with `skip_locked` does not lock the range that it searches, only each row that it finds.
    """
    key = table.primary_key
    max_depth = min((key.index(column) for column in changed if column in key), default=len(key))
    depth = next((position for position, column in enumerate(key[:max_depth]) if column not in equalities), max_depth)
    while not _within_key_limit(key[:depth], equalities):
        depth -= 1
    key_columns = list(key[:depth])
    if all(column in equalities for column in table.shard_by):
        with_shard = [*key_columns, *(column for column in table.shard_by if column not in key_columns)]
        key_columns = with_shard if _within_key_limit(with_shard, equalities) else key_columns
    parts = [[pool.position(source) for source in equalities[column]] for column in key_columns]
    intention, range_mode = (LockMode.IX, LockMode.SIX) if writes else (LockMode.IS, LockMode.S)
    if depth != len(key):
        mode = intention if skip_locked else range_mode
    elif changed:
        mode = LockMode.NX  # this UPDATE keeps the key, or else `depth` would be smaller
    else:
        mode = LockMode.X if writes else LockMode.S
    return KeyRoute(key_columns, depth, parts, intention, mode, is_scan=depth == 0)


def _within_key_limit(key_columns: Sequence[int], equalities: Equalities) -> bool:
    """Returns whether these columns have few enough combinations of values. Every bind enumerates them on the event
    loop.
    """
    list_lengths = [len(equalities[column]) for column in key_columns if len(equalities[column]) > 1]
    return prod(list_lengths) <= (
        MAX_LOCKED_KEYS if len(list_lengths) < 2 else min(MAX_LOCKED_KEYS, MAX_KEY_COMBINATIONS)
    )


# -- SELECT

GATHERED = "gathered"  # the table in which the gateway merges the shards' rows
WAITS = {
    LockWaitPolicy.LockWaitBlock: WaitPolicy.WAIT,
    LockWaitPolicy.LockWaitSkip: WaitPolicy.SKIP_LOCKED,
    LockWaitPolicy.LockWaitError: WaitPolicy.NOWAIT,
}
EXCLUSIVE_STRENGTHS = (LockClauseStrength.LCS_FORNOKEYUPDATE, LockClauseStrength.LCS_FORUPDATE)


class Select:
    """Translates the clauses of a SELECT, except for FROM, WHERE and LIMIT. Raises Untranslatable.

    They run over the table's rows or, if it `is_merged`, over the partial groups of the shards. For example, the shards
    compute `avg(x)` as the `partials` `sum(x)` and `count(x)`, and the merged form divides `sum(c0)` by `sum(c1)`.

    `outputs` are the result columns. `keys` are those of GROUP BY, which become the columns k0, k1, … of the partial
    groups. `order` has the SQL and the direction of each sort key.
    """

    def __init__(self, scope: Scope, query: Node, is_merged: bool = False) -> None:
        self.scope = scope
        self.is_merged = is_merged
        self.partials: list[str] = []  # these become the columns c0, c1, …
        self.distinct: list[str] = []  # the arguments of DISTINCT aggregates become d0, d1, …
        self._aggregates = 0
        # `_rows` translates what is evaluated for each row: the keys of groups, and the arguments of aggregates.
        self._rows = Scope(scope.names, scope.table, scope.parameters)
        self._rows.joined = scope.joined
        # PostgreSQL puts the keys of GROUP BY into a last entry of the range table, to which the other clauses refer.
        self._group_source = str(len(query["rtable"] or ())) if query["hasGroupRTE"] == "true" else ""
        self.keys = (
            [self._rows.translate(key) for key in query["rtable"][-1]["groupexprs"]] if self._group_source else []
        )
        scope.override = self._grouped
        targets = query["targetList"] or []
        # A junk column is no part of the result. It only serves another clause, such as ORDER BY.
        self.outputs = [scope.translate(target["expr"]) for target in targets if target["resjunk"] == "false"]
        self.is_grouped = bool(self.keys or query["hasAggs"] == "true" or query["havingQual"])
        if not self.outputs or (self.is_grouped and not self.keys and not self._aggregates):
            raise Untranslatable  # without GROUP BY, SQLite groups rows only if the result list has an aggregate
        self.having = f" HAVING {scope.translate(query['havingQual']).sql}" if query["havingQual"] else ""
        by_reference = {target["ressortgroupref"]: target["expr"] for target in targets}
        self.order = [
            self._sort(clause, by_reference[clause["tleSortGroupRef"]]) for clause in query["sortClause"] or ()
        ]
        self.head = "SELECT DISTINCT " if query["distinctClause"] else "SELECT "
        # The engine's DISTINCT compares stored values, so it would tell the NUMERIC 1.0 from 1.00.
        if query["distinctClause"] and any(item.compared != item.sql for item in self._distinguishing()):
            raise Untranslatable

    def _distinguishing(self) -> list[TypedExpr]:
        """Returns the result columns that DISTINCT has to compare.

        It leaves out the columns of a joined table whose key is in the result. With the same key they have the same
        text, so the engine need not understand their types.
        """
        shown = {item.sql for item in self.outputs}
        determined = set[str]()
        for number, key in self.scope.joined_keys.items():
            if shown.issuperset(key):
                determined.update([column.sql for column in self.scope.joined[number]])
        return [item for item in self.outputs if item.sql not in determined]

    def _sort(self, clause: Node, node: Node) -> tuple[str, str]:
        """Returns the SQL of one sort key, and that of its direction."""
        if self.scope.names.operator(clause["sortop"]) not in ("<", ">"):
            raise Untranslatable
        item = self.scope.translate(node)
        table = self.scope.table
        if not item.collation.is_bytewise:
            raise Untranslatable
        direction = " DESC" if clause["reverse_sort"] == "true" else ""
        if table is None or item.column < 0 or not table.columns[item.column].not_null:
            direction += " NULLS FIRST" if clause["nulls_first"] == "true" else " NULLS LAST"
        return _as_key(item), direction

    def _grouped(self, node: Node) -> TypedExpr | None:
        """Translates aggregates and the keys of groups, as `Scope.override`. Returns None for other nodes."""
        if node[""] == "AGGREF":
            return self._aggregate(node)
        if node[""] == "VAR" and node["varno"] == self._group_source:
            number = int(node["varattno"]) - 1
            return (
                TypedExpr(self.keys[number].type, f"k{number}", uses_row=True) if self.is_merged else self.keys[number]
            )
        if node[""] == "VAR" and self.is_merged:
            raise Untranslatable
        return None

    def _aggregate(self, node: Node) -> TypedExpr:
        """Translates the call of an aggregate. In the merged form, it also records what the shards must send for it."""
        name = self.scope.names.function(node["aggfnoid"])
        type = NATIVE.get(int(node["aggtype"]))
        items = [self._rows.translate(argument["expr"]) for argument in node["args"] or ()] or [TypedExpr("", "*")]
        forms = operators.aggregate(name, items[0].type)
        # `agglevelsup` is not 0 for an aggregate that belongs to an outer query.
        if forms is None or type is None or node["aggorder"] or node["agglevelsup"] != "0":
            raise Untranslatable
        if name in ("min", "max") and not self.scope.input_collation(node).is_bytewise:
            raise Untranslatable
        if node["aggfilter"]:
            items[0] = self._filtered(items[0], node["aggfilter"])
        self._aggregates += 1
        whole, partials, merged = forms
        value = items[0].sql
        if node["aggdistinct"] and name not in ("min", "max"):
            if name != "count" and items[0].type not in (schema.SMALLINT, schema.INT):
                raise Untranslatable
            self.distinct.append(items[0].compared)
            value = f"DISTINCT {f'd{len(self.distinct) - 1}' if self.is_merged else items[0].compared}"
        elif self.is_merged:
            columns = [f"c{len(self.partials) + number}" for number in range(len(partials))]
            self.partials += [partial.format(value) for partial in partials]
            return TypedExpr(type, merged.format(*columns), uses_row=True, may_fail=True)
        return TypedExpr(type, whole.format(value), uses_row=True, may_fail=True)

    def _filtered(self, argument: TypedExpr, condition: Node) -> TypedExpr:
        """Returns the argument of an aggregate as NULL where its FILTER does not hold. All of them skip NULL."""
        sql = f"(CASE WHEN {self._rows.translate(condition).sql} THEN {1 if argument.sql == '*' else argument.sql} END)"
        return TypedExpr(argument.type, sql, uses_row=True, collation=argument.collation)

    def select_list(self, *more: str) -> str:
        """Returns SELECT with the result columns, followed by the expressions in `more`."""
        return self.head + ", ".join([*(item.sql for item in self.outputs), *more])

    def groups(self) -> str:
        """Returns the clauses GROUP BY and HAVING, or ""."""
        keys = self.keys
        if self.is_merged:
            keys = [TypedExpr(key.type, f"k{number}", uses_row=True) for number, key in enumerate(keys)]
        return _clause(" GROUP BY ", [_as_key(key) for key in keys]) + self.having

    def sorts(self) -> str:
        """Returns the clause ORDER BY, or ""."""
        return _clause(" ORDER BY ", [key + direction for key, direction in self.order])


def _as_key(item: TypedExpr) -> str:
    """Returns the SQL for an expression in GROUP BY or ORDER BY, wrapped in `coalesce` unless it is a plain column.

    The engine would take a constant integer for the number of a result column, and it folds `x AND 0` to one.
    """
    return item.compared if item.uses_row and "(" not in item.sql else f"coalesce({item.compared}, NULL)"


def _clause(keyword: str, items: list[str]) -> str:
    return keyword + ", ".join(items) if items else ""


def plan_select(scope: Scope, query: Node) -> SearchPlan:
    """Plans a SELECT in its three forms. Raises Untranslatable unless the shards can run it."""
    table = scope.table
    pool = ConstantPool(scope.parameters)
    condition, equalities = where(scope, query["jointree"]["quals"])
    limit_positions = _limit_positions(scope, query, pool)
    # The binder passes LIMIT and OFFSET after the parameters and the clocks.
    limits = f" LIMIT ?{pool.first + 1} OFFSET ?{pool.first + 2}" if limit_positions else ""
    select = Select(scope, query)
    tail = condition + select.groups() + select.sorts() + limits
    if table is None:
        whole = shard_sql(select.select_list() + tail)
        whole = replace(whole, snapshot=whole.current)
        return SearchPlan(None, None, pool.constants, whole, whole, limit_positions=limit_positions)
    locking = _locking(query)
    is_exclusive = bool(locking and locking.mode != LockMode.S)
    skip_locked = bool(locking and locking.wait == WaitPolicy.SKIP_LOCKED)
    is_on_one_shard = all(len(equalities.get(position, ())) == 1 for position in table.shard_by)
    if skip_locked and limit_positions and (query["limitOffset"] or not is_on_one_shard):
        raise Untranslatable  # each shard would lock rows that the statement does not return
    key_route = route(table, equalities, pool, is_exclusive, skip_locked=skip_locked)
    if key_route.is_scan and bounds_key(scope, query["jointree"]["quals"], table):
        key_route = replace(key_route, is_scan=False)
    if locking and key_route.mode == LockMode.X:
        key_route = replace(key_route, mode=locking.mode)
    keys = []  # the plan locks a full key in advance, and the shard locks other rows as it finds them
    if locking and (skip_locked or (is_exclusive and key_route.depth < len(table.primary_key))):
        keys = [table.columns[position].sql for position in table.primary_key]
        locking = RowLocks(locking.mode, locking.wait, len(keys))
    whole = _table_query(table, select.select_list(*keys), tail, condition)
    plan = SearchPlan(table, key_route, pool.constants, whole, whole, limit_positions=limit_positions, locking=locking)
    # A group can span shards unless its keys include the shard key.
    if select.is_grouped and not set(table.shard_by) <= {key.column for key in select.keys}:
        plan = _merge_groups(plan, table, Select(scope, query, is_merged=True), condition, limits)
    elif select.order or limit_positions or query["distinctClause"]:
        plan = _merge_rows(plan, table, select, condition, limits, keys)
    return replace(plan, aggregation=_aggregation(query, table, plan))


def _aggregation(query: Node, table: schema.TableDef, search: SearchPlan) -> Aggregation:
    """Returns how an index can serve the aggregates of a query, whose pushdown is `search` (gather/aggregates.py)."""
    is_grouped = query["hasAggs"] == "true" or query["groupClause"] or query["distinctClause"]
    if not is_grouped or not query["jointree"]["quals"]:
        return Aggregation.NONE
    nodes = tree.walk([query["targetList"], query["havingQual"], query["rtable"][-1].get("groupexprs")])
    used = {table.visible[int(node["varattno"]) - 1] for node in nodes if node[""] == "VAR" and node["varno"] == "1"}
    # The entries of a group may be on other shards than its rows, so the gateway must merge the groups.
    is_merged = search.names[-1:] == (MATCHES,)
    return Aggregation.OF_KEYS if is_merged and used <= set(table.primary_key) else Aggregation.OF_ROWS


def _merge_rows(
    plan: SearchPlan, table: schema.TableDef, select: Select, condition: str, limits: str, keys: list[str]
) -> SearchPlan:
    """Adds the partial and merged forms for a query whose rows the gateway only sorts, limits or makes distinct.

    The shards append the sort keys to each row, and then the `keys` by which they lock it.
    """
    head = select.select_list(*[key for key, _ in select.order], *keys)
    tail = condition + select.groups() + (select.sorts() + limits if limits else "")
    width = len(select.outputs)
    names = _names("c", width + len(select.order))
    order_by = _clause(
        " ORDER BY ", [f"c{width + number}{direction}" for number, (_, direction) in enumerate(select.order)]
    )
    query = shard_sql(f"{select.head}{', '.join(names[:width])} FROM {GATHERED}{order_by}{limits}")
    return replace(plan, partial=_table_query(table, head, tail, condition), merged=query, names=names)


def _merge_groups(plan: SearchPlan, table: schema.TableDef, merged: Select, condition: str, limits: str) -> SearchPlan:
    """Adds the partial and merged forms for a query whose groups can span shards.

    The shards also group by the arguments of DISTINCT aggregates, so that the gateway gets each of their values.
    """
    partials = merged.partials
    distinct = [f"coalesce({argument}, NULL)" for argument in merged.distinct]
    head = "SELECT " + ", ".join([*(key.sql for key in merged.keys), *distinct, *partials, "count(*)"])
    tail = condition + _clause(" GROUP BY ", [*map(_as_key, merged.keys), *distinct])
    names = (*_names("k", len(merged.keys)), *_names("d", len(distinct)), *_names("c", len(partials)), MATCHES)
    query = shard_sql(f"{merged.select_list()} FROM {GATHERED}{merged.groups()}{merged.sorts()}{limits}")
    return replace(plan, partial=_table_query(table, head, tail, condition), merged=query, names=names)


def _names(letter: str, count: int) -> tuple[str, ...]:
    return tuple([f"{letter}{number}" for number in range(count)])


def _table_query(table: schema.TableDef, head: str, tail: str, condition: str) -> ShardSql:
    """Returns `head FROM table tail`, for current rows and for a snapshot. `tail` begins with the WHERE clause
    `condition`.
    """
    start = f"{head} FROM {table.physical}"
    values = last_parameter(head + tail)
    place = (len(start), len(start) + len(condition)) if condition else (0, 0)
    return ShardSql(start + tail, f"{head} FROM {snapshot_of(table, values + 1)}{tail}", place, values)


def _limit_positions(scope: Scope, query: Node, pool: ConstantPool) -> tuple[int, int] | None:
    """Returns the pool positions of LIMIT and OFFSET (-1: absent), or None if the query has neither."""
    clauses = query["limitCount"], query["limitOffset"]
    limit, offset = (pool.position(scope.translate(node)) if node else -1 for node in clauses)
    return (limit, offset) if any(clauses) else None


def _locking(query: Node) -> RowLocks | None:
    """Returns the row locks for FOR UPDATE and the like, or None if the query has no such clause."""
    for mark in query["rowMarks"] or ():
        strength = mark["strength"]  # FOR KEY SHARE returns other columns too, so it needs S
        if strength not in EXCLUSIVE_STRENGTHS:
            mode = LockMode.S
        else:
            mode = LockMode.NX if strength == LockClauseStrength.LCS_FORNOKEYUPDATE else LockMode.X
        return RowLocks(mode, WAITS[mark["waitPolicy"]], 0, is_key_share=strength == LockClauseStrength.LCS_FORKEYSHARE)
    return None


# -- whole statements, and writes

KINDS = {
    CmdType.CMD_SELECT: PlanKind.SELECT,
    CmdType.CMD_UPDATE: PlanKind.UPDATE,
    CmdType.CMD_INSERT: PlanKind.INSERT,
    CmdType.CMD_DELETE: PlanKind.DELETE,
    CmdType.CMD_MERGE: PlanKind.MERGE,
}
EXPRESSIONS_PER_QUERY = 500  # of an INSERT, which the gateway evaluates together
PAGE_BYTES = 8_000  # a page of PostgreSQL has this much room for the values of one row

# A query with one of these fields cannot be translated.
_FLAGS = ("hasWindowFuncs", "hasTargetSRFs", "hasSubLinks", "hasDistinctOn")
_CLAUSES = ("cteList", "onConflict", "groupingSets", "setOperations", "withCheckOptions", "mergeActionList")


def plan_pushdown(
    query: Node, table: schema.TableDef | None, entries: Catalog, names: OidResolver, parameters: int
) -> SearchPlan | InsertPlan:
    """Plans a statement for the shards, from its typed tree `query`. Raises Untranslatable if they cannot run it.

    `table` is the first entry of the query's range table, which lists its relations. `parameters` is the number of its
    parameters.
    """
    kind = KINDS[query["commandType"]]
    sources = query["rtable"] or []
    allowed_kind = RTEKind.RTE_VALUES if kind == PlanKind.INSERT else RTEKind.RTE_GROUP
    other_kinds = {source["rtekind"] for source in sources[1:]} - {allowed_kind}
    if not is_plain(query) or other_kinds:
        raise Untranslatable
    if sources and (table is None or table.kind != EntryKind.TABLE or sources[0]["tablesample"]):
        raise Untranslatable
    scope = Scope(names, table, parameters)
    if kind == PlanKind.SELECT:
        return plan_select(scope, query)
    assert table is not None, "a write has a table"
    result = [scope.translate(target["expr"]).sql for target in query["returningList"] or ()]
    returning = f" RETURNING {', '.join(result)}" if result else ""
    if kind != PlanKind.DELETE and (is_checked_by_postgres(table, names.times.zone) or may_exceed_page(table)):
        raise Untranslatable
    if kind == PlanKind.INSERT:
        # A domain also validates the NULL of an omitted column, which the tree does not show.
        if table.has_hidden_key or any(needed.kind == EntryKind.DOMAIN for needed in entries.dependencies(table)):
            raise Untranslatable
        _refuse_dependents(entries, table, table.visible, as_parent=False)
        return _insert(scope, query, table, shard_sql(returning))
    return _change(scope, query, table, entries, returning)


def is_plain(query: Node) -> bool:
    """Returns whether the query has only clauses that can be translated."""
    has_others = any(query[flag] == "true" for flag in _FLAGS) or any(query[name] for name in _CLAUSES)
    return not has_others and query["limitOption"] != LimitOption.LIMIT_OPTION_WITH_TIES


def is_checked_by_postgres(table: schema.TableDef, zone: str) -> bool:
    """Returns whether writes to the table need PostgreSQL, for a generated column or a CHECK. `zone` is "" for UTC.

    The engine evaluates checks in UTC, and an older entry may have one that depends on the zone.
    """
    zoned = [column.sql for column in table.columns if zone and column.type == schema.TIMESTAMPTZ]
    if any(name in check.expression for name in zoned for check in table.checks):
        return True
    return any(column.is_generated for column in table.columns) or not all(check.expression for check in table.checks)


def may_exceed_page(table: schema.TableDef) -> bool:
    """Returns whether a row of the table may be too large for PostgreSQL.

    PostgreSQL moves long values out of a row, but what remains of very many columns may not fit on its page.
    """
    kinds = [table.columns[position].type for position in table.visible]
    narrow = (*types.STORED_AS_INTEGERS, *types.FLOATS, schema.BOOLEAN)
    native = types.NATIVE.values()
    # These are estimates of the bytes that stay in the row for a column.
    return sum([8 if kind in narrow else 24 if kind in native else 64 for kind in kinds]) > PAGE_BYTES


def _refuse_dependents(
    entries: Catalog, table: schema.TableDef, changed: list[int], as_child: bool = True, as_parent: bool = True
) -> None:
    """Raises Untranslatable if an index or a foreign key depends on one of the changed columns.

    `as_child` and `as_parent` say on which side of a foreign key the table counts.
    """
    for entry in [*entries.indexes(table), *entries.foreign_keys(table)]:
        detail = entry.detail
        if isinstance(detail, schema.IndexDef) and (
            set(detail.columns) & set(changed) or set(table.primary_key) & set(changed)
        ):
            raise Untranslatable
        if isinstance(detail, schema.ForeignKeyDef):
            # Under NOT VALID, a child must also be checked if its primary key changes (`new_children` in
            # gather/changes.py).
            checked = detail.columns + (table.primary_key if entry.may_have_orphans else ())
            sides = zip(entry.depends_on, (checked, detail.parent_columns), (as_child, as_parent), strict=True)
            if any(counts and name == table.name and set(columns) & set(changed) for name, columns, counts in sides):
                raise Untranslatable


def _may_make_long_key(table: schema.TableDef, changes: dict[int, TypedExpr]) -> bool:
    """Returns whether an UPDATE may give a row a key that is too long for an index of PostgreSQL."""
    values = [changes[position].constant if position in changes else None for position in table.unbounded_key]
    # A character takes up to four bytes. A value that is no constant may have any length.
    size = sum([4 * len(value) if isinstance(value, str | bytes) else MAX_KEY_BYTES for value in values])
    return size >= MAX_KEY_BYTES and not changes.keys().isdisjoint(table.unbounded_key)


def _change(scope: Scope, query: Node, table: schema.TableDef, entries: Catalog, returning: str) -> SearchPlan:
    """Plans an UPDATE or a DELETE. Raises Untranslatable."""
    condition, equalities = where(scope, query["jointree"]["quals"])
    changes = targets_of(scope, query, table)
    if query["commandType"] == CmdType.CMD_DELETE:
        _refuse_dependents(entries, table, list(range(len(table.columns))), as_child=False)
        head = f"DELETE FROM {table.physical}"
    else:
        _refuse_dependents(entries, table, list(changes))
        if set(changes) & set(table.shard_by) or _may_make_long_key(table, changes):
            raise Untranslatable  # the row may move to another shard, or PostgreSQL must validate its key
        head = f"UPDATE {table.physical} SET "
        head += ", ".join(f"{table.columns[position].sql} = {item.sql}" for position, item in changes.items())
    pool = ConstantPool(scope.parameters)
    key_route = route(table, equalities, pool, writes=True, changed=list(changes))
    if key_route.is_scan and bounds_key(scope, query["jointree"]["quals"], table):
        key_route = replace(key_route, is_scan=False)
    whole = shard_sql(head + condition + returning)
    if condition:
        whole = replace(whole, condition=(len(head), len(head) + len(condition)))
    return SearchPlan(table, key_route, pool.constants, whole, whole)


def targets_of(scope: Scope, query: Node, table: schema.TableDef) -> dict[int, TypedExpr]:
    """Returns the new value of each assigned column, by its position.

    PostgreSQL has added the defaults and the casts.
    """
    visible = table.visible
    return {visible[int(target["resno"]) - 1]: scope.translate(target["expr"]) for target in query["targetList"] or ()}


def _insert(scope: Scope, query: Node, table: schema.TableDef, returning: ShardSql) -> InsertPlan:
    """Plans an INSERT … VALUES.

    The gateway computes complete rows, because it needs their keys to choose the shards.
    """
    pool = ConstantPool(scope.parameters)
    computed = list[str]()
    places: dict[tuple[str, str], int] = {}

    # Equal constants and parameters share one position. Computed values get theirs below.
    def place(item: TypedExpr) -> int:
        """Returns the pool position of a value, or -n for the n-th computed one."""
        if not item.is_source:
            computed.append(item.sql)
            return -len(computed)
        if (item.type, item.sql) not in places:
            places[item.type, item.sql] = pool.position(item)
        return places[item.type, item.sql]

    rows = []
    null = constant("", None)
    # Several rows come as a VALUES entry of the range table, to whose columns the targets refer. A single row has none.
    for values in query["rtable"][1]["values_lists"] if len(query["rtable"]) > 1 else [[]]:
        scope.override = lambda node, row=values: (
            scope.translate(row[int(node["varattno"]) - 1]) if node[""] == "VAR" else None
        )  # type: ignore[misc]
        targets = targets_of(scope, query, table)
        rows.append([place(targets.get(position, null)) for position in range(len(table.columns))])
    # The computed values follow the constants, whose number is only known here.
    first = pool.first + len(pool.constants)
    rows = (
        [[first - position - 1 if position < 0 else position for position in row] for row in rows] if computed else rows
    )
    groups = [
        computed[start : start + EXPRESSIONS_PER_QUERY] for start in range(0, len(computed), EXPRESSIONS_PER_QUERY)
    ]
    return InsertPlan(table, rows, pool.constants, [shard_sql(", ".join(group)) for group in groups], returning)
