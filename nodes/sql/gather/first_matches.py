"""Finds the scans of subqueries that need only their first rows, or the first ones for each key.

    EXISTS (SELECT FROM lines WHERE order_id = o.id AND …)              one line of each order, as for IN and DISTINCT
    (SELECT … FROM log WHERE order_id = o.id ORDER BY at DESC LIMIT 3)  the last three entries of each order
    (SELECT max(at) FROM log WHERE order_id = o.id)                     the last one
    SELECT count(*) FROM (SELECT … FROM orders WHERE … LIMIT 1000)      any 1,000 orders

The rule: nothing but a sort lies between the scan and the node that takes its first rows, and the shards can test its
whole filter, except for one equality that gives the key. Then the rows that they find pass PostgreSQL's filter too, and
the later ones would never count. A scan that locks rows, or whose columns have effects, is read whole.

Among rows that tie, PostgreSQL might prefer one that another scan has gathered, and whose partners are missing. So if a
LIMIT passes rows on to a join, it needs an order without ties, or the only rows of its table. A statement that runs
page by page needs such an order too, because each page reads the scan again, perhaps in another way.

nodes/gateway/execution/match_reads.py reads these rows.
"""

from __future__ import annotations

from nodes.sql import tree
from nodes.sql.gather.lineage import GROUPINGS, INNER, JOINS, OUTER, SIDES, inputs, join_conditions, strip_relabel
from nodes.sql.gather.scans import ScanCollector
from nodes.sql.gather.subqueries import compared_pairs
from nodes.sql.plans.gathered import FirstMatches, GatherPlan, SortKey
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.pushdown.expressions import conjuncts
from nodes.sql.tree import JoinType, Node, SubLinkType

_ONE_ROW = ShardSql("1, 0")
# A join only asks whether these sides have a matching row.
_TESTED_SIDES = {
    JoinType.JOIN_SEMI: INNER,
    JoinType.JOIN_ANTI: INNER,
    JoinType.JOIN_RIGHT_SEMI: OUTER,
    JoinType.JOIN_RIGHT_ANTI: OUTER,
}
_KEEPING_ROWS = ("HASH", "MATERIAL", "SORT", "RESULT", "SUBQUERYSCAN")  # unless they have a filter


def add_first_matches(plan: GatherPlan, collector: ScanCollector) -> None:
    """Sets the `first_matches` of the plan's scans."""
    if collector.has_repeated_scans:
        return
    finder = _Finder(plan, collector)
    for node, _ in collector.visited:
        if node[""] == "LIMIT":
            finder.on_limit(node)
        elif node[""] in GROUPINGS:
            finder.on_groups(node)
        elif node[""] in JOINS and node["jointype"] in _TESTED_SIDES:
            finder.on_join(node)
    statement = collector.statement
    for node in tree.operations([statement["planTree"], statement["subplans"]]) if statement["subplans"] else ():
        if node[""] == "SUBPLAN":
            finder.on_subplan(node)


class _Finder:
    """Has a method for each kind of node that may take only the first rows of its input."""

    def __init__(self, plan: GatherPlan, collector: ScanCollector) -> None:
        self._plan = plan
        self._collector = collector
        self._lineage = collector.lineage
        self._params = {id(node): params for node, params in collector.visited}

    def on_limit(self, node: Node) -> None:
        plan = self._plan
        number = self._scan_below(node["lefttree"])
        limit = self._collector.limit_of(node)
        if number < 0 or limit is None or (plan.top_n is not None and plan.top_n.scan == number):
            return
        sorts = [below for below in _chain(node["lefttree"]) if below[""] == "SORT"]
        order = self._collector.order_of(sorts[0])[1] if sorts else []
        if sorts and not order:
            return
        is_full_order = not sorts or len(order) == int(sorts[0]["numCols"])
        table = plan.scans[number].table
        has_ties = not {key.column for key in order} >= set(plan.tables[table].table.primary_key)
        is_shared = table in plan.written or sum([scan.table == table for scan in plan.scans]) > 1
        is_joined = any(source == number for scan in plan.scans for source, _ in scan.sources)
        has_pages = plan.paged_scan >= 0 or plan.stream is not None
        if len(sorts) < 2 and not (has_ties and (has_pages or (is_shared and is_joined))):
            self._add(number, None, order, limit, is_full_order)

    def on_groups(self, node: Node) -> None:
        number = self._scan_below(node["lefttree"])
        if number < 0 or node.get("groupingSets"):
            return
        used = list(tree.walk([node["targetlist"], node["qual"]]))
        calls = [item for item in used if item[""] == "AGGREF"]
        if node["numCols"] == "0" and node[""] == "AGG":
            keys = [self._collector.extreme_key(node, call) for call in calls]
            if keys and keys[0] is not None and all(key == keys[0] for key in keys):
                self._add(number, None, [keys[0]], _ONE_ROW)
        elif node["numCols"] == "1" and not calls:
            variables = [item for item in used if item[""] == "VAR"]
            origins = {self._lineage.origin(node, variable) for variable in variables}
            grouped = node.get("grpColIdx") or node["uniqColIdx"]
            if len(origins) == 1 and all([variable["varattno"]] == grouped for variable in variables):
                origin = origins.pop()
                if origin is not None and origin.may_restrict:
                    self._add(number, origin.column, [], _ONE_ROW)

    def on_join(self, node: Node) -> None:
        side = _TESTED_SIDES[node["jointype"]]
        number = self._scan_below(node[SIDES[side]])
        parts = join_conditions(node)
        used = [item for item in tree.walk([parts, node["qual"], node["targetlist"]]) if item.get("varno") == side]
        if number < 0 or len(used) > 1:
            return
        if not used:
            self._add(number, None, [], _ONE_ROW)
        for part in [clause for clause in parts if clause[""] == "OPEXPR" and self._lineage.is_equality(clause)]:
            for operand in map(strip_relabel, part["args"]):
                if operand.get("varno") == side and (origin := self._lineage.origin(node, operand)) is not None:
                    self._add(number, origin.column, [], _ONE_ROW)

    def on_subplan(self, node: Node) -> None:
        top = self._lineage.plan_of(node)
        number = self._scan_below(top)
        if number >= 0 and node["subLinkType"] == SubLinkType.EXISTS_SUBLINK:
            self._add(number, None, [], _ONE_ROW)
        elif number >= 0 and len(top["targetlist"] or ()) == 1:
            for _, shown in compared_pairs(self._lineage, node):
                if (origin := self._lineage.origin(top, shown)) is not None:
                    self._add(number, origin.column, [], _ONE_ROW)

    def _scan_below(self, top: Node) -> int:
        """Returns the number of the scan whose rows `top` shows, perhaps sorted, or else -1."""
        last = _chain(top)[-1]
        is_plain = last[""] == "SEQSCAN" and not self._lineage.calls_with_effects([top])
        return self._lineage.positions.get(id(last), -1) if is_plain else -1

    def _add(
        self, number: int, column: int | None, order: list[SortKey], limit: ShardSql, is_full_order: bool = True
    ) -> None:
        """Lets the scan take its first rows for each value of `column`.

        If that is None, its filter gives the key, or it has none.
        """
        collector = self._collector
        scan = self._plan.scans[number]
        node = collector.nodes[number]
        if scan.writes or scan.has_row_mark or scan.first_by is not None:
            return
        lacking = [part for part in conjuncts(node["qual"]) if not collector.scan_under(number, [part], {}).is_complete]
        if lacking:
            equal = collector.scan_under(number, lacking, self._params[id(node)]).equal
            is_key = len(lacking) == len(equal) == 1 and lacking[0][""] == "OPEXPR" and equal[0].source is not None
            if column is not None or not is_key or equal[0].column < 0:
                return
            column = equal[0].column
        collector.amend(
            number, first_matches=FirstMatches(-1 if column is None else column, order, is_full_order, limit)
        )


def _chain(top: Node) -> list[Node]:
    """Returns `top` and the nodes below it, down to the first one that does not show all rows of its input."""
    chain = [top]
    while chain[-1][""] in _KEEPING_ROWS and not chain[-1]["qual"] and inputs(chain[-1]):
        chain += inputs(chain[-1])
    return chain
