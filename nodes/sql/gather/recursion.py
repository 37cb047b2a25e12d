"""Finds the scans of a recursive query that need only the rows which it can reach, as in a walk through a tree.

    WITH RECURSIVE path AS (SELECT * FROM nodes WHERE id = 5 UNION SELECT n.* FROM path JOIN nodes n ON n.id = path.up)

The recursive part joins a scan with a column of the query's own rows. These rows come from the first part, or from that
scan itself. So the scan needs the rows that match the first part, then those that match these, and so on.
nodes/gateway/execution/recursive_reads.py reads them.
"""

from __future__ import annotations

from nodes.sql import tree
from nodes.sql.gather.lineage import JOINS, ColumnSource
from nodes.sql.gather.scans import ScanCollector
from nodes.sql.plans.gathered import Recursion
from nodes.sql.schema import UUID
from nodes.sql.tree import Node
from nodes.sql.values import types

_KEY_TYPES = (*types.INTEGERS, *types.TEXTS, UUID)


def add_recursions(collector: ScanCollector) -> None:
    """Sets the `recursion` of the plan's scans."""
    lineage = collector.lineage
    unions = [node for node, _ in collector.visited if node[""] == "RECURSIVEUNION"]
    for union in () if collector.has_repeated_scans else unions:
        joins = [node for node in tree.walk(union["righttree"]) if node[""] in JOINS]
        for join in () if lineage.calls_with_effects([union]) else joins:
            for operand, partner in lineage.restricting_equalities(join):
                for target in lineage.restrictable(join, operand, may_cast=False):
                    _add(collector, union, target, lineage.first_shown(join, partner))


def _add(collector: ScanCollector, union: Node, target: ColumnSource, partner: tuple[Node, int] | None) -> None:
    """Restricts the column `target`, if its `partner` is a column of the `union` that gets its values in that way."""
    if partner is None or partner[0][""] != "WORKTABLESCAN" or partner[0]["wtParam"] != union["wtParam"]:
        return
    lineage = collector.lineage
    parts = (union["lefttree"], union["righttree"])
    first, following = [lineage.origin(part, part["targetlist"][partner[1]]["expr"]) for part in parts]
    if first is None or following is None or following.scan != target.scan or first.scan in collector.covered:
        return
    kinds = [lineage.tables[origin.scan].columns[origin.column].type for origin in (first, following, target)]
    if all(type in _KEY_TYPES and types.family(type) == types.family(kinds[0]) for type in kinds):
        collector.amend(target.scan, recursion=Recursion(target.column, (first.scan, first.column), following.column))
