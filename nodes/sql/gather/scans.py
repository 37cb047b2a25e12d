"""Finds out which rows a statement can depend on, from PostgreSQL's plan on the empty embedded database.

A plan is a correct way to answer the statement over any rows. So rows that it discards at a scan, or that cannot match
in a join, cannot change the answer, whichever plan PostgreSQL uses in the end.

1. A scan needs only the rows that pass its filter.
2. A join on `x.a = y.b` needs only those rows of x whose `a` is among the gathered `y.b`, if it discards the rows of
   x's side that match nothing. lineage.py says what may lie between the join and x.
3. The same holds if `y.b` reaches the filter of x as the parameter of a subquery or a nested loop, and for
   `y.b IN (SELECT x.a …)` anywhere in an expression (subqueries.py).
4. EXISTS over a whole table needs one row. So does the min or the max of a column, if the shards have the filter.
5. Whatever is not understood restricts nothing. More rows are never wrong, only slower.
6. A subquery whose columns have effects, such as `nextval`, computes them for all its rows. So no join, min, max or
   sort above it restricts it.

Further rules are in unions.py, first_matches.py, self_joins.py, transitivity.py, value_lists.py, joined_ranges.py and
recursion.py.

For example, `orders JOIN lines ON lines.order_id = orders.id WHERE orders.id = $1` has two scans. Rule 1 restricts that
of `orders` to the id $1, and rule 2 that of `lines` to the ids of the gathered orders. planner.py decides which scan is
read first.

*Invariant*: each restriction leaves the answer as it is, whichever rows the other scans have. So the restrictions can
be combined in any order of the reads, and it does no harm that all scans of a table see each other's rows.

The plan's `rtable`, the *range table*, lists the statement's relations, to which other nodes refer by numbers from 1.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.gather.lineage import (
    DISCARDED,
    DRIVING,
    GROUPINGS,
    JOINS,
    ROW_BY_ROW,
    SIDES,
    ColumnSource,
    Lineage,
    is_discarded_by,
    join_conditions,
    strip_relabel,
)
from nodes.sql.gather.subqueries import searched_columns, subplans_in
from nodes.sql.locks import LockMode, WaitPolicy
from nodes.sql.plans.gathered import EqualityFilter, PagedScan, RangeFilter, Scan, SortKey, TopN
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.pushdown import expressions
from nodes.sql.pushdown.planner import EXCLUSIVE_STRENGTHS, KINDS, WAITS, in_order
from nodes.sql.schema import NUMERIC, TEXT, TableDef
from nodes.sql.tree import CmdType, JoinType, LimitOption, LockClauseStrength, Node, ParamKind, RTEKind, SubLinkType
from nodes.sql.values import collations, key_casts, types
from txstore.errors import NotSupported

_KEEPING_ORDER = ("RESULT", "LOCKROWS", "SUBQUERYSCAN", "MATERIAL", "NESTLOOP")
_SORTED = "1"  # PostgreSQL's AGG_SORTED: an AGG node keeps the order of its input
COMMUTED = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}
_SORTED_TYPES = (*types.STORED_AS_INTEGERS, *types.TEXTS, NUMERIC)  # their min and max may take the first row
_ONE: Node = {"": "CONST", "consttype": "20", "datum": (1).to_bytes(8, "little")}  # 20 is the id of BIGINT
_LIMIT_ONE: Node = {"": "LIMIT", "limitCount": _ONE, "limitOffset": None, "limitOption": None, "targetlist": None}
_LAST_OFFSET = re.compile(r"\bOFFSET\s+([0-9]+)[\s;]*\Z", re.IGNORECASE)
# These are the ids of the type TEXT and of its operator `=`.
_TEXT = "25"
_TEXT_EQUALS = "98"
_VALUE_SUBLINKS = (SubLinkType.ROWCOMPARE_SUBLINK, SubLinkType.EXPR_SUBLINK, SubLinkType.ARRAY_SUBLINK)


@dataclass
class ScanCollector:
    """Collects the `scans` of PostgreSQL's plan `statement`, each with the restrictions that the module's rules allow.

    `parameters` is the number of the statement's parameters. `table_of` returns the number and the definition of the
    table with an id, or None for a relation that only the embedded database has. The `covered` scans need not be read,
    because others find their rows. A scan's number is its position in `scans`.
    """

    statement: Node
    names: expressions.OidResolver
    parameters: int
    table_of: Callable[[str], tuple[int, TableDef] | None]
    scans: list[Scan] = field(default_factory=list)
    covered: set[int] = field(default_factory=set)
    lineage: Lineage = field(init=False)
    nodes: list[Node] = field(default_factory=list)  # of each scan
    visited: list[tuple[Node, dict[str, ColumnSource]]] = field(default_factory=list)  # all nodes, with their `params`
    has_repeated_scans: bool = False  # several expressions share a subplan, so one node has several scans
    _visited: set[int] = field(default_factory=set)  # the numbers of subplans

    def __post_init__(self) -> None:
        self.lineage = Lineage(self.statement, self.names)

    def amend(self, number: int, **fields: object) -> None:
        """Replaces the scan `number` by a copy with these fields."""
        self.scans[number] = replace(self.scans[number], **fields)

    def collect(self) -> None:
        """Fills `scans` from the whole plan, including the subplans to which no visited node refers."""
        self._visit(self.statement["planTree"], {})
        for number, plan in enumerate(self.statement["subplans"] or (), 1):
            if plan is not None and number not in self._visited:
                self._visit(plan, {})

    def _visit(self, node: Node, params: dict[str, ColumnSource]) -> None:
        """Adds the scans of a plan node and of all below it.

        `params` holds the origins of the parameters that the node can see, by their ids.
        """
        # An initial plan is a subquery that does not depend on the node's rows. It passes its result on in parameters.
        for initial in node["initPlan"] or ():
            plan = self._visit_subplan(initial, params)
            if initial["subLinkType"] == SubLinkType.EXISTS_SUBLINK and self._is_unfiltered(plan):
                self.amend(self.lineage.positions[id(plan)], first_by=[])
            if initial["subLinkType"] in _VALUE_SUBLINKS:
                origins = [self.lineage.origin(plan, target["expr"]) for target in plan["targetlist"]]
                params = _bind_params(params, initial["setParam"], origins)
        self.visited.append((node, params))
        self._add_scan(node, params)
        for name in ("lefttree", "righttree", "subplan", "appendplans", "mergeplans"):
            # A nested loop passes values of its outer row to its inner side.
            if name == "righttree" and (nest_params := node.get("nestParams")):
                origins = [self.lineage.origin(node, param["paramval"]) for param in nest_params]
                params = _bind_params(params, [param["paramno"] for param in nest_params], origins)
            for child in [node[name]] if isinstance(node.get(name), dict) else node.get(name) or ():
                self._visit(child, params)
        if node.get("resconstantqual") and id(node["lefttree"]) in self.lineage.positions:
            # PostgreSQL has moved the conditions without a column, such as `$1 > 0`, out of the scan's filter.
            self.amend(self.lineage.positions[id(node["lefttree"])], is_complete=False)
        if node[""] in JOINS and not self.lineage.has_effects_below(node):
            self._add_join(node)
        is_ungrouped_aggregate = node[""] == "AGG" and node["numCols"] == "0" and not node["groupingSets"]
        if is_ungrouped_aggregate and not self.lineage.has_effects_below(node):
            self._add_extremes(node)
        # A subquery within the node's expressions gets values of the current row as parameters.
        exprs = [value for name, value in node.items() if name not in _CHILDREN and type(value) is not str]
        for subplan, guards in subplans_in(exprs) if self.statement["subplans"] else ():
            origins = [self.lineage.origin(node, argument) for argument in subplan["args"] or ()]
            self._visit_subplan(subplan, _bind_params(params, subplan["parParam"], origins))
            for target, source in searched_columns(self.lineage, node, subplan, guards, params):
                self._link_column(target, source)

    def _visit_subplan(self, sub: Node, params: dict[str, ColumnSource]) -> Node:
        """Visits the plan to which a SUBPLAN node refers, and returns it."""
        plan = self.lineage.plan_of(sub)
        self._visited.add(int(sub["plan_id"]))
        self._visit(plan, params)
        return plan

    # -- rules 1 and 3

    def _add_scan(self, node: Node, params: dict[str, ColumnSource]) -> None:
        """Adds a scan with its locks and its filters, if the node reads a table of the store."""
        rt_index = node.get("scanrelid", "0")  # "0" means that the node scans no relation
        source = self.statement["rtable"][int(rt_index) - 1] if rt_index != "0" else {}
        scanned = self.table_of(source["relid"]) if source.get("rtekind") == RTEKind.RTE_RELATION else None
        if scanned is None:
            return
        table_number, table = scanned
        writes = int(rt_index) in tree.numbers(self.statement["resultRelations"])
        keeps_key = writes and self.statement["commandType"] != CmdType.CMD_DELETE
        scan = Scan(table_number, writes=writes, row_mode=LockMode.NX if keeps_key else LockMode.NONE)
        for mark in self.statement["rowMarks"] or ():
            if mark["rti"] == rt_index and (strength := mark["strength"]) != LockClauseStrength.LCS_NONE:
                scan = replace(
                    scan,
                    has_row_mark=True,
                    is_key_share=strength == LockClauseStrength.LCS_FORKEYSHARE and not scan.writes,
                    row_mode=LockMode.NX if strength == LockClauseStrength.LCS_FORNOKEYUPDATE else LockMode.NONE,
                    writes=scan.writes or strength in EXCLUSIVE_STRENGTHS,
                    wait=WAITS[mark["waitPolicy"]],
                )
        self.has_repeated_scans |= id(node) in self.lineage.positions
        self.lineage.positions[id(node)] = len(self.scans)
        self.scans.append(scan)
        self.lineage.tables.append(table)
        self.nodes.append(node)
        if node[""] == "SEQSCAN":
            self.scans[-1] = self._with_conditions(
                scan, len(self.scans) - 1, expressions.conjuncts(node["qual"]), params
            )

    def scan_under(self, number: int, parts: list[Node], params: dict[str, ColumnSource]) -> Scan:
        """Returns a new scan with the table and the locks of the scan `number`, whose filter has these conjuncts."""
        given = self.scans[number]
        scan = Scan(given.table, writes=given.writes, wait=given.wait, row_mode=given.row_mode)
        return self._with_conditions(scan, number, parts, params)

    def _with_conditions(self, scan: Scan, number: int, parts: list[Node], params: dict[str, ColumnSource]) -> Scan:
        """Returns the new `scan` with the conjuncts `parts`, whose variables are those of the scan `number`."""
        node = self.nodes[number]
        scope = expressions.Scope(self.names, self.lineage.tables[number], self.parameters, node["scanrelid"])
        is_complete = True
        for part in parts:
            bound_count = len(scan.equal) + len(scan.ranges)
            conjunct_count = len(scan.conjuncts)
            with suppress(expressions.Untranslatable):
                self._add_parameter(scan, node, scope, part, params)
            with suppress(expressions.Untranslatable):
                scan = _with_filter(scan, scope, part)
            with suppress(expressions.Untranslatable):
                self._add_folded(scan, node, scope, part, params)
            if len(scan.conjuncts) == conjunct_count:
                is_complete = False
            elif len(scan.equal) + len(scan.ranges) > bound_count:
                scan.restated.append(scan.conjuncts[-1])
            elif part[""] == "ROWCOMPAREEXPR":  # `(a, b) > (x, y)` implies `a >= x`
                operator = self.names.operator(str(tree.numbers(part["opnos"])[0]))
                _add_range(
                    scan, scope.translate(part["largs"][0]), f"{operator[0]}=", scope.translate(part["rargs"][0])
                )
        return replace(scan, is_complete=is_complete)

    def _add_parameter(
        self, scan: Scan, node: Node, scope: expressions.Scope, part: Node, params: dict[str, ColumnSource]
    ) -> None:
        """Handles `x = $1` for a parameter that another scan sets, and `x = ANY($1)` also for one of the client."""
        if not self.lineage.is_equality(part):
            return
        for row_side, value_side in (part["args"], part["args"][::-1]):
            operand = strip_relabel(expressions.without_array_casts(value_side))
            if operand[""] == "PARAM" and part[""] == "SCALARARRAYOPEXPR" and value_side is part["args"][1]:
                item = scope.translate(row_side)
                if operand["paramkind"] == ParamKind.PARAM_EXTERN and item.uses_row and not item.may_fail:
                    parameter = int(operand["paramid"]) - 1
                    scan.equal.append(EqualityFilter(item.compared, item.type, item.column, array=parameter))
                elif operand["paramkind"] == ParamKind.PARAM_EXEC:
                    self._link(scan, item, params.get(operand["paramid"]))
            elif part[""] == "OPEXPR" and (source := self._source_of(value_side, params)) is not None:
                targets = self.lineage.restrictable(node, row_side)
                self._link(scan, scope.column_at(targets[0].column) if targets else scope.translate(row_side), source)

    def _source_of(self, expression: Node, params: dict[str, ColumnSource]) -> ColumnSource | None:
        """Returns the origin of a parameter that another scan sets, also under a cast. Returns None for other nodes."""
        cast = self.lineage.cast_in(expression)
        param = strip_relabel(expression if cast is None else cast["arg"])
        source = params.get(param["paramid"]) if param.get("paramkind") == ParamKind.PARAM_EXEC else None
        return source if source is None or cast is None else self.lineage.after_cast(source, cast)

    def add_whole_filter(self, node: Node) -> None:
        """Gives the shards the whole filter of `node`, which is the input of a write.

        If that is a plain scan, PostgreSQL tests each row. So the shards may do that instead, even with conditions that
        can fail.
        """
        if node[""] != "SEQSCAN" or id(node) not in self.lineage.positions:
            return
        number = self.lineage.positions[id(node)]
        scan = self.scans[number]
        scope = expressions.Scope(self.names, self.lineage.tables[number], self.parameters, node["scanrelid"])
        with suppress(expressions.Untranslatable):
            parts = expressions.conjuncts(node["qual"])
            if parts:
                scan.conjuncts.append(in_order([scope.translate(part).sql for part in parts]))
                self.amend(number, has_like=any(_searches_with_like(scope, part) for part in parts))

    # -- rule 2

    def _add_join(self, node: Node) -> None:
        """For each equality of a join, restricts the scan of a discarded side to the values of the other side."""
        for part in [clause for clause in join_conditions(node) if clause[""] == "OPEXPR"]:
            folding = self._equality_folding(part)
            for operand, partner in (
                (part["args"], part["args"][::-1]) if folding or self.lineage.is_equality(part) else ()
            ):
                if not is_discarded_by(node, operand, partner):
                    continue
                source = self.lineage.origin(node, partner, may_cast=not folding)
                for target in self.lineage.restrictable(node, operand, may_cast=not folding):
                    if folding:
                        self._link_folded(self.scans[target.scan], target, folding, source)
                    else:
                        self._link_column(target, source)

    def _link_column(self, target: ColumnSource, source: ColumnSource | None) -> None:
        """Does what `_link` does, for a plain column."""
        item = expressions.Scope(self.names, self.lineage.tables[target.scan], 0).column_at(target.column)
        self._link(self.scans[target.scan], item, source)

    def _link(self, scan: Scan, item: expressions.TypedExpr, source: ColumnSource | None) -> None:
        """Restricts `item` in `scan` to the values of the `source` column, if the engine can compare the two."""
        if source is None or not item.uses_row or item.may_fail or item.type not in types.NATIVE.values():
            return
        source_type = self.lineage.tables[source.scan].columns[source.column].type
        is_cast = key_casts.is_convertible(source_type, item.type)  # these types can be compared in no other way
        if is_cast or types.family(source_type) == types.family(item.type):
            joined = source.scan, source.column
            scan.equal.append(EqualityFilter(item.compared, item.type, item.column, source=joined, is_cast=is_cast))

    # -- rules 1 to 3 for CITEXT and nondeterministic collations (values/collations.py)

    def _equality_folding(self, part: Node) -> str:
        """Returns the folding if the condition is an equality of texts that need one, or else ""."""
        if part[""] != "OPEXPR" and part.get("useOr") != "true":
            return ""
        is_text = part["opno"] == _TEXT_EQUALS or self.names.operator(part["opno"]) == f"{collations.CITEXT}.="
        return self.lineage.folding(part["opno"], part["inputcollid"]) if is_text else ""

    def _add_folded(
        self, scan: Scan, node: Node, scope: expressions.Scope, part: Node, params: dict[str, ColumnSource]
    ) -> None:
        """Adds the filter for a conjunct that compares a column with values under a folding."""
        if not (folding := self._equality_folding(part)):
            return
        is_list = part[""] != "OPEXPR"
        (column, value) = map(_as_text, part["args"])
        column, value = (column, value) if is_list or column[""] == "VAR" else (value, column)
        if (target := self.lineage.origin(node, column)) is None:
            return
        if value.get("paramkind") == ParamKind.PARAM_EXEC:
            self._link_folded(scan, target, folding, params.get(value["paramid"]))
            return
        equal = self._folded_filter(target, folding)
        if is_list and value.get("paramkind") == ParamKind.PARAM_EXTERN:
            equal = replace(equal, array=int(value["paramid"]) - 1)
        elif is_list and "datum" in value:
            equal = replace(equal, constants=tree.elements(TEXT, value["datum"]))
        else:
            items = [
                scope.translate(_as_text(element)) for element in (value.get("elements") or () if is_list else [value])
            ]
            if not items or value.get("multidims") == "true" or any(item.uses_row for item in items):
                return
            equal = replace(equal, computed=expressions.shard_sql(", ".join([item.sql for item in items])))
        scan.equal.append(equal)

    def _link_folded(self, scan: Scan, target: ColumnSource, folding: str, source: ColumnSource | None) -> None:
        """Does what `_link` does, for columns that are compared under a folding."""
        if source is not None:
            equal = replace(self._folded_filter(target, folding), source=(source.scan, source.column))
            if types.family(self.lineage.tables[source.scan].columns[source.column].type) == types.family(equal.type):
                scan.equal.append(equal)

    def _folded_filter(self, target: ColumnSource, folding: str) -> EqualityFilter:
        column = self.lineage.tables[target.scan].columns[target.column]
        return EqualityFilter(collations.folded_sql(folding, column.sql), column.type, -1, folding=folding)

    # -- rule 4

    def _is_unfiltered(self, node: Node) -> bool:
        return node[""] == "SEQSCAN" and id(node) in self.lineage.positions and not node["qual"]

    def _add_extremes(self, node: Node) -> None:
        """Gives each aggregate a scan of one row, if all of them are a min or a max that the shards can sort by."""
        calls = [
            expression for expression in tree.walk([node["targetlist"], node["qual"]]) if expression[""] == "AGGREF"
        ]
        keys = [key for call in calls if (key := self.extreme_key(node, call))]
        number = self.lineage.positions.get(id(node["lefttree"]), -1)
        if number < 0 or not self.scans[number].is_complete or len(keys) < len(calls):
            return
        for call, key in zip(calls, keys, strict=True):
            # A scan has only one order, so another order needs another scan of the table.
            if self.scans[number].first_by not in (None, [key]):
                self.scans.append(replace(self.scans[number], equal=list(self.scans[number].equal)))
                self.lineage.tables.append(self.lineage.tables[number])
                self.nodes.append(self.nodes[number])
                number = len(self.scans) - 1
            self.amend(number, first_by=[key])
            self.lineage.extremes[id(call)] = ColumnSource(number, key.column, may_restrict=False)

    def extreme_key(self, node: Node, call: Node) -> SortKey | None:
        """Returns the order whose first row answers the aggregate `call`, or None if there is none."""
        name = self.names.function(call["aggfnoid"])
        if name not in ("min", "max") or call["aggfilter"] or len(call["args"]) != 1:
            return None
        origin = self.lineage.origin(node, call["args"][0]["expr"])
        if origin is None or self.lineage.tables[origin.scan].columns[origin.column].type not in _SORTED_TYPES:
            return None
        if not self.names.collation(call["inputcollid"]).is_bytewise:
            return None
        return SortKey(origin.column, name == "max", False)

    # -- scans that need not be read whole

    def cover(self, skipping: int, unique_keys: list[set[int]]) -> None:
        """Marks the other scans of a table as `covered` by the scan `skipping`, which has SKIP LOCKED.

        All scans of a table see the same rows in the embedded database, and these lack the locked rows. So another scan
        may only look up the rows of `skipping` again, by one of the sets of columns in `unique_keys`. An example is
        `UPDATE jobs … WHERE id = (SELECT id FROM jobs LIMIT 1 FOR UPDATE SKIP LOCKED)`. Raises NotSupported otherwise.
        """
        cte_ids = [node["ctePlanId"] for node in tree.walk(self.statement) if node[""] == "CTESCAN"]
        if len(set(cte_ids)) < len(cte_ids):  # the columns of a key could come from different rows
            unique_keys = [key for key in unique_keys if len(key) == 1]
        for number, scan in enumerate(self.scans):
            if number == skipping or scan.table != self.scans[skipping].table:
                continue
            joined_columns = {
                equality.column for equality in scan.equal if equality.source == (skipping, equality.column)
            }
            fixed_columns = {
                equality.column
                for equality in scan.equal
                if _has_one_value(equality) and equality in self.scans[skipping].equal
            }
            if scan.wait == WaitPolicy.SKIP_LOCKED or not any(
                key <= joined_columns | fixed_columns and key & joined_columns for key in unique_keys
            ):
                feature = f"SKIP LOCKED in a statement that also reads other rows of {self.lineage.tables[number].name}"
                raise NotSupported(f"{feature}: find the locked rows again by a unique key, or use two statements")
            self.covered.add(number)
        self.redirect(self.covered, skipping)

    def redirect(self, covered: set[int], other: int) -> None:
        """Lets the scans that take values from a `covered` one take them from the `other`, which has all its rows."""
        self.scans[:] = [renumbered(scan, lambda source: other if source in covered else source) for scan in self.scans]

    def top_n_skip_locked(self, nodes: list[Node]) -> TopN | None:
        """Works like `top_n` for `LIMIT … SKIP LOCKED` anywhere in the plan, unless it depends on an outer row,
        or a subquery locks more rows than the LIMIT gets."""
        for node in [
            candidate for candidate in nodes if candidate[""] == "LIMIT" and candidate["lefttree"][""] == "LOCKROWS"
        ]:
            below = [inner for inner in tree.walk(node) if inner is not node["lefttree"]]
            if not any(inner[""] == "LOCKROWS" or inner.get("paramkind") == ParamKind.PARAM_EXEC for inner in below):
                top_n = self.top_n(node)
                if top_n is not None and self.scans[top_n.scan].wait == WaitPolicy.SKIP_LOCKED:
                    return top_n
        return None

    def top_n(self, top: Node, may_share: bool = False) -> TopN | None:
        """Returns how the first rows of one scan can answer the `ORDER BY … LIMIT` of `top`, or None if they cannot.

        If it `may_share`, other scans may read the same table (see `TopN.is_shared`).
        """
        if (limit := self.limit_of(top)) is None:
            return None
        scans, order, is_full_order = self._ordered_scans(top["lefttree"], top, with_groups=True)
        scans = scans if may_share else self.unshared(scans)
        if not scans:
            return None
        # The keys after the primary key only sort the results of one row.
        unsorted = set(self.lineage.tables[scans[0]].primary_key)
        for count, sort_key in enumerate(order, 1):
            unsorted.discard(sort_key.column)
            if not unsorted:
                return TopN(scans[0], order[:count], True, limit)
        return TopN(scans[0], order, is_full_order, limit)

    def counted_limit(self) -> Node | None:
        """Returns the LIMIT node whose rows the statement's only value counts, or None if it is no such statement.

        That is `SELECT count(*) FROM (… LIMIT n)`, or `SELECT EXISTS (…)`, for which it makes a node of `LIMIT 1`.
        """
        top = self.statement["planTree"]
        if len(top["targetlist"] or ()) != 1 or top["qual"] or top.get("resconstantqual"):
            return None
        shown = top["targetlist"][0]["expr"]
        if top[""] == "AGG" and top["numCols"] == "0" and not top["groupingSets"]:
            below: Node = top["lefttree"]
            is_count = shown.get("aggstar") == "true" and self.names.function(shown["aggfnoid"]) == "count"
            below = below["subplan"] if below[""] == "SUBQUERYSCAN" and not below["qual"] else below
            return below if is_count and not shown["aggfilter"] and below[""] == "LIMIT" else None
        if top[""] != "RESULT" or top["lefttree"] or shown.get("paramkind") != ParamKind.PARAM_EXEC:
            return None
        for initial in top["initPlan"] or ():
            is_shown = tree.numbers(initial["setParam"]) == [int(shown["paramid"])]
            if is_shown and initial["subLinkType"] == SubLinkType.EXISTS_SUBLINK:
                return _LIMIT_ONE | {"lefttree": self.lineage.plan_of(initial)}
        return None

    def limit_of(self, top: Node) -> ShardSql | None:
        """Returns the SQL of the LIMIT and the OFFSET of a node, or None unless it takes a known number of rows."""
        if top[""] != "LIMIT" or not top["limitCount"] or top["limitOption"] == LimitOption.LIMIT_OPTION_WITH_TIES:
            return None
        try:
            scope = expressions.Scope(self.names, None, self.parameters)
            limits = [scope.translate(top[name]).sql if top[name] else "0" for name in ("limitCount", "limitOffset")]
        except expressions.Untranslatable:
            return None
        return expressions.shard_sql(", ".join(limits))

    def locate_offset(self, top_n: TopN, sql: str, unique_keys: list[list[set[int]]]) -> TopN:
        """Adds where the OFFSET of the statement `sql` can be lowered, if it only counts the sorted rows of a scan.

        `unique_keys` has the sets of columns that identify a row, for each scan.
        """
        top = self.statement["planTree"]
        if not (top["limitOffset"] and top_n.order) or self._shown_once(top["lefttree"], unique_keys) != top_n.scan:
            return top_n
        offset = expressions.Scope(self.names, None, self.parameters).translate(top["limitOffset"])
        uses = [
            node
            for node in tree.walk([top, self.statement["subplans"]])
            if node.get("paramkind") == ParamKind.PARAM_EXTERN and int(node["paramid"]) == offset.parameter + 1
        ]
        if len(uses) == 1:
            top_n = replace(top_n, offset_parameter=offset.parameter)
        # Without a line comment, a number at the very end is no part of a comment, a string or a subquery.
        written = None if "--" in sql else _LAST_OFFSET.search(sql, max(0, len(sql) - 100))
        if written is not None and int(written[1]) == offset.constant != 0:
            top_n = replace(top_n, offset_start=written.start(1))
        return top_n

    def _shown_once(self, node: Node, unique_keys: list[list[set[int]]]) -> int:
        """Returns the scan of which `node` shows each row exactly once, or else -1. An outer join does that if it
        compares a whole unique key of its other side.
        """
        if node[""] == "SEQSCAN":
            return self.lineage.positions.get(id(node), -1)
        if node["qual"] or node.get("resconstantqual") or not node["lefttree"]:
            return -1
        if node[""] in ("RESULT", "SORT", "HASH", "MATERIAL"):
            return self._shown_once(node["lefttree"], unique_keys)
        if node[""] not in JOINS or node["jointype"] not in (JoinType.JOIN_LEFT, JoinType.JOIN_RIGHT):
            return -1
        (kept,) = DRIVING[node["jointype"]]
        (filled,) = DISCARDED[node["jointype"]]
        partner = self._shown_once(node[SIDES[filled]], unique_keys)
        columns = set()
        for operand, value in self.lineage.restricting_equalities(node):
            origin = self.lineage.origin(node, operand)
            if origin is not None and origin.scan == partner and self.lineage.origin(node, value, may_cast=True):
                columns.add(origin.column)
        is_unique = partner >= 0 and any(key <= columns for key in unique_keys[partner])
        return self._shown_once(node[SIDES[kept]], unique_keys) if is_unique else -1

    def locate_key(self, top_n: TopN) -> TopN:
        """Adds which columns of the result show the primary key of a scan's rows (see `TopN.shown_key`)."""
        top = self.statement["planTree"]
        table = self.lineage.tables[top_n.scan]
        has_ties = top_n.is_full_order and not {key.column for key in top_n.order}.issuperset(table.primary_key)
        if has_ties and top["limitOffset"]:  # the OFFSET could hide another scan's row among the ties
            return top_n
        shown = [self.lineage.origin(top, target["expr"]) for target in top["targetlist"] or () if _is_shown(target)]
        positions = {origin.column: at for at, origin in enumerate(shown) if origin and origin.scan == top_n.scan}
        if all(key in positions and table.columns[key].type in expressions.LISTED_TYPES for key in table.primary_key):
            return replace(top_n, shown_key=[positions[key] for key in table.primary_key])
        return top_n

    def stream(self) -> PagedScan | None:
        """Returns how the result can be split into pages, or None if it cannot.

        The choice must be the same for each page, so it depends on the text rather than on the plan: it is the table
        that gives the order, or else the first one that can serve.
        """
        scans, order, is_full_order = self._ordered_scans(self.statement["planTree"], self.statement["planTree"])
        if not (scans := self.unshared(scans)):
            return None
        scan = min(scans, key=lambda number: int(self.nodes[number]["scanrelid"]))
        sorted_columns = [key.column for key in order]
        tie_breakers = [
            SortKey(column, False, False)
            for column in self.lineage.tables[scan].primary_key
            if column not in sorted_columns
        ]
        return PagedScan(scan, order + tie_breakers) if is_full_order or not tie_breakers else None

    def _ordered_scans(
        self, top: Node, query: Node, with_groups: bool = False
    ) -> tuple[list[int], list[SortKey], bool]:
        """Returns the scans whose first rows in an order give the first results of `top`, that order, and whether it
        has all sort keys. A nested loop keeps the order of its outer side, so the sort may lie below joins.

        `with_groups` is as in `drivers`.
        """
        node = top
        groupings = []
        while below := node.get("subplan") or node["lefttree"]:
            if (
                with_groups
                and node[""] in GROUPINGS
                and below[""] == "SORT"
                and node.get("aggstrategy", _SORTED) == _SORTED
            ):
                groupings.append(node)
            elif node[""] not in _KEEPING_ORDER:
                break
            node = below
        if node[""] == "SORT" and self.lineage.has_effects_below(node):
            return [], [], False
        if node[""] == "SORT":
            scan, order = self.order_of(node)
            is_driver = scan in self.drivers(node["lefttree"], with_groups)
            scans = [scan] if is_driver and all(self.lineage.groups_by_key(above, scan) for above in groupings) else []
            return scans, order, len(order) == int(node["numCols"])
        # Without a SORT node, the order may still come from another node. `ressortgroupref` is not 0 for a column that
        # ORDER BY or GROUP BY names.
        is_sorted = any(target["ressortgroupref"] != "0" for target in query["targetlist"] or ())
        scans = [] if is_sorted and node[""] not in ("SEQSCAN", "HASHJOIN") else self.drivers(top)
        return scans, [], True

    def _as_column_of(self, scan: int, origin: ColumnSource) -> ColumnSource:
        """Returns the column of `scan` that an inner join makes equal to `origin`, or else `origin` itself.

        PostgreSQL may sort by either of two such columns.
        """
        theirs = [
            equal.source
            for equal in self.scans[origin.scan].equal
            if equal.column == origin.column and not equal.is_cast
        ]
        ours = [equal.column for equal in self.scans[scan].equal if equal.source == (origin.scan, origin.column)]
        return next((ColumnSource(scan, column) for column in ours if (scan, column) in theirs), origin)

    def order_of(self, sort: Node) -> tuple[int, list[SortKey]]:
        """Returns the number of a scan, and the leading keys of a SORT node that are its columns. Without any, that is
        -1 and [].
        """
        scan = -1
        order = []
        fields = (sort[name] for name in ("sortColIdx", "sortOperators", "collations", "nullsFirst"))
        for position, operator, collation, nulls_first in zip(*fields, strict=True):
            origin = self.lineage.origin(sort, sort["targetlist"][int(position) - 1]["expr"])
            if origin is not None and scan not in (-1, origin.scan):
                origin = self._as_column_of(scan, origin)
            if origin is None or scan not in (-1, origin.scan) or not self.names.collation(collation).is_bytewise:
                break
            sign = self.names.operator(operator)
            column = self.lineage.tables[origin.scan].columns[origin.column]
            if sign not in ("<", ">") or column.type not in types.NATIVE.values():
                break
            scan = origin.scan
            order.append(SortKey(origin.column, sign == ">", nulls_first == "true"))
        return scan, order

    def unshared(self, numbers: list[int]) -> list[int]:
        """Returns those of the scans whose table no other one reads. Only these see no other rows than their own."""
        read = [scan.table for number, scan in enumerate(self.scans) if number not in self.covered]
        return [number for number in numbers if read.count(self.scans[number].table) == 1]

    def drivers(self, node: Node, with_groups: bool = False) -> list[int]:
        """Returns the scans whose rows can be split: the results of `node` for the parts add up to its whole result.

        In `a LEFT JOIN b`, that is the scan of a. It is not that of b, where each part would yield the rows of a that
        have no partner in it. `with_groups`, it also looks through a GROUP BY or a DISTINCT that has the scan's primary
        key, because each group then comes from one row.
        """
        if node[""] == "SEQSCAN" and id(node) in self.lineage.positions:
            number = self.lineage.positions[id(node)]
            return [] if number in self.covered else [number]
        if node[""] in JOINS:
            return [
                driver for side in DRIVING[node["jointype"]] for driver in self.drivers(node[SIDES[side]], with_groups)
            ]
        below = node.get("subplan") or node["lefttree"]
        if with_groups and node[""] in GROUPINGS:
            drivers = self.drivers(below["lefttree"] if below[""] == "SORT" else below, with_groups)
            return [driver for driver in drivers if self.lineage.groups_by_key(node, driver)]
        return self.drivers(below, with_groups) if below and node[""] in ROW_BY_ROW and "SORT" not in node[""] else []


# These fields of a plan node hold other plans, and not expressions.
_CHILDREN = frozenset(("lefttree", "righttree", "subplan", "appendplans", "mergeplans", "initPlan"))


def _as_text(node: Node) -> Node:
    """Skips the casts between TEXT, VARCHAR and CITEXT, which all store their values in the same way."""
    while (node := expressions.without_array_casts(node))[""] == "RELABELTYPE":
        node = node["arg"]
    return node | {field: _TEXT for field in ("consttype", "paramtype") if field in node}


def _is_shown(target: Node) -> bool:
    """Returns whether the client gets this column. The others, which PostgreSQL only sorts by, come last."""
    return bool(target["resjunk"] == "false")


def _has_one_value(equal: EqualityFilter) -> bool:
    """Returns whether the equality compares a column with exactly one value."""
    # A comma may separate two expressions, so any comma counts as a further value.
    computed = 0 if equal.computed is None else 1 + equal.computed.current.count(",")
    return equal.column >= 0 and len(equal.constants) + computed == 1


def _fails_for_all_rows(scope: expressions.Scope, part: Node) -> bool:
    """Returns whether an error of this condition would not depend on the row, as in `x = 1 / $1`. An invalid pattern of
    LIKE counts as such an error too, unless the pattern comes from the row. Within AND, OR and NOT, only that counts,
    because they often guard a division.
    """
    if part[""] == "BOOLEXPR":
        return all(
            (operand[""] == "BOOLEXPR" or _is_plain_like(scope, operand)) and _fails_for_all_rows(scope, operand)
            for operand in expressions.operands_of(part["boolop"], part["args"])
            if scope.translate(operand).may_fail
        )
    if part[""] != "OPEXPR":
        return False
    items = [scope.translate(argument) for argument in part["args"]]
    is_like = "~~" in scope.names.operator(part["opno"])
    if is_like and items[-1].uses_row:
        return False
    return not any(item.may_fail and item.uses_row for item in items)


def _is_plain_like(scope: expressions.Scope, part: Node) -> bool:
    """Returns whether a condition is LIKE, ILIKE or one of their negations, with operands that cannot fail."""
    is_like = part[""] == "OPEXPR" and "~~" in scope.names.operator(part["opno"])
    return is_like and not any(scope.translate(argument).may_fail for argument in part["args"])


def _bind_params(
    params: dict[str, ColumnSource], ids: list[str] | None, origins: list[ColumnSource | None]
) -> dict[str, ColumnSource]:
    """Returns `params` together with the parameters in `ids`, whose values come from `origins`. Unknown ones are left
    out.
    """
    added = dict(zip(map(str, tree.numbers(ids)), origins, strict=False))
    return {id: origin for id, origin in {**params, **added}.items() if origin is not None}


def scans_of_write(
    query: Node, table: TableDef, position: int, scope: expressions.Scope
) -> tuple[Scan | None, Scan | None]:
    """Returns the search of an UPDATE or a DELETE of a single table, or None unless it understands the whole WHERE.
    If that only names primary keys, it also returns their scan, which becomes `GatherPlan.own_scan`.

    It works from the typed tree `query`, because PostgreSQL's planner might call a user's function. `position` is that
    of the table in `GatherPlan.tables`.
    """
    kind = KINDS.get(query["commandType"])
    if kind not in (PlanKind.UPDATE, PlanKind.DELETE) or len(query["rtable"]) > 1:
        return None, None
    search = Scan(position, writes=True)
    keys: list[EqualityFilter] = []
    try:
        parts = expressions.conjuncts(query["jointree"]["quals"])
        for part in parts:
            search = _with_filter(search, scope, part)
            if (equality := scope.equality(part)) is not None and _has_plain_values(*equality):
                keys.append(equality_filter(*equality))
    except expressions.Untranslatable:
        return None, None
    names_keys = len(keys) == len(parts) and sorted([equal.column for equal in keys]) == sorted(table.primary_key)
    if not names_keys or query["cteList"]:
        return search, None
    return search, Scan(position, keys, writes=True, row_mode=LockMode.NX if kind == PlanKind.UPDATE else LockMode.NONE)


def _has_plain_values(operand: expressions.TypedExpr, values: list[expressions.TypedExpr]) -> bool:
    """Returns whether an equality has only constants and parameters, which need no conversion."""
    family = types.family(operand.type)
    return bool(values) and all(value.is_source and types.family(value.type) == family for value in values)


def renumbered(scan: Scan, new_number: Callable[[int], int]) -> Scan:
    """Returns the scan with other numbers for the scans from which its equalities take their values."""
    equalities = [
        equal if equal.source is None else replace(equal, source=(new_number(equal.source[0]), equal.source[1]))
        for equal in scan.equal
    ]
    return replace(scan, equal=equalities)


def _with_filter(scan: Scan, scope: expressions.Scope, part: Node) -> Scan:
    """Adds one conjunct to a new scan's filter, and also records it as an equality or a range if it is one.

    A condition that can fail for some rows, such as `1 / x > 0`, stays with PostgreSQL. It may never evaluate that
    for these rows, so the shards must not report the error.
    """
    item = scope.translate(part)
    equality = scope.equality(part)  # `_add_parameter` takes a list in a parameter
    if equality and not equality[0].may_fail and not any(value.is_list for value in equality[1]):
        scan.equal.append(equality_filter(*equality))
    if part[""] == "OPEXPR" and (operator := scope.names.operator(part["opno"])) in COMMUTED:
        _add_range(scan, scope.translate(part["args"][0]), operator, scope.translate(part["args"][1]))
    if part[""] == "OPEXPR" and scope.names.operator(part["opno"]) == "~~":
        with suppress(expressions.Untranslatable):  # an ESCAPE clause is not understood
            text, pattern = map(scope.translate, part["args"])
            if text.type in types.TEXTS and not pattern.uses_row:
                scan.patterns.append(RangeFilter(text.compared, "~~", expressions.shard_sql(pattern.sql)))
    if not item.may_fail or _fails_for_all_rows(scope, part):
        scan.conjuncts.append(item.sql)
        return replace(scan, has_like=scan.has_like or _searches_with_like(scope, part))
    return scan


def _add_range(scan: Scan, left: expressions.TypedExpr, operator: str, right: expressions.TypedExpr) -> None:
    """Records a comparison as a range, if only one of its sides depends on the row."""
    if left.uses_row != right.uses_row:
        operand, bound, operator = (left, right, operator) if left.uses_row else (right, left, COMMUTED[operator])
        scan.ranges.append(RangeFilter(operand.compared, operator, expressions.shard_sql(bound.compared)))


def _searches_with_like(scope: expressions.Scope, part: Node) -> bool:
    """Returns whether a condition has LIKE or ILIKE, and is not a negation. NOT LIKE is another operator."""
    if part[""] == "BOOLEXPR" and part["boolop"] == "not":
        return False
    operators = [scope.names.operator(node["opno"]) for node in tree.walk(part) if node[""] == "OPEXPR"]
    return "~~" in operators or "~~*" in operators


def equality_filter(operand: expressions.TypedExpr, values: list[expressions.TypedExpr]) -> EqualityFilter:
    """Converts the result of `Scope.equality` to a filter."""
    equal = EqualityFilter(operand.compared, operand.type, operand.column)
    if values and values[0].is_list:
        return replace(equal, array=values[0].parameter)
    constants = [value.constant for value in values if value.constant is not expressions.NOT_CONSTANT]
    computed = ", ".join([value.sql for value in values if value.constant is expressions.NOT_CONSTANT])
    return replace(equal, constants=constants, computed=expressions.shard_sql(computed) if computed else None)
