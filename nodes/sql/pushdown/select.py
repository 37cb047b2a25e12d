"""Plans a SELECT over one table, on one shard or several (docs/architecture/8-sql.md).

A query has three forms. *Whole* runs when one shard has all its rows. Otherwise each shard runs *partial*, and the
gateway runs *merged* over their rows. Groups that cannot span shards are computed on the shards; other groups come as
partial groups and are grouped again.

*Invariants*: all forms give the same rows. Hidden columns carry sort keys and never leave the merge.
"""

from __future__ import annotations

from nodes.sql.binding import snapshot_of
from nodes.sql.plan import Search, Texts
from nodes.sql.pushdown import operators
from nodes.sql.pushdown.expressions import Scope, Typed, Untranslatable, last_parameter, texts
from nodes.sql.pushdown.routes import Pool, route, where
from nodes.sql.schema import NOWAIT, SKIP_LOCKED, WAIT, RowLocks, TableDef
from nodes.sql.tree import Node
from nodes.sql.types import INTEGERS, NATIVE

GATHERED = "gathered"
WAITS = {"0": WAIT, "1": SKIP_LOCKED, "2": NOWAIT}  # PostgreSQL's LockWaitPolicy
FOR_UPDATE = 3  # PostgreSQL's LockClauseStrength, from which on a lock is exclusive


class _Select:
    """Translates the clauses over the table's rows or, if it `is_merged`, over the partial groups of the shards."""

    def __init__(self, scope: Scope, query: Node, is_merged: bool = False) -> None:
        self.scope, self.is_merged = scope, is_merged
        self.partials: list[str] = []  # these become the columns c0, c1, …
        self.distinct: list[str] = []  # the arguments of DISTINCT aggregates become d0, d1, …
        self._aggregates = 0
        self._rows = Scope(scope.names, scope.table, scope.parameters)
        self._group_source = str(len(query["rtable"] or ())) if query["hasGroupRTE"] == "true" else ""
        self.keys = (
            [self._rows.translate(key) for key in query["rtable"][-1]["groupexprs"]] if self._group_source else []
        )
        scope.special = self._grouped
        targets = query["targetList"] or []
        self.outputs = [scope.translate(each["expr"]) for each in targets if each["resjunk"] == "false"]
        self.is_grouped = bool(self.keys or query["hasAggs"] == "true" or query["havingQual"])
        if not self.outputs or (self.is_grouped and not self.keys and not self._aggregates):
            raise Untranslatable  # the engine makes one group only for an aggregate in the result list
        self.having = f" HAVING {scope.translate(query['havingQual']).sql}" if query["havingQual"] else ""
        by_reference = {each["ressortgroupref"]: each["expr"] for each in targets}
        self.order = [self._sort(each, by_reference[each["tleSortGroupRef"]]) for each in query["sortClause"] or ()]
        self.head = "SELECT DISTINCT " if query["distinctClause"] else "SELECT "
        if query["distinctClause"] and any(item.compared != item.sql for item in self.outputs):
            raise Untranslatable

    def _sort(self, clause: Node, node: Node) -> tuple[str, str]:
        if self.scope.names.operator(clause["sortop"]) not in "<>":
            raise Untranslatable
        item, table = self.scope.translate(node), self.scope.table
        way = " DESC" if clause["reverse_sort"] == "true" else ""
        if table is None or item.column < 0 or not table.columns[item.column].not_null:
            way += " NULLS FIRST" if clause["nulls_first"] == "true" else " NULLS LAST"
        return _as_key(item), way

    def _grouped(self, node: Node) -> Typed | None:
        if node[""] == "AGGREF":
            return self._aggregate(node)
        if node[""] == "VAR" and node["varno"] == self._group_source:
            at = int(node["varattno"]) - 1
            return Typed(self.keys[at].type, f"k{at}", uses_row=True) if self.is_merged else self.keys[at]
        if node[""] == "VAR" and self.is_merged:
            raise Untranslatable
        return None

    def _aggregate(self, node: Node) -> Typed:
        name, type = self.scope.names.function(node["aggfnoid"]), NATIVE.get(int(node["aggtype"]))
        items = [self._rows.translate(each["expr"]) for each in node["args"] or ()] or [Typed("", "*")]
        forms = operators.aggregate(name, items[0].type)
        if forms is None or type is None or node["aggorder"] or node["aggfilter"] or node["agglevelsup"] != "0":
            raise Untranslatable
        self._aggregates += 1
        whole, partials, merged = forms
        value = items[0].sql
        if node["aggdistinct"] and name not in ("min", "max"):
            if name != "count" and items[0].type not in INTEGERS[:2]:
                raise Untranslatable
            self.distinct.append(items[0].compared)
            value = f"DISTINCT {f'd{len(self.distinct) - 1}' if self.is_merged else items[0].compared}"
        elif self.is_merged:
            columns = [f"c{len(self.partials) + at}" for at in range(len(partials))]
            self.partials += [partial.format(value) for partial in partials]
            return Typed(type, merged.format(*columns), uses_row=True, may_fail=True)
        return Typed(type, whole.format(value), uses_row=True, may_fail=True)

    def listed(self, *more: str) -> str:
        return self.head + ", ".join([*(item.sql for item in self.outputs), *more])

    def groups(self) -> str:
        keys = self.keys
        if self.is_merged:
            keys = [Typed(key.type, f"k{at}", uses_row=True) for at, key in enumerate(keys)]
        return _clause(" GROUP BY ", [_as_key(key) for key in keys]) + self.having

    def sorts(self) -> str:
        return _clause(" ORDER BY ", [key + way for key, way in self.order])


def _as_key(item: Typed) -> str:
    """The engine would take a constant integer for the number of a result column, and it folds `x AND 0` to one."""
    return item.compared if item.uses_row and "(" not in item.sql else f"coalesce({item.compared}, NULL)"


def _clause(word: str, items: list[str]) -> str:
    return word + ", ".join(items) if items else ""


def plan_select(scope: Scope, query: Node) -> Search:
    """Raises Untranslatable unless the shards can run the query."""
    table, pool = scope.table, Pool(scope.parameters)
    condition, equalities = where(scope, query["jointree"]["quals"])
    bounds = _bounds(scope, query, pool)
    limits = f" LIMIT ?{pool.first + 1} OFFSET ?{pool.first + 2}" if bounds else ""
    select = _Select(scope, query)
    tail = condition + select.groups() + select.sorts() + limits
    if table is None:
        whole = texts(select.listed() + tail)
        whole.snapshot = whole.current
        return Search(None, None, pool.constants, whole, whole, bounds=bounds)
    locking = _locking(query)
    is_exclusive, skips = bool(locking and locking.mode == "X"), bool(locking and locking.wait == SKIP_LOCKED)
    is_on_one_shard = all(len(equalities.get(at, ())) == 1 for at in table.shard_by)
    if skips and bounds and (query["limitOffset"] or not is_on_one_shard):
        raise Untranslatable  # each shard would lock rows that the statement does not return
    way = route(table, equalities, pool, is_exclusive, skips=skips)
    keys = []  # the plan locks a full key in advance, and the shard locks other rows as it finds them
    if locking and (skips or (is_exclusive and way.depth < len(table.primary_key))):
        keys = [table.columns[at].sql for at in table.primary_key]
        locking = RowLocks(locking.mode, locking.wait, len(keys))
    whole = _over(table, select.listed(*keys), tail, condition)
    plan = Search(table, way, pool.constants, whole, whole, bounds=bounds, locking=locking)
    if select.is_grouped and not set(table.shard_by) <= {key.column for key in select.keys}:
        _merge_groups(plan, table, _Select(scope, query, is_merged=True), condition, limits)
    elif select.order or bounds or query["distinctClause"]:
        _merge_rows(plan, table, select, condition, limits, keys)
    return plan


def _merge_rows(plan: Search, table: TableDef, select: _Select, condition: str, limits: str, keys: list[str]) -> None:
    head = select.listed(*[key for key, _ in select.order], *keys)
    tail = condition + select.groups() + (select.sorts() + limits if limits else "")
    width = len(select.outputs)
    plan.partial, plan.names = _over(table, head, tail, condition), _names("c", width + len(select.order))
    by = _clause(" ORDER BY ", [f"c{width + at}{way}" for at, (_, way) in enumerate(select.order)])
    plan.merged = texts(f"{select.head}{', '.join(plan.names[:width])} FROM {GATHERED}{by}{limits}")


def _merge_groups(plan: Search, table: TableDef, merged: _Select, condition: str, limits: str) -> None:
    partials = merged.partials or ["count(*)"]
    distinct = [f"coalesce({each}, NULL)" for each in merged.distinct]
    head = "SELECT " + ", ".join([*(key.sql for key in merged.keys), *distinct, *partials])
    tail = condition + _clause(" GROUP BY ", [*map(_as_key, merged.keys), *distinct])
    plan.partial = _over(table, head, tail, condition)
    plan.names = (*_names("k", len(merged.keys)), *_names("d", len(distinct)), *_names("c", len(partials)))
    plan.merged = texts(f"{merged.listed()} FROM {GATHERED}{merged.groups()}{merged.sorts()}{limits}")


def _names(letter: str, count: int) -> tuple[str, ...]:
    return tuple([f"{letter}{at}" for at in range(count)])


def _over(table: TableDef, head: str, tail: str, condition: str) -> Texts:
    start, values = f"{head} FROM {table.physical}", last_parameter(head + tail)
    place = (len(start), len(start) + len(condition)) if condition else (0, 0)
    return Texts(start + tail, f"{head} FROM {snapshot_of(table, values + 1)}{tail}", place, values)


def _bounds(scope: Scope, query: Node, pool: Pool) -> tuple[int, int] | None:
    clauses = query["limitCount"], query["limitOffset"]
    limit, offset = (pool.position(scope.translate(node)) if node else -1 for node in clauses)
    return (limit, offset) if any(clauses) else None


def _locking(query: Node) -> RowLocks | None:
    for mark in query["rowMarks"] or ():
        return RowLocks("X" if int(mark["strength"]) >= FOR_UPDATE else "S", WAITS[mark["waitPolicy"]], 0)
    return None
