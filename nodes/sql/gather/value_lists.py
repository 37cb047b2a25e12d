"""Restricts a scan that is joined with a list of values, as drivers write it to change many rows at once.

    UPDATE stock SET count = v.count FROM (VALUES (1, 5), (2, 7)) AS v (id, count) WHERE stock.id = v.id
    SELECT … FROM unnest($1::int[]) AS wanted (id) JOIN stock USING (id)

This is rule 2 of scans.py, with values that are known before any read.
"""

from __future__ import annotations

from nodes.sql.gather.lineage import JOINS, strip_relabel
from nodes.sql.gather.scans import ScanCollector, equality_filter
from nodes.sql.plans.gathered import EqualityFilter
from nodes.sql.pushdown.expressions import Scope, TypedExpr, Untranslatable
from nodes.sql.tree import Node, ParamKind
from nodes.sql.values import types

_LISTS = ("VALUESSCAN", "FUNCTIONSCAN")


def add_value_lists(collector: ScanCollector) -> None:
    """Gives the collector's scans an equality for each list with which a join compares one of their columns."""
    lineage = collector.lineage
    if not any(node[""] in _LISTS for node, _ in collector.visited):
        return
    for node, _ in collector.visited:
        if node[""] not in JOINS or lineage.has_effects_below(node):
            continue
        for operand, partner in lineage.restricting_equalities(node):
            if (listed := lineage.first_shown(node, partner)) is None:
                continue
            for target in lineage.restrictable(node, operand, may_cast=False):
                scope = Scope(collector.names, lineage.tables[target.scan], collector.parameters, source="")
                if (equal := _equality(scope, scope.column_at(target.column), *listed)) is not None:
                    collector.amend(target.scan, equal=[*collector.scans[target.scan].equal, equal], is_narrowed=True)


def _equality(scope: Scope, column: TypedExpr, node: Node, position: int) -> EqualityFilter | None:
    """Returns the filter that `column` has a value of the column `position` of `node`, or None if they are unknown."""
    try:
        if node[""] == "VALUESSCAN":
            values = [scope.translate(row[position]) for row in node["values_lists"]]
        elif (array := _unnested(scope, node, position)) is None:
            return None
        elif array.get("paramkind") == ParamKind.PARAM_EXTERN:
            return EqualityFilter(column.compared, column.type, column.column, array=int(array["paramid"]) - 1)
        else:
            values = scope.elements(array)
        if all(types.family(value.type) == types.family(column.type) and not value.may_fail for value in values):
            return equality_filter(column, values)
    except Untranslatable:
        pass
    return None


def _unnested(scope: Scope, node: Node, position: int) -> Node | None:
    """Returns the array whose elements the column `position` of `node` shows, or None if it shows something else."""
    functions = node["functions"] if node[""] == "FUNCTIONSCAN" else []
    if position >= len(functions) or any(function["funccolcount"] != "1" for function in functions):
        return None
    call = functions[position]["funcexpr"]
    is_unnest = call[""] == "FUNCEXPR" and scope.names.function(call["funcid"]) == "unnest"
    return strip_relabel(call["args"][0]) if is_unnest else None
