"""Finds out which rows a statement can depend on, from PostgreSQL's plan on the empty embedded database.

A plan is a correct way to answer the statement over any rows. So rows that it discards at a scan, or that cannot match
in a join, cannot change the answer, whichever plan PostgreSQL uses in the end.

1. A scan needs only the rows that pass its filter.
2. A join on `x.a = y.b` needs only those rows of x whose `a` is among the gathered `y.b`, if it discards the rows of
   x's side that match nothing. No LIMIT, window or DISTINCT ON may lie between the join and x.
3. The same holds if `y.b` reaches the filter of x as the parameter of a subquery or a nested loop.
4. EXISTS, min and max over a whole table each need one row.
5. Whatever is not understood restricts nothing. More rows are never wrong, only slower.
6. A subquery whose columns have effects computes them for all its rows, so no join, min, max or sort restricts it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from nodes.sql import tree
from nodes.sql.plan import EqualityFilter, PagedScan, RangeFilter, Scan, SortKey, TopN
from nodes.sql.pushdown import expressions
from nodes.sql.pushdown.planner import FOR_KEY_SHARE, FOR_NO_KEY_UPDATE, KINDS, WAITS, in_order
from nodes.sql.schema import SKIP_LOCKED, TEXT, TableDef
from nodes.sql.tree import Node
from nodes.sql.values import collations, types
from txstore.errors import NotSupported

# a plan's variables refer to its two inputs by these numbers
OUTER = "-2"
INNER = "-1"
SIDES = {OUTER: "lefttree", INNER: "righttree"}
JOINS = ("NESTLOOP", "HASHJOIN", "MERGEJOIN")
# These tables are keyed by PostgreSQL's JoinType: inner, left, full, right, semi, anti, right semi and right anti.
_DISCARDED = [(OUTER, INNER), (INNER,), (), (OUTER,), (OUTER, INNER), (INNER,), (OUTER, INNER), (OUTER,)]
_DRIVING = [(OUTER, INNER), (OUTER,), (), (INNER,), (OUTER,), (OUTER,), (INNER,), (INNER,)]
"""The rows of a driving side give their results one by one, independent of each other."""
_ROW_BY_ROW = ("HASH", "MATERIAL", "MEMOIZE", "SORT", "INCREMENTALSORT", "RESULT", "LOCKROWS", "SUBQUERYSCAN", *JOINS)
_PASS_THROUGH = (*_ROW_BY_ROW, "AGG", "GROUP", "UNIQUE", "LIMIT", "WINDOWAGG", "CTESCAN")  # they show their inputs
_KEEPING_ORDER = ("RESULT", "LOCKROWS", "SUBQUERYSCAN", "MATERIAL", "NESTLOOP")
_COMMUTED = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}
# The name of a user's function begins with a dot.
_MAY_HAVE_EFFECTS = re.compile(r"\.|(nextval|setval|set_config|pg_notify)$|pg_(try_)?advisory_")
_EXISTS = "0"
# the ids of that type and of its operator
_TEXT = "25"
_TEXT_EQUALS = "98"
_VALUE_SUBLINKS = ("3", "4", "6")  # these subqueries give a row, a scalar or an array (PostgreSQL's SubLinkType)


@dataclass(frozen=True)
class ColumnSource:
    """Says which column of which scan a variable comes from, and whether rule 2 may restrict that scan."""

    scan: int
    column: int
    may_restrict: bool = True


@dataclass
class ScanCollector:
    """Collects the `scans` of a plan. `table_of` returns the number and the definition of the table with an id, or None
    for a relation that only the embedded database has. The `covered` scans need not be read, because others find their
    rows."""

    statement: Node
    names: expressions.OidResolver
    parameters: int
    table_of: Callable[[str], tuple[int, TableDef] | None]
    scans: list[Scan] = field(default_factory=list)
    covered: set[int] = field(default_factory=set)
    _tables: list[TableDef] = field(default_factory=list)
    _positions: dict[int, int] = field(default_factory=dict)  # the scan of each plan node, by the node's identity
    _rt_indexes: list[int] = field(default_factory=list)  # of each scan's table in the statement's text
    _visited: set[int] = field(default_factory=set)
    _extremes: dict[int, ColumnSource] = field(default_factory=dict)  # by the identity of a min or max
    _effects_below: dict[int, bool] = field(default_factory=dict)  # by the identity of a plan node

    def collect(self) -> None:
        self._visit(self.statement["planTree"], {})
        for number, plan in enumerate(self.statement["subplans"] or (), 1):
            if plan is not None and number not in self._visited:
                self._visit(plan, {})

    def _visit(self, node: Node, params: dict[str, ColumnSource]) -> None:
        """`params` holds the origins of the parameters that the node can see."""
        for initial in node["initPlan"] or ():
            plan = self._visit_subplan(initial, params)
            if initial["subLinkType"] == _EXISTS and self._is_unfiltered(plan):
                self.scans[self._positions[id(plan)]].first_by = []
            if initial["subLinkType"] in _VALUE_SUBLINKS:
                origins = [self._origin(plan, each["expr"]) for each in plan["targetlist"]]
                params = _bind_params(params, initial["setParam"], origins)
        self._add_scan(node, params)
        for name in ("lefttree", "righttree", "subplan", "appendplans", "mergeplans"):
            if name == "righttree" and (nest_params := node.get("nestParams")):
                origins = [self._origin(node, each["paramval"]) for each in nest_params]
                params = _bind_params(params, [each["paramno"] for each in nest_params], origins)
            for child in [node[name]] if isinstance(node.get(name), dict) else node.get(name) or ():
                self._visit(child, params)
        if node[""] in JOINS and not self._has_effects_below(node):
            self._add_join(node)
        if (
            node[""] == "AGG"
            and node["numCols"] == "0"
            and not node["groupingSets"]
            and not self._has_effects_below(node)
        ):
            self._add_extremes(node)
        exprs = [value for name, value in node.items() if name not in _CHILDREN and type(value) is not str]
        for sub in [each for each in tree.walk(exprs) if each[""] == "SUBPLAN"] if self.statement["subplans"] else ():
            origins = [self._origin(node, each) for each in sub["args"] or ()]
            self._visit_subplan(sub, _bind_params(params, sub["parParam"], origins))

    def _visit_subplan(self, sub: Node, params: dict[str, ColumnSource]) -> Node:
        plan: Node = self.statement["subplans"][int(sub["plan_id"]) - 1]
        self._visited.add(int(sub["plan_id"]))
        self._visit(plan, params)
        return plan

    def _origin(self, node: Node, expression: Node) -> ColumnSource | None:
        """Follows a variable of `node` down to its scan."""
        variable = _strip_relabel(expression)
        if variable[""] != "VAR" or int(variable["varattno"]) < 1:
            return self._extremes.get(id(variable))
        position = int(variable["varattno"]) - 1
        if node[""] == "SEQSCAN" and id(node) in self._positions:
            number = self._positions[id(node)]
            return ColumnSource(number, self._tables[number].visible[position])
        below = node.get("subplan") or (variable["varno"] in SIDES and node[SIDES[variable["varno"]]])
        if node[""] == "CTESCAN":
            below = self.statement["subplans"][int(node["ctePlanId"]) - 1]
        if not below or node[""] not in _PASS_THROUGH or node.get("groupingSets"):
            return None
        found = self._origin(below, below["targetlist"][position]["expr"])
        if found is None or node[""] in _ROW_BY_ROW:
            return found
        if node[""] in ("AGG", "GROUP") and not any(
            map(self._folding, node["grpOperators"] or (), node["grpCollations"] or ())
        ):
            return found  # a grouped column takes whole groups with it
        return ColumnSource(found.scan, found.column, may_restrict=False)

    # -- rule 6

    def _has_effects_below(self, node: Node) -> bool:
        if id(node) not in self._effects_below:
            inputs = [node.get(name) for name in ("lefttree", "righttree", "subplan")]
            inputs += node.get("appendplans") or node.get("mergeplans") or []
            self._effects_below[id(node)] = any(
                self._calls_with_effects(below["targetlist"] or []) or self._has_effects_below(below)
                for below in inputs
                if below
            )
        return self._effects_below[id(node)]

    def _calls_with_effects(self, nodes: list[Node]) -> bool:
        for node in tree.walk(nodes):
            if node[""] == "FUNCEXPR" and _MAY_HAVE_EFFECTS.match(self.names.function(node["funcid"])):
                return True
            if node[""] == "SUBPLAN" and self._calls_with_effects(
                [self.statement["subplans"][int(node["plan_id"]) - 1]]
            ):
                return True
        return False

    # -- rules 1 and 3

    def _add_scan(self, node: Node, params: dict[str, ColumnSource]) -> None:
        at = node.get("scanrelid", "0")
        source = self.statement["rtable"][int(at) - 1] if at != "0" else {}
        found = self.table_of(source["relid"]) if source.get("rtekind") == "0" else None
        if found is None:
            return
        scan = Scan(found[0], writes=int(at) in tree.numbers(self.statement["resultRelations"]))
        scan.row_mode = "NX" if scan.writes and KINDS[self.statement["commandType"]] != "delete" else ""
        for mark in self.statement["rowMarks"] or ():
            if mark["rti"] == at and mark["strength"] != "0":
                scan.has_row_mark = True
                scan.is_key_share = int(mark["strength"]) == FOR_KEY_SHARE and not scan.writes
                scan.row_mode = "NX" if int(mark["strength"]) == FOR_NO_KEY_UPDATE else ""
                scan.writes, scan.wait = (
                    scan.writes or int(mark["strength"]) >= FOR_NO_KEY_UPDATE,
                    WAITS[mark["waitPolicy"]],
                )
        self._positions[id(node)] = len(self.scans)
        self.scans.append(scan)
        self._tables.append(found[1])
        self._rt_indexes.append(int(at))
        scope = expressions.Scope(self.names, found[1], self.parameters, at)
        for part in expressions.conjuncts(node["qual"]) if node[""] == "SEQSCAN" else ():
            with suppress(expressions.Untranslatable):
                self._add_parameter(scan, scope, part, params)
            with suppress(expressions.Untranslatable):
                self._add_filter(scan, scope, part)
            with suppress(expressions.Untranslatable):
                self._add_folded(node, scope, part, params)

    def _add_parameter(self, scan: Scan, scope: expressions.Scope, part: Node, params: dict[str, ColumnSource]) -> None:
        """Handles `x = $1` for a parameter that another scan sets, and `x = ANY($1)` also for one of the client."""
        if not self._is_equality(part):
            return
        for one, other in (part["args"], part["args"][::-1]):
            operand = _strip_relabel(
                other["arg"] if other[""] == "ARRAYCOERCEEXPR" and _is_relabelled(other) else other
            )
            if operand[""] == "PARAM" and part[""] == "SCALARARRAYOPEXPR" and other is part["args"][1]:
                item = scope.translate(one)
                if operand["paramkind"] == "0" and item.uses_row and not item.may_fail:
                    parameter = int(operand["paramid"]) - 1
                    scan.equal.append(EqualityFilter(item.compared, item.type, item.column, array=parameter))
                elif operand["paramkind"] == "1":
                    self._link(scan, item, params.get(operand["paramid"]))
            elif operand[""] == "PARAM" and operand["paramkind"] == "1" and part[""] == "OPEXPR":
                self._link(scan, scope.translate(one), params.get(operand["paramid"]))

    def _add_filter(self, scan: Scan, scope: expressions.Scope, part: Node) -> None:
        """A condition that can fail stays with PostgreSQL, which may never evaluate it."""
        item = scope.translate(part)
        equality = scope.equality(part)  # `_add_parameter` takes a list in a parameter
        if equality and not equality[0].may_fail and not any(value.is_list for value in equality[1]):
            scan.equal.append(_equality_filter(*equality))
        if part[""] == "OPEXPR" and (operator := self.names.operator(part["opno"])) in _COMMUTED:
            left, right = map(scope.translate, part["args"])
            if left.uses_row != right.uses_row:
                one, bound, operator = (left, right, operator) if left.uses_row else (right, left, _COMMUTED[operator])
                scan.ranges.append(RangeFilter(one.compared, operator, expressions.shard_sql(bound.compared)))
        if not item.may_fail or _fails_for_all_rows(scope, part):
            scan.conjuncts.append(item.sql)

    def add_whole_filter(self, node: Node) -> None:
        """Takes the input of a write. If that is a plain scan, PostgreSQL tests each row. So the shards may do that
        instead, even with conditions that can fail."""
        if node[""] != "SEQSCAN" or id(node) not in self._positions:
            return
        number = self._positions[id(node)]
        scan = self.scans[number]
        scope = expressions.Scope(self.names, self._tables[number], self.parameters, node["scanrelid"])
        with suppress(expressions.Untranslatable):
            items = [scope.translate(part) for part in expressions.conjuncts(node["qual"])]
            if items:
                scan.conjuncts.append(in_order([item.sql for item in items]))

    # -- rule 2

    def _add_join(self, node: Node) -> None:
        clauses = [*(node.get("hashclauses") or ()), *(node.get("mergeclauses") or ()), *(node["joinqual"] or ())]
        for part in [each for each in expressions.conjuncts(clauses) if each[""] == "OPEXPR"]:
            folding = self._equality_folding(part)
            for one, other in (part["args"], part["args"][::-1]) if folding or self._is_equality(part) else ():
                side = _strip_relabel(one).get("varno")
                target = self._origin(node, one)
                is_discarded = side in _DISCARDED[int(node["jointype"])] and side != _strip_relabel(other).get("varno")
                if not is_discarded or target is None or not target.may_restrict:
                    continue
                if folding:
                    self._link_folded(target, folding, self._origin(node, other))
                else:
                    item = expressions.Scope(self.names, self._tables[target.scan], 0).column_at(target.column)
                    self._link(self.scans[target.scan], item, self._origin(node, other))

    def _is_equality(self, part: Node) -> bool:
        is_comparison = part[""] == "OPEXPR" or (part[""] == "SCALARARRAYOPEXPR" and part["useOr"] == "true")
        return (
            is_comparison
            and self.names.operator(part["opno"]) == "="
            and self.names.collation(part["inputcollid"]).is_deterministic
        )

    def _link(self, scan: Scan, item: expressions.TypedExpr, source: ColumnSource | None) -> None:
        if source is None or not item.uses_row or item.may_fail or item.type not in types.NATIVE.values():
            return
        if types.family(self._tables[source.scan].columns[source.column].type) == types.family(item.type):
            scan.equal.append(
                EqualityFilter(item.compared, item.type, item.column, source=(source.scan, source.column))
            )

    # -- rules 1 to 3 for CITEXT and nondeterministic collations (values/collations.py)

    def _folding(self, operator: str, collation: str) -> str:
        return expressions.folding(self.names, self.names.operand_type(operator), collation)

    def _equality_folding(self, part: Node) -> str:
        """Returns "" unless the condition is an equality of such texts."""
        if part[""] != "OPEXPR" and part.get("useOr") != "true":
            return ""
        is_text = part["opno"] == _TEXT_EQUALS or self.names.operator(part["opno"]) == f"{collations.CITEXT}.="
        return self._folding(part["opno"], part["inputcollid"]) if is_text else ""

    def _add_folded(self, node: Node, scope: expressions.Scope, part: Node, params: dict[str, ColumnSource]) -> None:
        if not (folding := self._equality_folding(part)):
            return
        is_list = part[""] != "OPEXPR"
        (one, other) = map(_as_text, part["args"])
        one, other = (one, other) if is_list or one[""] == "VAR" else (other, one)
        if (target := self._origin(node, one)) is None:
            return
        if other.get("paramkind") == "1":
            self._link_folded(target, folding, params.get(other["paramid"]))
            return
        equal = self._folded_filter(target, folding)
        if is_list and other.get("paramkind") == "0":
            equal.array = int(other["paramid"]) - 1
        elif is_list and "datum" in other:
            equal.constants = tree.elements(TEXT, other["datum"])
        else:
            items = [scope.translate(_as_text(each)) for each in (other.get("elements") or () if is_list else [other])]
            if not items or other.get("multidims") == "true" or any(each.uses_row for each in items):
                return
            equal.computed = expressions.shard_sql(", ".join([each.sql for each in items]))
        self.scans[target.scan].equal.append(equal)

    def _link_folded(self, target: ColumnSource, folding: str, source: ColumnSource | None) -> None:
        if source is not None:
            equal = self._folded_filter(target, folding)
            equal.source = source.scan, source.column
            if types.family(self._tables[source.scan].columns[source.column].type) == types.family(equal.type):
                self.scans[target.scan].equal.append(equal)

    def _folded_filter(self, target: ColumnSource, folding: str) -> EqualityFilter:
        column = self._tables[target.scan].columns[target.column]
        return EqualityFilter(collations.folded_sql(folding, column.sql), column.type, -1, folding=folding)

    # -- rule 4

    def _is_unfiltered(self, node: Node) -> bool:
        return node[""] == "SEQSCAN" and id(node) in self._positions and not node["qual"]

    def _add_extremes(self, node: Node) -> None:
        """Gives each aggregate a scan of one row, if all of them are a min or a max of an integer or a time."""
        calls = [each for each in tree.walk([node["targetlist"], node["qual"]]) if each[""] == "AGGREF"]
        keys = [key for each in calls if (key := self._extreme_key(node, each))]
        if not self._is_unfiltered(node["lefttree"]) or len(keys) < len(calls):
            return
        at = self._positions[id(node["lefttree"])]
        for call, key in zip(calls, keys, strict=True):
            if self.scans[at].first_by not in (None, [key]):
                self.scans.append(Scan(self.scans[at].table))
                self._tables.append(self._tables[at])
                self._rt_indexes.append(self._rt_indexes[at])
                at = len(self.scans) - 1
            self.scans[at].first_by = [key]
            self._extremes[id(call)] = ColumnSource(at, key.column, may_restrict=False)

    def _extreme_key(self, node: Node, call: Node) -> SortKey | None:
        name = self.names.function(call["aggfnoid"])
        if name not in ("min", "max") or call["aggfilter"] or len(call["args"]) != 1:
            return None
        origin = self._origin(node, call["args"][0]["expr"])
        if origin is None or self._tables[origin.scan].columns[origin.column].type not in types.STORED_AS_INTEGERS:
            return None
        return SortKey(origin.column, name == "max", False)

    # -- scans that need not be read whole

    def cover(self, skipping: int, unique_keys: list[set[int]]) -> None:
        """All scans of a table see the same rows in the embedded database. So beside one that skips locked rows, the
        others may only look those rows up again, by one of these sets of columns. Raises NotSupported."""
        read = [node["ctePlanId"] for node in tree.walk(self.statement) if node[""] == "CTESCAN"]
        if len(set(read)) < len(read):  # the columns of a key could come from different rows
            unique_keys = [key for key in unique_keys if len(key) == 1]
        for at, scan in enumerate(self.scans):
            if at == skipping or scan.table != self.scans[skipping].table:
                continue
            same = {each.column for each in scan.equal if each.source == (skipping, each.column)}
            fixed = {each.column for each in scan.equal if _has_one_value(each) and each in self.scans[skipping].equal}
            if scan.wait == SKIP_LOCKED or not any(key <= same | fixed and key & same for key in unique_keys):
                feature = f"SKIP LOCKED in a statement that also reads other rows of {self._tables[at].name}"
                raise NotSupported(f"{feature}: find the locked rows again by a unique key, or use two statements")
            self.covered.add(at)
        for equal in [each for scan in self.scans for each in scan.equal]:
            if equal.source is not None and equal.source[0] in self.covered:
                equal.source = (skipping, equal.source[1])

    def top_n_skip_locked(self, nodes: list[Node]) -> TopN | None:
        """Works like `top_n` for `LIMIT … SKIP LOCKED` anywhere in the plan, unless it depends on an outer row,
        or a subquery locks more rows than the LIMIT gets."""
        for node in [each for each in nodes if each[""] == "LIMIT" and each["lefttree"][""] == "LOCKROWS"]:
            below = [each for each in tree.walk(node) if each is not node["lefttree"]]
            if not any(each[""] == "LOCKROWS" or each.get("paramkind") == "1" for each in below):
                top_n = self.top_n(node)
                if top_n is not None and self.scans[top_n.scan].wait == SKIP_LOCKED:
                    return top_n
        return None

    def top_n(self, top: Node) -> TopN | None:
        """Returns how the first rows of one scan can answer the `ORDER BY … LIMIT` of `top`."""
        if top[""] != "LIMIT" or not top["limitCount"] or top["limitOption"] == "1":
            return None
        try:
            scope = expressions.Scope(self.names, None, self.parameters)
            bounds = [scope.translate(top[name]).sql if top[name] else "0" for name in ("limitCount", "limitOffset")]
        except expressions.Untranslatable:
            return None
        scans, order, is_full_order = self._ordered_scans(top["lefttree"], top)
        return TopN(scans[0], order, is_full_order, expressions.shard_sql(", ".join(bounds))) if scans else None

    def stream(self) -> PagedScan | None:
        """Returns how the result can be split into pages. The choice must be the same for each page, so it depends on
        the text rather than on the plan: it is the table that gives the order, or else the first one that can serve."""
        scans, order, is_full_order = self._ordered_scans(self.statement["planTree"], self.statement["planTree"])
        if not scans:
            return None
        scan = min(scans, key=self._rt_indexes.__getitem__)
        named = [each.column for each in order]
        rest = [SortKey(at, False, False) for at in self._tables[scan].primary_key if at not in named]
        return PagedScan(scan, order + rest) if is_full_order or not rest else None

    def _ordered_scans(self, top: Node, query: Node) -> tuple[list[int], list[SortKey], bool]:
        """Returns the scans whose first rows in an order give the first results of `top`, that order, and whether it
        has all sort keys. A nested loop keeps the order of its outer side, so the sort may lie below joins."""
        node = top
        while node[""] in _KEEPING_ORDER and (below := node.get("subplan") or node["lefttree"]):
            node = below
        if node[""] == "SORT" and self._has_effects_below(node):
            return [], [], False
        if node[""] == "SORT":
            scan, order = self._order(node)
            return [scan] if scan in self.drivers(node["lefttree"]) else [], order, len(order) == int(node["numCols"])
        is_sorted = any(each["ressortgroupref"] != "0" for each in query["targetlist"] or ())
        return [] if is_sorted and node[""] not in ("SEQSCAN", "HASHJOIN") else self.drivers(top), [], True

    def _as_column_of(self, scan: int, origin: ColumnSource) -> ColumnSource:
        """PostgreSQL may sort by either of two columns that an inner join makes equal."""
        theirs = [each.source for each in self.scans[origin.scan].equal if each.column == origin.column]
        ours = [each.column for each in self.scans[scan].equal if each.source == (origin.scan, origin.column)]
        return next((ColumnSource(scan, column) for column in ours if (scan, column) in theirs), origin)

    def _order(self, sort: Node) -> tuple[int, list[SortKey]]:
        """Returns the leading sort keys that are columns of one scan."""
        scan = -1
        order = []
        fields = (sort[name] for name in ("sortColIdx", "sortOperators", "collations", "nullsFirst"))
        for position, operator, collation, nulls_first in zip(*fields, strict=True):
            origin = self._origin(sort, sort["targetlist"][int(position) - 1]["expr"])
            if origin is not None and scan not in (-1, origin.scan):
                origin = self._as_column_of(scan, origin)
            if origin is None or scan not in (-1, origin.scan) or not self.names.collation(collation).is_bytewise:
                break
            sign = self.names.operator(operator)
            column = self._tables[origin.scan].columns[origin.column]
            if sign not in ("<", ">") or column.type not in types.NATIVE.values():
                break
            scan = origin.scan
            order.append(SortKey(origin.column, sign == ">", nulls_first == "true"))
        return scan, order

    def drivers(self, node: Node) -> list[int]:
        """Returns the scans whose rows can be split: the results of `node` for the parts add up to its whole result."""
        if node[""] == "SEQSCAN" and id(node) in self._positions:
            number = self._positions[id(node)]
            same = {at for at, scan in enumerate(self.scans) if scan.table == self.scans[number].table}
            return [number] if same - self.covered == {number} else []
        if node[""] in JOINS:
            return [each for side in _DRIVING[int(node["jointype"])] for each in self.drivers(node[SIDES[side]])]
        below = node.get("subplan") or node["lefttree"]
        return self.drivers(below) if below and node[""] in _ROW_BY_ROW and "SORT" not in node[""] else []


_CHILDREN = frozenset(("lefttree", "righttree", "subplan", "appendplans", "mergeplans", "initPlan"))


def _strip_relabel(expression: Node) -> Node:
    """Skips the casts that change nothing. One to CHAR or OID changes how values compare."""
    while expression[""] == "RELABELTYPE" and int(expression["resulttype"]) in types.NATIVE:
        expression = expression["arg"]
    return expression


def _as_text(node: Node) -> Node:
    """Skips the casts between TEXT, VARCHAR and CITEXT, which all store their values in the same way."""
    while node[""] == "RELABELTYPE" or (node[""] == "ARRAYCOERCEEXPR" and _is_relabelled(node)):
        node = node["arg"]
    return node | {field: _TEXT for field in ("consttype", "paramtype") if field in node}


def _has_one_value(equal: EqualityFilter) -> bool:
    computed = 0 if equal.computed is None else 1 + equal.computed.current.count(",")
    return equal.column >= 0 and len(equal.constants) + computed == 1


def _is_relabelled(coercion: Node) -> bool:
    return bool(_strip_relabel(coercion["elemexpr"])[""] == "CASETESTEXPR")


def _fails_for_all_rows(scope: expressions.Scope, part: Node) -> bool:
    """Returns whether only the operands that do not depend on the row can fail, or a pattern of LIKE."""
    items = [scope.translate(each) for each in part["args"]] if part[""] == "OPEXPR" else []
    return bool(items) and not any(item.may_fail and item.uses_row for item in items)


def _bind_params(
    params: dict[str, ColumnSource], ids: list[str] | None, origins: list[ColumnSource | None]
) -> dict[str, ColumnSource]:
    added = dict(zip(map(str, tree.numbers(ids)), origins, strict=False))
    return {id: origin for id, origin in {**params, **added}.items() if origin is not None}


def scan_by_keys(query: Node, table: TableDef, position: int, scope: expressions.Scope) -> Scan | None:
    """Returns the scan of an UPDATE or a DELETE from its typed tree, if its whole WHERE only names primary keys. Unlike
    PostgreSQL's planner, this calls no function."""
    kind = KINDS.get(query["commandType"])
    if kind not in ("update", "delete") or len(query["rtable"]) > 1 or query["cteList"]:
        return None
    scan = Scan(position, writes=True, row_mode="NX" if kind == "update" else "")
    try:
        equalities = [scope.equality(part) for part in expressions.conjuncts(query["jointree"]["quals"])]
        for operand, values in filter(None, equalities):
            if values and all(
                value.is_source and types.family(value.type) == types.family(operand.type) for value in values
            ):
                scan.equal.append(_equality_filter(operand, values))
    except expressions.Untranslatable:
        return None
    names_keys = sorted([equal.column for equal in scan.equal]) == sorted(table.primary_key)
    return scan if names_keys and len(scan.equal) == len(equalities) else None


def _equality_filter(operand: expressions.TypedExpr, values: list[expressions.TypedExpr]) -> EqualityFilter:
    equal = EqualityFilter(operand.compared, operand.type, operand.column)
    if values and values[0].is_list:
        equal.array = values[0].parameter
        return equal
    equal.constants = [value.constant for value in values if value.constant is not expressions.NOT_CONSTANT]
    if computed := [value.sql for value in values if value.constant is expressions.NOT_CONSTANT]:
        equal.computed = expressions.shard_sql(", ".join(computed))
    return equal
