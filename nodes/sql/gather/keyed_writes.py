"""Recognizes a gathered UPDATE or DELETE that names the primary keys of its rows.

Such a write can lock these rows as it reads them, and so needs no snapshot (nodes/gateway/execution/isolation.py).
"""

from __future__ import annotations

from nodes.sql.gather import costs
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.gather.steps import comparable_values, fixed_values
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.plans.inline import InlineChange


def written_keys(gathered: GatherStatement) -> Tuples:
    """Returns the keys that an UPDATE or a DELETE names, or [] if it searches other rows or has further conditions.

    It raises the error of an expression that gives a key.
    """
    plan = gathered.plan
    if not _only_changes_scanned_rows(plan):
        return []
    scan = plan.scans[0]
    table = plan.tables[scan.table].table
    key_columns = [table.columns[position].sql for position in table.primary_key]
    row_filter = RowFilter()
    for equal in scan.equal:
        values = fixed_values(equal, gathered.values, plan.parameters) if equal.compared in key_columns else None
        if not values:
            return []
        row_filter.equal.append(([equal.compared], [(value,) for value in comparable_values(equal, values)]))
    if len(row_filter.equal) != len(key_columns):
        return []
    keys = row_filter.keys(key_columns)
    # A write that changes only some of its rows runs again, which must not give a random join a second chance.
    max_keys = costs.FEW_KEYS if isinstance(plan.inline_plan, InlineChange) else 1
    return keys if 0 < len(keys) <= max_keys and len(keys[0]) == len(key_columns) else []


def _only_changes_scanned_rows(plan: GatherPlan) -> bool:
    """Returns whether the statement has one scan of only equalities, and no effect unless it changes a row of that.

    With other conditions it would wait for the lock of a row that fails them, which PostgreSQL does not.
    """
    if len(plan.scans) != 1 or plan.unions or plan.may_replace_rows:
        return False
    if plan.runs_code or plan.has_effects or plan.sequences:
        return False
    scan = plan.scans[0]
    has_only_equalities = scan.is_complete and not scan.ranges and len(scan.restated) == len(scan.conjuncts)
    return has_only_equalities and scan.writes and plan.written[:1] == [scan.table] and scan.wait == WaitPolicy.WAIT
