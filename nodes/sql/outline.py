"""Says in a few lines how a plan finds its rows. The admin shows them beside the statement.

*Invariant*: an outline names tables, indexes and columns, but no value. *Left out*: what only a run decides, such as
a scan instead of an index that finds too many rows. EXPLAIN shows that.
"""

from __future__ import annotations

from nodes.sql.gather.reads import RowFilter, best_index
from nodes.sql.plan import GatherPlan, InsertPlan, Plan, SearchPlan
from nodes.sql.schema import CATALOG_TABLE, SKIP_LOCKED, TableDef

MAX_CHARACTERS = 1_000


def outline(plan: Plan) -> str:
    """Returns "" for a statement that uses no table."""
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
    text = "\n".join(lines)
    return text if len(text) <= MAX_CHARACTERS else f"{text[: MAX_CHARACTERS - 1]}…"


def _gathered(plan: GatherPlan) -> list[str]:
    lines: list[str] = []
    earlier: set[int] = set()
    for scans in plan.rounds:
        lines += [_read(plan, at, earlier) for at in scans]
        earlier.update(scans)
    if lines:
        lines.append("The gateway evaluates the statement on these rows")
    return lines + [f"Write {plan.tables[at].table.local_name}" for at in plan.written]


def _read(plan: GatherPlan, at: int, earlier: set[int]) -> str:
    """Chooses as `reads.find` does, for one value of each parameter and one row of each `earlier` scan."""
    scan = plan.scans[at]
    top_n = plan.top_n
    stored = plan.tables[scan.table]
    table = stored.table
    equal = [each for each in scan.equal if each.source is None or each.source[0] in earlier]
    row_filter = RowFilter([([each.compared], [(None,)]) for each in equal], scan.conjuncts)
    row_filter.ranges = [(each.compared, each.operator, None) for each in scan.ranges]
    order = top_n.order if top_n is not None and top_n.scan == at else scan.first_by
    if order is not None:
        row_filter.order = order
        row_filter.limit = 1
    index = None if scan.wait == SKIP_LOCKED else best_index(stored, row_filter)
    depth = len(row_filter.keys([table.columns[each].sql for each in table.primary_key])[0])
    path = _key_path(table, depth, set(table.primary_key[:depth])) if index is None else f"by index {index.local_name}"
    sources = {
        plan.tables[plan.scans[each.source[0]].table].table.local_name for each in equal if each.source is not None
    }
    joined = f", for the rows of {' and '.join(sorted(sources))}" if sources else ""
    return f"Read {table.local_name}, {path}{joined}{'' if order is None else ', first rows only'}"


def _key_path(table: TableDef, depth: int, known: set[int]) -> str:
    """The statement has values for the `known` columns, among them the first `depth` of the primary key."""
    names = ", ".join([table.columns[at].name for at in table.primary_key[:depth]])
    path = f"by key ({names})" if depth else "scan"
    return path if table.id == CATALOG_TABLE or set(table.shard_by) <= known else f"{path} on all shards"
