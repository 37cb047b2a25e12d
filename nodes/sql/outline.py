"""Says in a few lines how a plan finds its rows. The admin shows them beside the statement.

*Invariant*: an outline names tables, indexes and columns, but no value. *Left out*: what only a run decides, such as
a scan instead of an index that finds too many rows. EXPLAIN shows that.
"""

from __future__ import annotations

from nodes.sql.gather.costs import best_index
from nodes.sql.gather.row_filters import RowFilter
from nodes.sql.locks import WaitPolicy
from nodes.sql.plans.gathered import EqualityFilter, GatherPlan, Scan
from nodes.sql.plans.kinds import QueryPlan
from nodes.sql.plans.pushdown import InsertPlan, SearchPlan
from nodes.sql.schema import CATALOG_TABLE, TableDef

MAX_CHARACTERS = 1_000


def outline(plan: QueryPlan) -> str:
    """Returns the lines that describe a plan, or "" for a statement that uses no table."""
    pushdown = plan.pushdown
    lines: list[str] = []
    if plan.gathered is not None and plan.gathered.runs_code:
        lines = ["PostgreSQL runs the statement with its functions and triggers, until it has all their rows"]
    elif plan.gathered is not None:
        lines = _gathered(plan.gathered)
    elif isinstance(pushdown, InsertPlan):
        lines = [f"The shards insert into {pushdown.table.local_name}"]
    elif isinstance(pushdown, SearchPlan) and pushdown.table is not None and pushdown.route is not None:
        path = _key_path(pushdown.table, pushdown.route.depth, set(pushdown.route.key_columns))
        lines = [f"Read {pushdown.table.local_name}, {path}", f"The shards run the {plan.kind.upper()}"]
    # A name may contain line breaks, and each line becomes a level of the admin's tree.
    text = "\n".join([" ".join(line.splitlines()) for line in lines])
    return text if len(text) <= MAX_CHARACTERS else f"{text[: MAX_CHARACTERS - 1]}…"


def _gathered(plan: GatherPlan) -> list[str]:
    lines: list[str] = []
    earlier: set[int] = set()
    for scans in plan.rounds:
        lines += [_read(plan, scan, earlier) for scan in scans]
        earlier.update(scans)
    if lines:
        lines.append("The gateway evaluates the statement on these rows")
    return lines + [f"Write {plan.tables[table].table.local_name}" for table in plan.written]


def _read(plan: GatherPlan, scan_number: int, earlier: set[int]) -> str:
    """Returns the line for one scan, such as "Read lines, by index lines_order, for the rows of orders".

    It chooses as `reads.find` does, for one value of each parameter and one row of each `earlier` scan.
    """
    scan = plan.scans[scan_number]
    stored = plan.tables[scan.table]
    table = stored.table
    equal = usable_equalities(scan, earlier)
    row_filter = generic_filter(plan, scan_number, earlier)
    index = None if scan.wait == WaitPolicy.SKIP_LOCKED else best_index(stored, row_filter)
    depth = len(row_filter.keys([table.columns[column].sql for column in table.primary_key])[0])
    path = _key_path(table, depth, set(table.primary_key[:depth])) if index is None else f"by index {index.local_name}"
    sources = {
        plan.tables[plan.scans[equality.source[0]].table].table.local_name
        for equality in equal
        if equality.source is not None
    }
    joined = f", for the rows of {' and '.join(sorted(sources))}" if sources else ""
    return f"Read {table.local_name}, {path}{joined}{', first rows only' if row_filter.limit else ''}"


def usable_equalities(scan: Scan, earlier: set[int]) -> list[EqualityFilter]:
    """Returns the equalities whose values are known once the `earlier` scans have their rows."""
    return [equality for equality in scan.equal if equality.source is None or equality.source[0] in earlier]


def generic_filter(plan: GatherPlan, scan_number: int, earlier: set[int]) -> RowFilter:
    """Returns the filter of a scan with placeholder values. The choice of an index does not depend on the values."""
    scan = plan.scans[scan_number]
    top_n = plan.top_n
    equal = usable_equalities(scan, earlier)
    row_filter = RowFilter([([equality.compared], [(None,)]) for equality in equal], scan.conjuncts)
    row_filter.ranges = [(bound.compared, bound.operator, None) for bound in scan.ranges]
    order = top_n.order if top_n is not None and top_n.scan == scan_number else scan.first_by
    if order is not None:
        row_filter.order = order
        row_filter.limit = 1
    return row_filter


def _key_path(table: TableDef, depth: int, known: set[int]) -> str:
    """Describes a read without an index.

    The statement has values for the `known` columns, among them the first `depth` of the primary key.
    """
    names = ", ".join([table.columns[position].name for position in table.primary_key[:depth]])
    path = f"by key ({names})" if depth else "scan"
    return path if table.id == CATALOG_TABLE or set(table.shard_by) <= known else f"{path} on all shards"
