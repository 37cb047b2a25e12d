"""Restricts the subquery of `x IN (SELECT y …)` to the values of x, where PostgreSQL has made no join of it.

That is so under OR or NOT, and in a select list. PostgreSQL also gives many an EXISTS this form.

The test is true if some y equals x. Otherwise it is NULL if a comparison gave NULL, and else false. So a row whose y
equals no gathered x can only turn false into NULL. It may be left out

- if NULL counts as false there, as in a WHERE without NOT. PostgreSQL marks that with `unknownEqFalse`;
- or if neither x nor y can be NULL. This serves NOT IN.

With several columns, each pair is judged by itself: one comparison that is false makes that of the rows false.
A subquery that has effects or locks rows stays whole.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from nodes.sql import tree
from nodes.sql.gather.lineage import ColumnSource, Lineage, excludes_null, is_same_variable, strip_relabel
from nodes.sql.pushdown.expressions import conjuncts
from nodes.sql.tree import Node, NullTestType, ParamKind

_ANY_SUBLINK = "2"  # PostgreSQL's `SubLinkType` for IN and ANY
_DECIDING_TESTS = {"and": NullTestType.IS_NOT_NULL, "or": NullTestType.IS_NULL}  # if their operand is NULL


def subplans_in(expressions: Any) -> Iterator[tuple[Node, list[Node]]]:
    """Yields each SUBPLAN node in the expressions, with its *guards*. If one of these is NULL, an enclosing AND or OR
    does not need the subquery's result. Django writes `NOT (x IN (…) AND x IS NOT NULL)`, in which x is a guard.
    """
    pending: list[tuple[Any, list[Node]]] = [(expressions, [])]
    while pending:
        item, guards = pending.pop()
        if type(item) is list:
            pending += [(element, guards) for element in item]
        elif type(item) is dict:
            if item[""] == "SUBPLAN":
                yield item, guards
            if item[""] != "BOOLEXPR":
                guards = []  # an aggregate, for example, sees other rows too
            elif (deciding := _DECIDING_TESTS.get(item["boolop"])) is not None:
                guards = guards + [part["arg"] for part in item["args"] if part.get("nulltesttype") == deciding]
            pending += [(value, guards) for value in item.values() if type(value) is not str]


def compared_pairs(lineage: Lineage, subplan: Node) -> list[tuple[Node, Node]]:
    """Returns x and y of each equality that a SUBPLAN node for `(x, …) IN (SELECT y, …)` tests, or [] for other nodes.

    x is an expression of the node that has the subquery, and y one of the subquery's top node.
    """
    if subplan["subLinkType"] != _ANY_SUBLINK:
        return []
    shown = [target["expr"] for target in lineage.plan_of(subplan)["targetlist"] or ()]
    by_param = dict(zip(map(str, tree.numbers(subplan["paramIds"])), shown, strict=False))
    pairs = []
    for part in conjuncts(subplan["testexpr"]):
        if part[""] == "OPEXPR" and lineage.is_equality(part):
            operand, param = map(strip_relabel, part["args"])
            if param.get("paramkind") == ParamKind.PARAM_EXEC and param["paramid"] in by_param:
                pairs.append((operand, by_param[param["paramid"]]))
    return pairs


def searched_columns(
    lineage: Lineage, node: Node, subplan: Node, guards: list[Node], params: dict[str, ColumnSource]
) -> list[tuple[ColumnSource, ColumnSource]]:
    """Returns each column of a subquery that this module's rule restricts, with the column that gives its values.

    `subplan` and `guards` are from `subplans_in` for the plan node `node`, which sees the parameters `params`.
    """
    plan = lineage.plan_of(subplan)
    pairs = compared_pairs(lineage, subplan)
    if not pairs or lineage.calls_with_effects([plan]) or any(below[""] == "LOCKROWS" for below in tree.walk(plan)):
        return []
    links = []
    for operand, shown in pairs:
        is_param = operand.get("paramkind") == ParamKind.PARAM_EXEC
        source = params.get(operand["paramid"]) if is_param else lineage.origin(node, operand, may_cast=True)
        if source is None:
            continue
        # A parameter may also be the result of a subquery, which is NULL if that has no row.
        has_value = not (source.may_be_null or is_param) or any(is_same_variable(guard, operand) for guard in guards)
        is_tested = any(excludes_null(part, shown) for part in conjuncts(plan["qual"]))
        links += [
            (target, source)
            for target in lineage.restrictable(plan, shown)
            if subplan["unknownEqFalse"] == "true" or (has_value and (is_tested or not target.may_be_null))
        ]
    return links
