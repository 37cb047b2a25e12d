"""Follows the variables of PostgreSQL's plan down to the columns of its scans, for the rules of scans.py.

The plan is a tree of dicts (nodes/sql/tree.py). The `lefttree` of a node is its outer input, and the `righttree` its
inner one. A variable names a position in the `targetlist` of an input.

A condition on a variable may be moved down to its scan if that removes whole results, and changes no other one. That
holds for joins, sorts and the branches of a UNION. It holds for a key of GROUP BY, DISTINCT or PARTITION BY, because
all rows of a group go together, unless they are equal only under a folding (values/collations.py). It never holds below
a LIMIT, where other rows would move up, or in a CTE, which other scans read too.

The rows of other scans may still form a part of a group that is not needed. PostgreSQL computes its result before it
discards that. So no condition is moved below an expression such as `1 / sum(x)`, which may fail for that part alone.
These rows also lack their partners. So if a table is read twice, no condition is moved below a filter such as
`1 / (SELECT count(*) …) > 0` either.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from nodes.sql import tree
from nodes.sql.pushdown import expressions
from nodes.sql.schema import TableDef
from nodes.sql.tree import JoinType, Node, NullTestType, RTEKind
from nodes.sql.values import key_casts, types

# A plan's variables refer to its two inputs by these numbers, which are PostgreSQL's OUTER_VAR and INNER_VAR.
OUTER = "-2"
INNER = "-1"
SIDES = {OUTER: "lefttree", INNER: "righttree"}
JOINS = ("NESTLOOP", "HASHJOIN", "MERGEJOIN")
# A join discards the rows of these sides that match nothing.
DISCARDED: dict[JoinType, tuple[str, ...]] = {
    JoinType.JOIN_INNER: (OUTER, INNER),
    JoinType.JOIN_LEFT: (INNER,),
    JoinType.JOIN_FULL: (),
    JoinType.JOIN_RIGHT: (OUTER,),
    JoinType.JOIN_SEMI: (OUTER, INNER),
    JoinType.JOIN_ANTI: (INNER,),
    JoinType.JOIN_RIGHT_SEMI: (OUTER, INNER),
    JoinType.JOIN_RIGHT_ANTI: (OUTER,),
}
# The rows of a driving side give their results one by one, independent of each other. The columns of any other side may
# be filled with NULL.
DRIVING: dict[JoinType, tuple[str, ...]] = {
    JoinType.JOIN_INNER: (OUTER, INNER),
    JoinType.JOIN_LEFT: (OUTER,),
    JoinType.JOIN_FULL: (),
    JoinType.JOIN_RIGHT: (INNER,),
    JoinType.JOIN_SEMI: (OUTER,),
    JoinType.JOIN_ANTI: (OUTER,),
    JoinType.JOIN_RIGHT_SEMI: (INNER,),
    JoinType.JOIN_RIGHT_ANTI: (INNER,),
}
# These nodes treat each row of their inputs by itself, so a row that is left out changes no other one.
ROW_BY_ROW = ("HASH", "MATERIAL", "MEMOIZE", "SORT", "INCREMENTALSORT", "RESULT", "LOCKROWS", "SUBQUERYSCAN", *JOINS)
GROUPINGS = ("AGG", "GROUP", "UNIQUE")
_APPENDS = ("APPEND", "MERGEAPPEND")
# These nodes work on groups of rows. Each has this prefix in the names of the fields that describe its keys.
_KEY_FIELDS = {"AGG": "grp", "GROUP": "grp", "UNIQUE": "uniq", "WINDOWAGG": "part", "SETOP": "cmp"}
_PASS_THROUGH = (*ROW_BY_ROW, *_APPENDS, *_KEY_FIELDS, "LIMIT", "CTESCAN")  # they show their inputs
_TYPMOD_HEADER = 4  # PostgreSQL adds this to the length of a VARCHAR
# `OidResolver.function` puts a dot in front of the name of a user's function, and any of these may have effects.
_MAY_HAVE_EFFECTS = re.compile(r"\.|(nextval|setval|set_config|pg_notify)$|pg_(try_)?advisory_")
# These operators and functions may fail if their last argument is 0 or negative.
_PARTIAL_FUNCTIONS = ("/", "%", "div", "mod", "ln", "log", "log10", "sqrt")
_OVER_MANY_ROWS = ("AGGREF", "WINDOWFUNC", "SUBPLAN")


@dataclass(frozen=True)
class ColumnSource:
    """Says which column of which scan a variable comes from, whether a condition on the variable may restrict that
    scan, and whether the variable may be NULL.
    """

    scan: int
    column: int
    may_restrict: bool = True
    may_be_null: bool = field(default=True, compare=False)


@dataclass
class Lineage:
    """Answers questions about the plan `statement`. `ScanCollector` fills in its scans as it finds them."""

    statement: Node
    names: expressions.OidResolver
    tables: list[TableDef] = field(default_factory=list)  # of each scan
    positions: dict[int, int] = field(default_factory=dict)  # the scan of each plan node, by the node's identity
    extremes: dict[int, ColumnSource] = field(default_factory=dict)  # by the identity of a min or max
    _effects_below: dict[int, bool] = field(default_factory=dict)  # by the identity of a plan node
    _failing_filters: dict[int, bool] = field(default_factory=dict)  # likewise

    def plan_of(self, subplan: Node) -> Node:
        """Returns the plan to which a SUBPLAN node refers."""
        plan: Node = self.statement["subplans"][int(subplan["plan_id"]) - 1]
        return plan

    def origin(self, node: Node, expression: Node, may_cast: bool = False) -> ColumnSource | None:
        """Follows a variable of `node` down to its scan. Returns None unless the expression is one scan's column.

        If it `may_cast`, the expression may also be that column after one of the casts of values/key_casts.py.
        """
        origins = self.origins(node, expression, may_cast)
        return origins[0] if len(origins) == 1 else None

    def origins(self, node: Node, expression: Node, may_cast: bool = False) -> list[ColumnSource | None]:
        """Works like `origin`, but has an answer for each branch of a UNION."""
        if may_cast and (cast := self.cast_in(expression)) is not None:
            return [origin and self.after_cast(origin, cast) for origin in self.origins(node, cast["arg"])]
        variable = strip_relabel(expression)
        # Numbers below 1 mean the whole row or a system column. A min or a max may have a scan of its own.
        if variable[""] != "VAR" or int(variable["varattno"]) < 1:
            return [self.extremes.get(id(variable))]
        position = int(variable["varattno"]) - 1
        if node[""] == "SEQSCAN" and id(node) in self.positions:
            number = self.positions[id(node)]
            column = self.tables[number].visible[position]
            return [ColumnSource(number, column, may_be_null=not self.tables[number].columns[column].not_null)]
        if node[""] not in _PASS_THROUGH or node.get("groupingSets"):
            return [None]
        may_restrict = node[""] in (*ROW_BY_ROW, *_APPENDS) or self._is_key_of_groups(node, variable)
        is_filled = node[""] in JOINS and variable["varno"] not in DRIVING[node["jointype"]]
        origins: list[ColumnSource | None] = []
        for below in self._inputs_of(node, variable):
            shown = below["targetlist"][position]["expr"]
            is_tested = any(excludes_null(part, shown) for part in expressions.conjuncts(below["qual"]))
            origins += [
                origin
                and replace(
                    origin,
                    may_restrict=origin.may_restrict and may_restrict and not self._may_fail_on_other_rows(below),
                    may_be_null=is_filled or (origin.may_be_null and not is_tested),
                )
                for origin in self.origins(below, shown, may_cast)
            ]
        return origins or [None]

    def first_shown(self, node: Node, expression: Node) -> tuple[Node, int] | None:
        """Follows a variable of `node` down to the scan of a table, a list or a function. Returns that node and the
        position of the column, or None unless the expression is one such column.
        """
        variable = strip_relabel(expression)
        if variable[""] != "VAR" or (position := int(variable["varattno"]) - 1) < 0:
            return None
        if node[""] not in _PASS_THROUGH:
            return node, position
        below = self._inputs_of(node, variable)
        return self.first_shown(below[0], below[0]["targetlist"][position]["expr"]) if len(below) == 1 else None

    def restrictable(self, node: Node, expression: Node, may_cast: bool = True) -> list[ColumnSource]:
        """Returns those `origins` whose scans an equality of the expression may restrict."""
        return [origin for origin in self.origins(node, expression, may_cast) if origin and origin.may_restrict]

    def restricting_equalities(self, join: Node) -> list[tuple[Node, Node]]:
        """Returns the operands of the join's equalities, as pairs whose first one is on a side that the join discards
        unless it matches. An equality of an inner join gives two pairs.
        """
        parts = [part for part in join_conditions(join) if part[""] == "OPEXPR" and self.is_equality(part)]
        pairs = [pair for part in parts for pair in (part["args"], part["args"][::-1])]
        return [(operand, partner) for operand, partner in pairs if is_discarded_by(join, operand, partner)]

    def cast_in(self, expression: Node) -> Node | None:
        """Returns the node of the cast, if the expression converts a value by its text, and cuts no key short."""
        node = strip_relabel(expression)
        if node[""] == "FUNCEXPR" and self.names.function(node["funcid"]) == "varchar" and len(node["args"]) == 3:
            length = int.from_bytes(node["args"][1].get("datum", b"")[:4], "little") - _TYPMOD_HEADER
            node = strip_relabel(node["args"][0]) if length >= key_casts.LONGEST_TEXT else node
        return node if node[""] == "COERCEVIAIO" else None

    def after_cast(self, origin: ColumnSource, cast: Node) -> ColumnSource | None:
        """Returns the origin of a cast of a column, or None unless values/key_casts.py knows that cast.

        A number has only one text, but many texts give the same number. So the cast of a text restricts nothing.
        """
        result = types.NATIVE.get(int(cast["resulttype"]), "")
        if not key_casts.is_convertible(self.tables[origin.scan].columns[origin.column].type, result):
            return None
        return replace(origin, may_restrict=origin.may_restrict and result in types.TEXTS)

    def _inputs_of(self, node: Node, variable: Node) -> list[Node]:
        """Returns the nodes from which a variable of `node` takes its values."""
        if node[""] == "CTESCAN":
            return [self.statement["subplans"][int(node["ctePlanId"]) - 1]]
        if node[""] in _APPENDS or node[""] == "SUBQUERYSCAN":
            return inputs(node)
        below = node[SIDES[variable["varno"]]] if variable["varno"] in SIDES else None
        return [below] if below else []

    def _is_key_of_groups(self, node: Node, variable: Node) -> bool:
        """Returns whether the node works on groups, in each of which all rows have the same value of the variable."""
        if (prefix := _KEY_FIELDS.get(node[""])) is None or self._has_folded_keys(node):
            return False
        if self.may_fail_on_fewer_rows(tree.walk([node["targetlist"], node["qual"]])):
            return False
        # A grouped query shows no columns but those on which its groups agree.
        return prefix == "grp" or variable["varattno"] in (node[f"{prefix}ColIdx"] or ())

    def _may_fail_on_other_rows(self, node: Node) -> bool:
        """Returns whether the node's filter may fail for a row that only another scan of the same table has found."""
        if not self.statement["subplans"]:
            return False
        if id(node) not in self._failing_filters:
            ids = [entry["relid"] for entry in self.statement["rtable"] if entry["rtekind"] == RTEKind.RTE_RELATION]
            filters = tree.walk([node["qual"], node.get("joinqual")])
            self._failing_filters[id(node)] = len(set(ids)) < len(ids) and self.may_fail_on_fewer_rows(filters)
        return self._failing_filters[id(node)]

    def may_fail_on_fewer_rows(self, nodes: Iterable[Node]) -> bool:
        """Returns whether one of the nodes takes an aggregate or a subquery as a divisor, or takes its log or root."""
        for node in nodes:
            if node[""] in ("OPEXPR", "FUNCEXPR"):
                is_operator = node[""] == "OPEXPR"
                name = self.names.operator(node["opno"]) if is_operator else self.names.function(node["funcid"])
                operands = tree.walk(node["args"][-1]) if name in _PARTIAL_FUNCTIONS else ()
                if any(operand[""] in _OVER_MANY_ROWS for operand in operands):
                    return True
        return False

    def groups_by_key(self, node: Node, scan: int) -> bool:
        """Returns whether the node is a GROUP BY or a DISTINCT, none of whose groups has two rows of the scan."""
        if node[""] not in GROUPINGS or node.get("groupingSets"):
            return False
        below = node["lefttree"]
        positions = node[f"{_KEY_FIELDS[node['']]}ColIdx"] or ()
        origins = [self.origin(below, below["targetlist"][int(position) - 1]["expr"]) for position in positions]
        columns = {origin.column for origin in origins if origin is not None and origin.scan == scan}
        return columns.issuperset(self.tables[scan].primary_key) and not self._has_folded_keys(node)

    def _has_folded_keys(self, node: Node) -> bool:
        prefix = _KEY_FIELDS[node[""]]
        return any(map(self.folding, node[f"{prefix}Operators"] or (), node[f"{prefix}Collations"] or (), strict=True))

    def folding(self, operator: str, collation: str) -> str:
        """Returns the folding by which the operator compares under the collation, or "". Both arguments are ids."""
        return expressions.folding(self.names, self.names.operand_type(operator), collation)

    def is_equality(self, condition: Node) -> bool:
        """Returns whether the condition is `=` or `= ANY` under a deterministic collation."""
        is_list = condition[""] == "SCALARARRAYOPEXPR" and condition["useOr"] == "true"
        return (
            (is_list or condition[""] == "OPEXPR")
            and self.names.operator(condition["opno"]) == "="
            and self.names.collation(condition["inputcollid"]).is_deterministic
        )

    def has_effects_below(self, node: Node) -> bool:
        """Returns whether any node below this one computes a column by a function that may have effects."""
        if id(node) not in self._effects_below:
            self._effects_below[id(node)] = any(map(self.has_effects, inputs(node)))
        return self._effects_below[id(node)]

    def has_effects(self, node: Node) -> bool:
        """Works like `has_effects_below`, but includes the node itself."""
        return self.calls_with_effects(node["targetlist"] or []) or self.has_effects_below(node)

    def calls_with_effects(self, nodes: list[Node]) -> bool:
        """Returns whether these expressions or plans, or their subqueries, call a function that may have effects."""
        for node in tree.walk(nodes):
            if node[""] == "FUNCEXPR" and _MAY_HAVE_EFFECTS.match(self.names.function(node["funcid"])):
                return True
            if node[""] == "SUBPLAN" and self.calls_with_effects([self.plan_of(node)]):
                return True
        return False


def inputs(node: Node) -> list[Node]:
    """Returns the nodes directly below a node of the plan, without the subqueries in its expressions."""
    single = [below for name in ("lefttree", "righttree", "subplan") if (below := node.get(name))]
    return single + (node.get("appendplans") or node.get("mergeplans") or [])


def join_conditions(join: Node) -> list[Node]:
    """Returns the conjuncts that decide whether two rows match."""
    clauses = [*(join.get("hashclauses") or ()), *(join.get("mergeclauses") or ()), *(join["joinqual"] or ())]
    return expressions.conjuncts(clauses)


def is_discarded_by(join: Node, operand: Node, partner: Node) -> bool:
    """Returns whether the join discards a row whose `operand` matches no `partner` of the other side."""
    side = side_of(operand)
    return side in DISCARDED[join["jointype"]] and side != side_of(partner)


def side_of(operand: Node) -> str:
    """Returns OUTER or INNER if an operand of a join's condition has columns of only that side, or else ""."""
    sides = {node["varno"] for node in tree.walk(operand) if node[""] == "VAR"}
    return str(sides.pop()) if len(sides) == 1 else ""


def strip_relabel(expression: Node) -> Node:
    """Skips the casts that change nothing. One to CHAR or OID changes how values compare."""
    while expression[""] == "RELABELTYPE" and int(expression["resulttype"]) in types.NATIVE:
        expression = expression["arg"]
    return expression


def excludes_null(condition: Node, expression: Node) -> bool:
    """Returns whether the condition is `x IS NOT NULL` for the variable `expression` of the same node."""
    return condition.get("nulltesttype") == NullTestType.IS_NOT_NULL and is_same_variable(condition["arg"], expression)


def is_same_variable(one: Node, other: Node) -> bool:
    """Returns whether two expressions of one node are the same variable."""
    one = strip_relabel(one)
    other = strip_relabel(other)
    return one[""] == "VAR" and all(one[name] == other.get(name) for name in ("", "varno", "varattno"))
