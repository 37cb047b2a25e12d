"""Makes a statement's template: a plan that also serves the texts with other literals (nodes/sql/literals.py).

For example, `SELECT * FROM t WHERE id = 7` is planned as `SELECT * FROM t WHERE id = ($1::INT)`. The gateway can then
bind the 8 of the next such text itself, without asking PostgreSQL.

A literal becomes a parameter only if all of this holds. Otherwise it stays in the text, and is part of the cache's key.

1. The typed tree shows it as a plain value: it is assigned to a column, is an operand beside a column or the current
   time, is the result of a WHEN, is an array that an INSERT unnests, or is the statement's LIMIT or OFFSET.
   `ORDER BY 1` and type modifiers are no such values.
2. Nothing matches its expression against another one, as GROUP BY, ON CONFLICT and the definition of an index do.
3. PostgreSQL gives the text with parameters the same typed tree, except for these values.
4. The new plan finds its rows in the same way as the statement's own plan.

An IN list first becomes one array, if that changes nothing else in the typed tree. Then its length does not matter.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import accumulate
from typing import Any, NamedTuple

from msgspec.structs import astuple

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.rewriting import with_calls, with_type_names
from nodes.postgres.planning.analysis import analyse, describe
from nodes.sql import text, tree
from nodes.sql.database_prefixes import without_database
from nodes.sql.gather.indexes import detail_of
from nodes.sql.literals import INET, INTERVAL, STRING, SplitText, has_plain_form
from nodes.sql.plan import Plan, PlanKind, Scan, SearchPlan, Template
from nodes.sql.prepare import PlanKey
from nodes.sql.pushdown.expressions import CLOCK_POSITIONS, LISTED_TYPES, Scope, TypedExpr, Untranslatable, shard_sql
from nodes.sql.pushdown.operators import COMPARISONS
from nodes.sql.schema import DOUBLE, NUMERIC, EntryKind
from nodes.sql.text import ParameterStyle
from nodes.sql.tree import CmdType, CoercionForm, Node, ParamKind, RTEKind
from nodes.sql.values.types import NATIVE, NATIVE_ARRAYS, NORMALIZED_ARRAYS
from txstore.errors import BadRequest
from txstore.protocol.requests import DEFAULT_TIMES

# A literal may become a parameter of these types, which are keyed by PostgreSQL's ids.
_TYPES = NATIVE | {id: f"{type}[]" for id, type in (NATIVE_ARRAYS | NORMALIZED_ARRAYS).items()}
_TYPES |= {114: "JSON", 3802: "JSONB", 869: INET, 1186: INTERVAL}
# PostgreSQL matches the expressions in these fields against others (rule 2).
_MATCHED_FIELDS = ("groupexprs", "arbiterElems", "arbiterWhere")
_MATCHING_CLAUSES = ("groupClause", "sortClause", "distinctClause", "windowClause")  # they search the result list
_POSITIONS = ("location", "stmt_len", "list_start", "list_end")  # fields with these endings hold positions in the text
_TYPE_PREFIX = re.compile(r"\b(date|time|timestamp|timestamptz|zone|uuid|numeric|text|jsonb?|inet|interval)\s*\Z", re.I)


class _Candidate(NamedTuple):
    """A literal that may become a parameter of this `type`.

    `literal` is its number among the text's literals. `node` is what the parameter replaces in the tree, and
    `expression` includes the casts around that.
    """

    literal: int
    type: str
    node: Node
    expression: Node


def make_template(database: EmbeddedDatabase, key: PlanKey, own: Plan) -> Plan | None:
    """Returns the template for the statement with this `key` and the plan `own`, or None if it can have none.

    `key` has the text, the style of its parameters, whether it runs in pages, its time settings and its context. Raises
    StoreError if PostgreSQL refuses the text with parameters.
    """
    fires_triggers = (
        own.kind in (PlanKind.INSERT, PlanKind.UPDATE, PlanKind.DELETE)
        and own.gathered is not None
        and own.gathered.runs_code
    )
    # A plan with a `catalog` holds only for that version of the whole catalog.
    if own.is_explained or not own.is_reusable or (own.catalog >= 0 and not fires_triggers) or not own.entries:
        return None
    split, query = _read(database, key)
    if with_arrays := SplitText(key[0]).with_lists_as_arrays():
        with suppress(BadRequest):
            listed_key = (with_arrays, *key[1:])
            listed_split, listed_query = _read(database, listed_key)
            arrays = _arrays_for_lists(database, query, listed_query)
            if arrays and (plan := _template_of(database, listed_key, own, listed_split, listed_query, arrays)):
                return plan
    return _template_of(database, key, own, split, query, [])


def _read(database: EmbeddedDatabase, key: PlanKey) -> tuple[SplitText, Node]:
    """Returns the text as PostgreSQL gets it, split at its literals, and its typed tree."""
    stmt = without_database(text.read(key[0], ParameterStyle(key[1])), database.entries.database.short_name)
    sql = with_calls(database.connection, with_type_names(database.entries, stmt)).sql
    database.load(database.referenced(text.identifiers_in(sql)))
    return SplitText(sql), _typed_tree(database, key, sql)


def _arrays_for_lists(database: EmbeddedDatabase, original: Node, changed: Node) -> list[Node]:
    """Returns the constants that have replaced IN lists, or none if the trees differ in more than these."""
    arrays = []

    def compare_list(old: Node, new: Node) -> bool | None:
        if old[""] != "SCALARARRAYOPEXPR" or new[""] != old[""] or old["args"][1][""] == new["args"][1][""]:
            return None
        operand, array = new["args"]
        arrays.append(array)
        return (
            NATIVE_ARRAYS.get(int(array.get("consttype", 0))) in LISTED_TYPES
            and all(database.names.operator(node["opno"]) == "=" and node["useOr"] == "true" for node in (old, new))
            and old["inputcollid"] == new["inputcollid"]
            and _is_same_tree(old["args"][0], operand, compare_list)
        )

    return arrays if _is_same_tree(original, changed, compare_list) else []


def _template_of(
    database: EmbeddedDatabase, key: PlanKey, own: Plan, split: SplitText, query: Node, arrays: list[Node]
) -> Plan | None:
    """Returns the template for one form of the text, or None. All the `arrays`, which stand for IN lists, must become
    parameters.
    """
    if split.literals != SplitText(key[0]).literals or any(node.get("groupingSets") for node in tree.walk(query)):
        return None
    finder = _CandidateFinder(database, split, own, arrays)
    values = list(finder.within(query))
    if not {id(value.node) for value in values}.issuperset(map(id, arrays)):
        return None
    limits = list(finder.among([query["limitCount"], query["limitOffset"]]))
    # PostgreSQL may join in another order if it does not know the LIMIT.
    for candidates in [values + limits, values] if limits else [values]:
        plan = _with_parameters(database, key, split, query, candidates, len(own.parameters)) if candidates else None
        if plan is not None and plan.denial is None and plan.columns == own.columns and _is_as_good(plan, own):
            assert plan.template is not None, "it has parameters for literals"
            plan.template.has_lists = bool(arrays)
            plan.text = own.text
            plan.generic_text = own.generic_text
            return plan
    return None


def _typed_tree(database: EmbeddedDatabase, key: PlanKey, sql: str) -> Node:
    database.names.times = key[3]
    try:
        return describe(database, sql)[1]
    finally:
        database.names.times = DEFAULT_TIMES


# -- rules 1 and 2


class _CandidateFinder:
    """Finds the literals of a text that may become parameters."""

    def __init__(self, database: EmbeddedDatabase, split: SplitText, plan: Plan, arrays: list[Node]) -> None:
        self._arrays = set(map(id, arrays))  # these stand for IN lists
        self._database = database
        self._split = split
        self._times = plan.times
        # The tree locates a constant by its offset in bytes. The text alternates between other pieces and literals.
        parts = [part for pair in zip(split.pieces, split.literals, strict=True) for part in pair]
        starts = list(accumulate([len(part.encode()) for part in parts]))[::2]
        self._by_location = {str(start): at for at, start in enumerate(starts) if split.kinds[at]}
        self._predicates: dict[str, str] = {}  # the engine's SQL for the partial indexes of each table
        self._definitions: dict[str, str] = {}  # the same, together with the keys that are expressions
        for name, _, _ in plan.entries:
            details = [detail_of(index) for index in database.entries.indexes(database.entries.by_name[name])]
            conjuncts = [conjunct for detail in details for conjunct in detail.conjuncts if not _is_null_test(conjunct)]
            keys = [key.compared for detail in details for key in detail.keys if key.column < 0]
            self._predicates[name] = " ".join(conjuncts)
            self._definitions[name] = " ".join(conjuncts + keys)

    def within(self, statement: Node) -> Iterator[_Candidate]:
        """Yields the candidates in a statement's tree, apart from its LIMIT and OFFSET."""
        # Each part of the tree comes with the innermost query around it.
        pending: list[tuple[Any, Node]] = [(statement, statement)]
        while pending:
            item, query = pending.pop()
            if type(item) is list:
                pending += [(element, query) for element in item]
            elif type(item) is dict:
                query = item if item[""] == "QUERY" else query
                yield from self.among(_assigned(item), is_assigned=True)
                yield from self.among(self._operands(item, query))
                if item[""] == "RANGETBLFUNCTION" and statement["commandType"] == CmdType.CMD_INSERT:
                    yield from self.among(self._unnested(item["funcexpr"]))
                is_matched = any(item.get(clause) for clause in _MATCHING_CLAUSES)
                skipped = (*_MATCHED_FIELDS, "targetList") if is_matched else _MATCHED_FIELDS
                pending += [(value, query) for field, value in item.items() if field not in skipped]

    def among(self, expressions: list[Node], is_assigned: bool = False) -> Iterator[_Candidate]:
        """Yields the candidates among expressions that are in a suitable place.

        One with a cast that may fail counts only if it `is_assigned`. Elsewhere it would change the order in which the
        engine tests conditions.
        """
        for candidate in filter(None, map(self._candidate, filter(None, expressions))):
            try:
                if not _translated(self._database, candidate, 1).may_fail or is_assigned:
                    yield candidate
            except Untranslatable:
                pass

    def _candidate(self, expression: Node) -> _Candidate | None:
        """Returns the candidate if the expression is a plain literal within casts, or else None."""
        node = parent = expression
        while argument := self._converted(node):
            parent = node
            node = argument
        at = self._by_location.get(node["location"]) if node[""] == "CONST" else None
        if at is None or _TYPE_PREFIX.search(self._split.pieces[at][-20:]):  # `date $1` is a syntax error
            return None
        type = _TYPES.get(int(node["consttype"]), "")
        if self._times.zone and type.startswith(("DATE", "TIME")) and node is not expression:
            return None  # `_translated` does not know the zone
        if type.startswith(INTERVAL) and (self._times.interval_style or node["consttypmod"] != "-1"):
            return None  # both change how PostgreSQL reads the literal
        # As in `price = 7`, where PostgreSQL casts the integer to the column's NUMERIC.
        is_widened = self._split.kinds[at] != STRING and parent.get("funcformat") == CoercionForm.COERCE_IMPLICIT_CAST
        if is_widened and len(parent["args"]) == 1 and _TYPES.get(int(parent["funcresulttype"])) in (NUMERIC, DOUBLE):
            # The parameter replaces the cast too, because only a bare parameter can name a key.
            node = parent
            type = _TYPES[int(parent["funcresulttype"])]
        return _Candidate(at, type, node, expression) if has_plain_form(type, self._split.value(at)) else None

    def _converted(self, node: Node) -> Node | None:
        """Returns the argument of a cast, or of the calls with which Django ignores case."""
        argument: Node | None = node["arg"] if node[""] in ("RELABELTYPE", "ARRAYCOERCEEXPR") else None
        if node[""] == "FUNCEXPR" and node["args"]:
            is_cast = node["funcformat"] in (CoercionForm.COERCE_EXPLICIT_CAST, CoercionForm.COERCE_IMPLICIT_CAST)
            if is_cast or self._database.names.function(node["funcid"]) in ("lower", "upper"):
                argument = node["args"][0]
        return argument

    def _unnested(self, call: Node) -> list[Node]:
        """Returns the arguments of a call of unnest. Django's `bulk_create` and `add` send each column as such an
        array.
        """
        return (
            call["args"] if call[""] == "FUNCEXPR" and self._database.names.function(call["funcid"]) == "unnest" else []
        )

    def _operands(self, node: Node, query: Node) -> list[Node]:
        """Returns the operands of an operator, or the result of a WHEN, unless the definition of an index may have to
        match them.
        """
        if node[""] == "CASEWHEN":
            return [node["result"]] if self._is_free(node["expr"], query, self._definitions) else []
        if node[""] not in ("OPEXPR", "SCALARARRAYOPEXPR") or len(node["args"]) != 2:
            return []
        is_comparison = self._database.names.operator(node["opno"]) in COMPARISONS
        if not self._is_free(node, query, self._predicates if is_comparison else self._definitions):
            return []
        left, right = node["args"]
        if node[""] == "OPEXPR":
            return [left, right]
        if id(right) in self._arrays:
            return [right]
        if right[""] == "ARRAYCOERCEEXPR" and right["elemexpr"][""] == "RELABELTYPE":
            right = right["arg"]
        return right.get("elements") or []

    def _is_free(self, node: Node, query: Node, indexed: dict[str, str]) -> bool:
        """Returns whether the expression depends on rows or the time, but on no column that `indexed` mentions.
        `indexed` has SQL from the definitions of each table's indexes. PostgreSQL uses such an index only if it sees
        the same literal.
        """
        inputs = [part for part in tree.walk(node) if part[""] in ("VAR", "AGGREF") or self._is_clock(part)]
        return bool(inputs) and not any(self._is_in(part, query, indexed) for part in inputs if part[""] == "VAR")

    def _is_clock(self, node: Node) -> bool:
        return node[""] == "FUNCEXPR" and self._database.names.function(node["funcid"]) in CLOCK_POSITIONS

    def _is_in(self, variable: Node, query: Node, indexed: dict[str, str]) -> bool:
        """Returns whether the column that `variable` reads may occur in the SQL that `indexed` has for its table."""
        sources = query["rtable"] or []
        number = int(variable["varattno"])
        source = dict(enumerate(sources, 1)).get(int(variable["varno"]), {}) if variable["varlevelsup"] == "0" else {}
        table = self._database.entry_of(source["relid"]) if source.get("rtekind") == RTEKind.RTE_RELATION else None
        if table is None or table.kind != EntryKind.TABLE or not 0 < number <= len(table.visible):
            return any(indexed.values())  # a column of a view or a subquery may stand for any other
        return table.columns[table.visible[number - 1]].sql in indexed.get(table.name, "")


def _is_null_test(conjunct: str) -> bool:
    return re.fullmatch(r"\(\S+ IS (NOT )?NULL\)", conjunct) is not None


def _assigned(node: Node) -> list[Node]:
    """Returns the new values of columns, if the node is a write."""
    command = node.get("commandType") if node[""] == "QUERY" else None
    targets = node["targetList"] if command in (CmdType.CMD_INSERT, CmdType.CMD_UPDATE) else node.get("onConflictSet")
    rows = (
        [row for source in node["rtable"] for row in source.get("values_lists") or ()]
        if command == CmdType.CMD_INSERT
        else []
    )
    return [target["expr"] for target in targets or ()] + [value for row in rows for value in row]


def _translated(database: EmbeddedDatabase, candidate: _Candidate, number: int) -> TypedExpr:
    """Returns the candidate's expression over the parameter with this number. Raises Untranslatable."""
    scope = Scope(database.names, None, -1)
    parameter = TypedExpr(candidate.type.removesuffix("[]"), f"?{number}")
    scope.override = lambda node: parameter if node is candidate.node else None
    translated = scope.element_of(candidate.expression, scope.translate)
    if translated.may_fail and candidate.type.endswith("[]"):
        raise Untranslatable  # `Template.casts` has only single values
    return translated


# -- rules 3 and 4


def _with_parameters(
    database: EmbeddedDatabase, key: PlanKey, split: SplitText, query: Node, candidates: list[_Candidate], before: int
) -> Plan | None:
    """Returns the plan of the text with parameters for these candidates, or None if that changes its tree in another
    way. The client's own parameters, whose number is `before`, come first.
    """
    types = dict(sorted([(candidate.literal, candidate.type) for candidate in candidates]))
    numbers = {at: number for number, at in enumerate(types, before + 1)}
    sql = split.replaced({at: f"(${numbers[at]}::{type})" for at, type in types.items()})
    expected = {id(candidate.node): (str(numbers[candidate.literal]), candidate.type) for candidate in candidates}

    def compare_parameter(old: Node, new: Node) -> bool | None:
        if id(old) not in expected:
            return None
        is_parameter = new.get("paramkind") == ParamKind.PARAM_EXTERN
        return is_parameter and expected[id(old)] == (new["paramid"], _TYPES.get(int(new["paramtype"])))

    if not _is_same_tree(query, _typed_tree(database, key, sql), compare_parameter):
        return None
    database.names.literals = list(numbers.values())
    try:
        plan = analyse(database, (sql, ParameterStyle.NUMBERED, *key[2:]))
    finally:
        database.names.literals = []
    casts = [_translated(database, candidate, numbers[candidate.literal] - before) for candidate in candidates]
    plan.template = Template(list(types), shard_sql(", ".join([cast.sql for cast in casts if cast.may_fail])))
    return plan if plan.parameters[before:] == list(types.values()) else None


def _is_same_tree(original: Node, changed: Node, compare: Callable[[Node, Node], bool | None]) -> bool:
    """Returns whether two trees are equal, apart from positions in the text. `compare` judges the nodes that may
    differ, and returns None for all others.
    """
    pending: list[tuple[Any, Any]] = [(original, changed)]
    while pending:
        old, new = pending.pop()
        if type(old) is not type(new):
            return False
        if type(old) is dict and (is_same := compare(old, new)) is not None:
            if not is_same:
                return False
        elif type(old) is dict and old.keys() == new.keys():
            pending += [(old[field], new[field]) for field in old if not field.endswith(_POSITIONS)]
        elif type(old) is list and len(old) == len(new):
            pending += zip(old, new, strict=True)
        elif type(old) in (dict, list) or old != new:
            return False
    return True


def _is_as_good(plan: Plan, own: Plan) -> bool:
    """Returns whether a template finds its rows like the statement's `own` plan. Each optional part of a gathered plan
    saves work, so the template may have more of them, but must lack none.
    """
    parts = zip(astuple(plan.gathered), astuple(own.gathered), strict=True) if plan.gathered and own.gathered else ()
    return _access_paths(plan) == _access_paths(own) and all(new is not None or old is None for new, old in parts)


def _access_paths(plan: Plan) -> list[Any]:
    """Returns what decides where the plan runs, and which rows it reads and locks."""
    paths: list[Any] = [type(plan.pushdown), plan.catalog]
    if isinstance(plan.pushdown, SearchPlan) and (route := plan.pushdown.route):
        paths += [route.key_columns, route.depth]
    if gathered := plan.gathered:
        paths += [len(gathered.rounds), gathered.paged_scan < 0]
        paths += sorted([(gathered.tables[scan.table].table.name, *_filters(scan)) for scan in gathered.scans])
    return paths


def _filters(scan: Scan) -> tuple[Any, ...]:
    """Returns how a scan restricts its rows, without the values."""
    equal = sorted({(condition.compared, condition.source is None) for condition in scan.equal})
    return equal, sorted([condition.compared for condition in scan.ranges]), len(scan.conjuncts), scan.first_by is None
