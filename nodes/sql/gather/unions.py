"""Finds the unions of searches that can serve a condition with OR, like PostgreSQL's BitmapOr.

For `tickets LEFT JOIN watchers ON … WHERE tickets.owner = 5 OR watchers.person = 5`, one search finds the tickets of
that owner. Another finds the watchers, and from them their tickets. The scan of the tickets then needs only the union
of these primary keys. So it reads each row once, and restricts the other scans as usual. This module lists the possible
searches of each branch, and union_choice.py decides by the values of a run whether they are worth it.

The rule: a node of the plan discards a row unless it satisfies one of the branches. If each branch implies that the
row's part from the scan x has a key that some search finds, then x needs no other rows. That takes:

- x *drives* the node (`lineage.DRIVING`): leaving out one of its rows removes only the results that have that row.
- A condition on another scan must be false for NULL. Then its row is real, and no outer join has made it up. So it has
  satisfied the equalities of the joins that discard its side, and these lead on to x.
- `x.a IN (SELECT y.b …)` and `EXISTS (… WHERE y.b = x.a)` are true only if y has such a row. The branches of a UNION in
  the subquery count as branches of the OR.

A search may leave out any condition, because more keys are never wrong. It does leave out those that may fail for some
rows, which PostgreSQL might never evaluate. NOT, and all that is not understood, gives no search.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.gather import access_paths
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.lineage import (
    DISCARDED,
    DRIVING,
    JOINS,
    ROW_BY_ROW,
    SIDES,
    ColumnSource,
    inputs,
    join_conditions,
    strip_relabel,
)
from nodes.sql.gather.row_filters import shape_of
from nodes.sql.gather.scans import ScanCollector
from nodes.sql.gather.subqueries import compared_pairs
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan, KeySearch, Scan, UnionFilter
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.pushdown import expressions
from nodes.sql.pushdown.expressions import conjuncts
from nodes.sql.tree import Node, NullTestType, SubLinkType
from nodes.sql.values import types

# These bound the size of a plan, and the time for the estimates in each run.
MAX_UNIONS = 4
MAX_CONDITIONS = 50  # of one node, because each branch of a condition repeats all the others
MAX_BRANCHES = 40
MAX_SEARCHES = 4  # for one branch
MAX_STEPS = 4  # of one search
MAX_CALLS = 100  # in one condition, which also bounds its depth

_COMPARISONS = ("=", "<", "<=", ">", ">=")
_STRICT_OPERATORS = (*_COMPARISONS, "<>", "~~", "~~*", "@>", "&&", "@@")
_NEEDING_INPUT = (*ROW_BY_ROW, "LIMIT", "UNIQUE", "WINDOWAGG", "GROUP", "AGG")  # so does an AGG only with GROUP BY
_PLAIN = "0"  # PostgreSQL's AGG_PLAIN: an AGG without GROUP BY

Steps = list[Scan]  # each but the first has one equality whose source is the previous one


class _Join(NamedTuple):
    """Says that a real row of the scan `start` has a partner in the scan `end`, with the same value in a column."""

    start: ColumnSource
    end: ColumnSource


def add_unions(plan: GatherPlan, collector: ScanCollector) -> None:
    """Sets the plan's `unions`. The scans of `collector` must still have only the equalities that it has given them."""
    if collector.has_repeated_scans:  # it would not be clear to which of them a variable belongs
        return
    for node, params in collector.visited:
        if not collector.lineage.has_effects_below(node):
            plan.unions.extend(_NodeUnions(plan, collector, node, params).find()[: MAX_UNIONS - len(plan.unions)])


class _NodeUnions:
    """Finds the unions for the conditions of one node of the plan, which sees the parameters `params`."""

    def __init__(self, plan: GatherPlan, collector: ScanCollector, node: Node, params: dict[str, ColumnSource]) -> None:
        self._plan = plan
        self._collector = collector
        self._lineage = collector.lineage
        self._node = node
        self._params = params
        self._scans: set[int] = set()  # those whose rows reach the node one by one
        self._joins: list[_Join] = []  # between them
        self._condition: Node = {}  # the one that it is working on
        self._target = -1  # the scan that is to be restricted

    def find(self) -> list[UnionFilter]:
        node = self._node
        conditions = [(part, [node]) for part in conjuncts(node["qual"])]
        if node[""] in JOINS:
            # A pair of rows that fails a join's own condition is discarded, but the row of an outer side stays.
            sides = [node[SIDES[side]] for side in DISCARDED[node["jointype"]]]
            conditions += [(part, sides) for part in join_conditions(node)]
        if len(conditions) > MAX_CONDITIONS:
            return []
        conditions = [(part, tops) for part, tops in conditions if self._needs_union(part)]
        if node[""] == "SEQSCAN" and id(node) in self._lineage.positions:
            number = self._lineage.positions[id(node)]
            conditions = [(part, tops) for part, tops in conditions if not self._add_common_values(number, part)]
        if conditions:
            self._add_scans(node)
        unions = []
        for condition, tops in conditions:
            self._condition = condition
            for target in [number for top in tops for number in self._drivers(top, ROW_BY_ROW)]:
                self._target = target
                if not self._is_found_by_key(target) and (branches := self._branches([condition])):
                    rivals = self._searches([self._steps_to(self._plan.scans[target], {target})])
                    unions.append(UnionFilter(target, branches, rivals[:MAX_SEARCHES]))
        return unions

    def _needs_union(self, condition: Node) -> bool:
        """Returns whether the condition is an OR, a subquery, or a join with a UNION."""
        if condition[""] == "OPEXPR":
            return any(len(self._lineage.origins(self._node, operand)) > 1 for operand in condition["args"])
        is_candidate = condition[""] == "SUBPLAN" or condition.get("boolop") == "or"
        return is_candidate and not self._lineage.calls_with_effects([condition])

    def _add_common_values(self, number: int, condition: Node) -> bool:
        """Gives the scan an equality for each indexed expression that all branches of an OR compare with values, such
        as `a IN (1, 2)` for `a = 1 OR (a = 2 AND b > 0)`. Returns whether the branches have nothing else to search by.
        """
        if condition.get("boolop") != "or":
            return False
        scan = self._plan.scans[number]
        branches = [self._collector.scan_under(number, conjuncts(part), self._params) for part in condition["args"]]
        # PostgreSQL may never compute a value that can fail, whose SQL calls one of our functions.
        listed = [
            {
                equal.compared: equal
                for equal in branch.equal
                if equal.source is None and equal.array < 0 and "pg_" not in (equal.computed or ShardSql()).current
            }
            for branch in branches
        ]
        common = [
            compared
            for compared in listed[0]
            if all(compared in other for other in listed) and self._is_indexed(scan, compared)
        ]
        for compared in common:
            equalities = [by_expression[compared] for by_expression in listed]
            computed = ", ".join([equal.computed.current for equal in equalities if equal.computed is not None])
            constants = [value for equal in equalities for value in equal.constants]
            sql = expressions.shard_sql(computed) if computed else None
            scan.equal.append(replace(equalities[0], constants=constants, computed=sql))
        return bool(common) and all(
            branch.is_complete
            and len(branch.restated) == len(branch.conjuncts)
            and not any(self._is_indexed(scan, bound.compared) for bound in branch.ranges)
            and all(equal.compared in common or not self._is_indexed(scan, equal.compared) for equal in branch.equal)
            for branch in branches
        )

    def _is_found_by_key(self, number: int) -> bool:
        """Returns whether the scan has values for a whole unique key, which no union can beat."""
        scan = self._plan.scans[number]
        shape = shape_of(scan, [equal for equal in scan.equal if equal.source is None], None)
        return any(path.is_unique for path in access_paths.candidates(self._plan.tables[scan.table], shape))

    def _add_scans(self, node: Node) -> None:
        """Notes the scans at or below a node, and their joins."""
        lineage = self._lineage
        if node[""] == "SEQSCAN" and id(node) in lineage.positions:
            self._scans.add(lineage.positions[id(node)])
        for below in inputs(node) if node[""] in ROW_BY_ROW else ():
            self._add_scans(below)
        for part in join_conditions(node) if node[""] in JOINS else ():
            is_equality = part[""] == "OPEXPR" and lineage.is_equality(part)
            for operand, partner in (part["args"], part["args"][::-1]) if is_equality else ():
                start = self._column(node, operand)
                end = self._column(node, partner)
                if start and end and strip_relabel(operand)["varno"] in DISCARDED[node["jointype"]]:
                    self._joins.append(_Join(start, end))

    def _column(self, node: Node, expression: Node) -> ColumnSource | None:
        """Returns the origin of an expression of `node`, if that is one of `_scans`."""
        origin = self._lineage.origin(node, expression)
        return origin if origin is not None and origin.scan in self._scans else None

    def _drivers(self, node: Node, passed: tuple[str, ...]) -> list[int]:
        """Returns the scans of which each result of `node` has a row. It looks only through the `passed` nodes."""
        if node[""] == "SEQSCAN" and id(node) in self._lineage.positions:
            return [self._lineage.positions[id(node)]]
        if node[""] not in passed or (node[""] == "AGG" and (node["aggstrategy"] == _PLAIN or node["groupingSets"])):
            return []
        below = [node[SIDES[side]] for side in DRIVING[node["jointype"]]] if node[""] in JOINS else inputs(node)
        return [number for side in below for number in self._drivers(side, passed)]

    # -- branches

    def _branches(self, parts: list[Node], depth: int = 0) -> list[list[KeySearch]]:
        """Returns the possible searches for each branch of the conjunction `parts`, or [] if a branch has none. Each of
        the `depth` ORs around it has at least one other branch.
        """
        others = [part for part in parts if part.get("boolop") != "or"]
        for part in [
            candidate
            for candidate in parts
            if candidate.get("boolop") == "or" and depth + len(candidate["args"]) <= MAX_BRANCHES
        ]:
            branches = []
            for argument in part["args"]:
                if not (inner := self._branches(conjuncts(argument) + others, depth + 1)):
                    break
                branches += inner
            else:
                if len(branches) <= MAX_BRANCHES:
                    return branches
        searches = self._searches([self._filtered(number, others) for number in sorted(self._scans)])
        for column, sources in [equality for part in others for equality in self._equalities(part)]:
            by_source = [self._searches([self._following(source, column)]) for source in sources]
            if len(by_source) == 1:
                searches += by_source[0]
            elif all(by_source) and not searches and len(by_source) <= MAX_BRANCHES:
                return by_source
        return [searches[:MAX_SEARCHES]] if searches else []

    def _filtered(self, number: int, parts: list[Node]) -> list[Steps]:
        """Returns the ways to the target that begin with a scan under those of the `parts` that concern only it."""
        own = [moved for part in parts if (moved := self._moved_to(number, part)) is not None]
        if not own or (number != self._target and not any(map(self._is_strict, own))):
            return []
        branch = self._collector.scan_under(number, own, self._params)
        scan = self._copy(number, own)
        scan.equal.extend([equal for equal in branch.equal if equal.source is not None])
        # Another table may be small enough for a scan. But a scan of the target would leave nothing to gain.
        is_start = bool(branch.conjuncts or branch.equal) if number != self._target else self._is_narrower(scan)
        starts = self._steps_to(scan, {number, self._target})[0 if is_start else 1 :]
        return [whole for steps in starts for whole in self._onward(steps, number, set())]

    def _is_narrower(self, scan: Scan) -> bool:
        """Returns whether a key or an index serves more of this scan's own filter than of the target's."""
        paths = [
            access_paths.candidates(
                self._plan.tables[version.table],
                shape_of(version, [equal for equal in version.equal if not equal.source], None),
            )
            for version in (scan, self._copy(self._target, []))
        ]
        reached, before = [
            {(path.index and path.index.id, path.depth, path.is_bounded) for path in some} for some in paths
        ]
        return not reached <= before

    def _copy(self, number: int, parts: list[Node]) -> Scan:
        """Returns a scan with further conditions, but without the one that has the branches, and without joins."""
        given = [part for part in conjuncts(self._collector.nodes[number]["qual"]) if part is not self._condition]
        return self._collector.scan_under(number, given + parts, {})

    def _moved_to(self, number: int, part: Node) -> Node | None:
        """Returns a condition of the node as one of this scan, or None if it concerns other scans or may fail."""
        nodes = list(tree.walk(part))
        variables = [node for node in nodes if node[""] == "VAR"]
        if sum(["args" in node or "arg" in node for node in nodes]) > MAX_CALLS:
            return None
        origins = [origin for variable in variables if (origin := self._column(self._node, variable))]
        if not variables or len(origins) < len(variables) or any(origin.scan != number for origin in origins):
            return None
        table = self._lineage.tables[number]
        rt_index = self._collector.nodes[number]["scanrelid"]
        moved: Node = _substituted(
            part,
            {
                id(variable): variable | {"varno": rt_index, "varattno": str(table.visible.index(origin.column) + 1)}
                for variable, origin in zip(variables, origins, strict=True)
            },
        )
        # The gateway computes the values of comparisons beforehand, and does without the union if that fails.
        if moved[""] == "OPEXPR" and self._lineage.names.operator(moved["opno"]) not in _COMPARISONS:
            scope = expressions.Scope(self._lineage.names, table, len(self._plan.parameters), rt_index)
            with suppress(expressions.Untranslatable):
                return None if any(scope.translate(operand).may_fail for operand in moved["args"]) else moved
        return moved

    def _is_strict(self, node: Node) -> bool:
        """Returns whether a condition on one scan cannot be true if all columns are NULL."""
        names = self._lineage.names
        node = strip_relabel(node)
        if node.get("nulltesttype") == NullTestType.IS_NOT_NULL:
            return bool(node["arg"][""] == "VAR")
        if node[""] == "OPEXPR" and names.operator(node["opno"]) in _STRICT_OPERATORS:
            return any(map(self._keeps_null, node["args"]))
        return self._keeps_null(node["args"][0] if self._lineage.is_equality(node) else node)

    def _keeps_null(self, node: Node) -> bool:
        """Returns whether an expression is NULL if all columns are."""
        if node[""] in ("RELABELTYPE", "COERCEVIAIO"):
            return self._keeps_null(node["arg"])
        if node[""] == "FUNCEXPR" and self._lineage.names.function(node["funcid"]) in ("lower", "upper"):
            return self._keeps_null(node["args"][0])
        return bool(node[""] == "VAR")

    def _equalities(self, part: Node) -> list[tuple[ColumnSource, list[ColumnSource]]]:
        """Returns each column that must have a value of another scan for `part` to be true, with the columns of which
        one has that value.
        """
        lineage = self._lineage
        pairs: list[tuple[Node, list[ColumnSource | None]]] = []
        if part[""] == "OPEXPR" and lineage.is_equality(part):
            sides = (part["args"], part["args"][::-1])
            pairs = [(operand, lineage.origins(self._node, partner)) for operand, partner in sides]
        elif part[""] == "SUBPLAN" and part["subLinkType"] == SubLinkType.EXISTS_SUBLINK:
            return [
                (ColumnSource(*equal.source), [ColumnSource(number, equal.column)])
                for number in self._drivers(lineage.plan_of(part), _NEEDING_INPUT)
                for equal in self._plan.scans[number].equal
                if equal.source is not None and equal.source[0] in self._scans
                if equal.column >= 0
            ]
        elif part[""] == "SUBPLAN":
            plan = lineage.plan_of(part)
            pairs = [(operand, lineage.origins(plan, shown)) for operand, shown in compared_pairs(lineage, part)]
        return [
            (column, list(filter(None, sources)))
            for operand, sources in pairs
            if (column := self._column(self._node, operand)) and all(sources)
        ]

    # -- searches

    def _following(self, source: ColumnSource, column: ColumnSource) -> list[Steps]:
        """Returns the ways to the target that find the values of `source`, and look them up in `column`."""
        if source.scan in (column.scan, self._target):
            return []
        starts = self._steps_to(self._plan.scans[source.scan], {source.scan, column.scan, self._target})
        return [whole for steps in starts for whole in self._across(steps, _Join(source, column), set())]

    def _steps_to(self, scan: Scan, used: set[int]) -> list[Steps]:
        """Returns the ways to find the rows of a scan. The first is by itself, and the others follow its equalities
        with scans that are not `used`.
        """
        alone = replace(scan, equal=[equal for equal in scan.equal if equal.source is None])
        ways = [[alone]]
        for equal in scan.equal if len(used) <= MAX_STEPS else ():
            if equal.source is not None and equal.source[0] not in used and self._is_indexed(scan, equal.compared):
                for steps in self._steps_to(self._plan.scans[equal.source[0]], used | {equal.source[0]}):
                    link = replace(equal, source=(len(steps) - 1, equal.source[1]))
                    ways.append([*steps, replace(alone, equal=[*alone.equal, link])])
        return sorted(ways, key=len)[: 2 * MAX_SEARCHES]

    def _onward(self, steps: Steps, number: int, passed: set[int]) -> list[Steps]:
        """Returns the ways on to the target, after `steps` have found rows of the scan `number`."""
        if number == self._target:
            return [steps]
        joins = [join for join in self._joins if join.start.scan == number and join.end.scan not in passed]
        return [whole for join in joins for whole in self._across(steps, join, passed | {number})]

    def _across(self, steps: Steps, join: _Join, passed: set[int]) -> list[Steps]:
        """Works like `_onward`, but continues with this join."""
        given = self._lineage.tables[join.start.scan].columns[join.start.column]
        item = expressions.Scope(self._lineage.names, self._lineage.tables[join.end.scan], 0).column_at(join.end.column)
        is_comparable = item.type in types.NATIVE.values() and types.family(item.type) == types.family(given.type)
        if len(steps) >= MAX_STEPS or not is_comparable:
            return []
        if not self._is_indexed(self._plan.scans[join.end.scan], item.compared):
            return []
        scan = self._copy(join.end.scan, [])
        scan.equal.append(
            EqualityFilter(item.compared, item.type, item.column, source=(len(steps) - 1, join.start.column))
        )
        return self._onward([*steps, scan], join.end.scan, passed)

    def _is_indexed(self, scan: Scan, compared: str) -> bool:
        """Returns whether the expression is part of the primary key or of an index of the scan's table."""
        stored = self._plan.tables[scan.table]
        return any(compared in key_expressions(stored.table, index) for index in [None, *stored.indexes])

    def _searches(self, ways: list[list[Steps]]) -> list[KeySearch]:
        """Returns the searches for these ways to the target. A last step that would look up whole keys is left out."""
        key = list(self._lineage.tables[self._target].primary_key)
        searches = []
        for steps in [way for some in ways for way in some]:
            links = [
                equal.source
                for equal in steps[-1].equal
                if equal.source and [equal.column] == key and not equal.is_cast
            ]
            searches.append(KeySearch(steps[:-1], [links[0][1]]) if links else KeySearch(steps, key))
        return searches


def _substituted(item: Any, replacements: dict[int, Node]) -> Any:
    """Returns a copy of a tree, in which the nodes with these identities are replaced."""
    if type(item) is dict:
        return replacements.get(id(item)) or {name: _substituted(value, replacements) for name, value in item.items()}
    return [_substituted(element, replacements) for element in item] if type(item) is list else item
