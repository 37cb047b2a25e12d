"""Restricts a scan by `<` and `>` with the columns of other scans, as rules 2 and 3 of scans.py do by `=`.

    nodes AS root JOIN nodes ON nodes.lft BETWEEN root.lft AND root.rgt WHERE root.id = 5
    log WHERE at > (SELECT at FROM log WHERE id = 5)

A row that is greater than some value of the other scan is greater than the least one. So the scan gets one range.
"""

from __future__ import annotations

from msgspec.structs import replace

from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.lineage import JOINS, ColumnSource, Lineage, is_discarded_by, join_conditions, strip_relabel
from nodes.sql.gather.scans import COMMUTED, ScanCollector
from nodes.sql.plans.gathered import GatherPlan, JoinedRange
from nodes.sql.pushdown.expressions import conjuncts
from nodes.sql.tree import Node, ParamKind
from nodes.sql.values import types

_ORDERED_TYPES = (*types.STORED_AS_INTEGERS, *types.TEXTS)  # Python orders their values as the engine does


def add_joined_ranges(plan: GatherPlan, collector: ScanCollector) -> None:
    """Sets the `joined_ranges` of the plan's scans, for the columns that a key or an index has."""
    lineage = collector.lineage
    if len(plan.scans) < 2 or collector.has_repeated_scans:
        return
    for node, params in collector.visited:
        is_join = node[""] in JOINS and not lineage.has_effects_below(node)
        parts = join_conditions(node) if is_join else conjuncts(node["qual"]) if node[""] == "SEQSCAN" else []
        for operand, operator, partner in [form for part in parts for form in _comparisons(lineage, part)]:
            if not is_join:
                param = strip_relabel(partner)
                source = params.get(param["paramid"]) if param.get("paramkind") == ParamKind.PARAM_EXEC else None
            elif is_discarded_by(node, operand, partner):
                source = lineage.origin(node, partner)
            else:
                continue
            if source is not None and source.scan not in collector.covered:
                for target in lineage.restrictable(node, operand, may_cast=False):
                    _add(plan, target, operator, source)


def _comparisons(lineage: Lineage, part: Node) -> list[tuple[Node, str, Node]]:
    """Returns `a < b` and `b > a` for such a condition, or else []."""
    if part[""] != "OPEXPR" or (operator := lineage.names.operator(part["opno"])) not in COMMUTED:
        return []
    if not lineage.names.collation(part["inputcollid"]).is_bytewise:
        return []
    left, right = part["args"]
    return [(left, operator, right), (right, COMMUTED[operator], left)]


def _add(plan: GatherPlan, target: ColumnSource, operator: str, source: ColumnSource) -> None:
    scan = plan.scans[target.scan]
    stored = plan.tables[scan.table]
    column = stored.table.columns[target.column]
    given = plan.tables[plan.scans[source.scan].table].table.columns[source.column]
    is_comparable = column.type in _ORDERED_TYPES and types.family(column.type) == types.family(given.type)
    if is_comparable and any(column.sql in key_expressions(stored.table, index) for index in [None, *stored.indexes]):
        bound = JoinedRange(column.sql, operator, (source.scan, source.column))
        plan.scans[target.scan] = replace(scan, joined_ranges=[*scan.joined_ranges, bound])
