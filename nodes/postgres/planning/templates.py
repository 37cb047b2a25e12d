"""Makes a statement's template: a plan that also serves the texts with other literals (nodes/sql/literals.py).

For example, `SELECT * FROM t WHERE id = 7` is planned as `SELECT * FROM t WHERE id = ($1::INT)`. The gateway can then
bind the 8 of the next such text itself, without asking PostgreSQL. An IN list becomes one array, so that its length
does not matter.

A literal becomes a parameter only if all of this holds. Otherwise it stays in the text, and is part of the cache's key.

1. Its place in the typed tree takes a parameter (candidates.py).
2. PostgreSQL gives the text with parameters the same typed tree, except for these values.
3. The template finds its rows in the same way as the statement's own plan. Most places guarantee that, so the own plan
   is made only for a candidate with a `Risk`, or if there can be no template.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import Any

from msgspec.structs import astuple, replace

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.planning.analysis import TypedStatement, analyse, describe, plan_typed
from nodes.postgres.planning.candidates import TYPES, UNKNOWN, UNNAMED, Candidate, CandidateFinder, Risk, translated
from nodes.sql.literals import SplitText
from nodes.sql.plans.gathered import Scan
from nodes.sql.plans.kinds import Plan, PlanKind, QueryPlan, Template
from nodes.sql.plans.pushdown import SearchPlan
from nodes.sql.prepare import PlanKey
from nodes.sql.pushdown.expressions import shard_sql
from nodes.sql.tree import Node, ParamKind, walk
from txstore.errors import BadRequest, NotSupported, StoreError, TooLarge

_POSITIONS = ("location", "stmt_len", "list_start", "list_end")  # fields with these endings hold positions in the text
_WRITES = (PlanKind.INSERT, PlanKind.UPDATE, PlanKind.DELETE)


def analyse_as_template(database: EmbeddedDatabase, key: PlanKey, now_us: int, value_count: int) -> Plan:
    """Works like `analyse`, but returns the statement's template if it can have one. The client has sent `value_count`
    values for its own parameters.
    """
    split = SplitText(key[0])
    long_lists = [at for at in range(len(split.literals)) if split.is_list(at) and split.is_long(at)]
    # Two values of a long list show its type as well as all of them.
    sql = split.replaced({at: split.first_two(at) for at in long_lists})

    def plan_template(typed: TypedStatement) -> QueryPlan:
        if len(typed.plan.parameters) != value_count:
            return plan_typed(database, typed)
        return _TemplateMaker(database, typed, SplitText(sql), split).best_plan()

    if not long_lists:
        return analyse(database, key, now_us, plan_template)
    with suppress(BadRequest):
        plan = analyse(database, (sql, *key[1:]), now_us, plan_template)
        template = plan.template if isinstance(plan, QueryPlan) else None
        if template is not None and set(long_lists) <= {*template.literals, *template.ties}:
            return plan
    return analyse(database, key, now_us)


class _TemplateMaker:
    """Plans one statement. `analysed` is the text that is `typed`, and `whole` the same with all of its long lists."""

    def __init__(
        self, database: EmbeddedDatabase, typed: TypedStatement, analysed: SplitText, whole: SplitText
    ) -> None:
        self._database = database
        self._typed = typed
        self._whole = whole
        self._split = SplitText(typed.stmt.sql)  # this is the text as PostgreSQL gets it
        self._has_same_literals = self._split.literals == analysed.literals
        self._ties: dict[int, int] = {}

    @cached_property
    def _own(self) -> QueryPlan:
        return plan_typed(self._database, self._typed)

    def best_plan(self) -> QueryPlan:
        """Returns the template with the most parameters that is as good as the own plan, or else that plan."""
        try:
            return self._best_template() or self._own
        except StoreError:
            raise
        except Exception:  # mostly RecursionError; not even a bug here should fail a statement that has its own plan
            return self._own

    def _best_template(self) -> QueryPlan | None:
        candidates = self._candidates()
        highest = max([candidate.risk for candidate in candidates], default=Risk.NONE)
        if highest == Risk.FOLDING and _may_avoid_postgres(self._own):
            candidates = [candidate for candidate in candidates if candidate.risk != Risk.FOLDING]
        for risk in sorted({candidate.risk for candidate in candidates}, reverse=True):
            plan = self._template([candidate for candidate in candidates if candidate.risk <= risk])
            if plan is not None and self._is_good(plan, risk):
                return plan
        return None

    def _candidates(self) -> list[Candidate]:
        """Returns no candidates for a statement whose strings may name objects, such as a query of the catalogs."""
        typed = self._typed
        if not self._has_same_literals or typed.stmt.is_explained or not typed.plan.is_reusable:
            return []
        if self._database.reads_catalogs(typed.identifiers, typed.referenced):
            return []
        finder = CandidateFinder(self._database, self._split, typed.query)
        self._ties = finder.ties
        # A long list may only be an array, because the analysed text lacks most of its values.
        candidates = [
            candidate
            for candidate in finder.candidates
            if candidate.element < 0 or not self._whole.is_long(candidate.literal)
        ]
        if not typed.runs_code or typed.plan.kind in _WRITES:
            return candidates
        # A function may take a string for an object's name, and filtering.py must see a LIMIT of 1.
        return [
            candidate
            for candidate in candidates
            if candidate.risk == Risk.NONE and "'" not in self._split.literals[candidate.literal]
        ]

    def _is_good(self, plan: QueryPlan, risk: Risk) -> bool:
        """Returns whether a template may stand for the own plan (rule 3). `risk` is the highest of its candidates."""
        if plan.denial is not None or (risk == Risk.FOLDING and _may_avoid_postgres(plan)):
            return False
        if risk == Risk.NONE or (risk == Risk.JOIN_ORDER and not _may_lack_top_n(plan, self._typed.query)):
            return True
        return _is_as_good(plan, self._own)

    def _template(self, candidates: list[Candidate]) -> QueryPlan | None:
        """Returns the plan of the text with parameters for these candidates, or None if PostgreSQL refuses that, or
        gives it another tree. The client's own parameters come first.
        """
        database = self._database
        typed = self._typed
        before = len(typed.plan.parameters)
        types = dict(sorted([((candidate.literal, candidate.element), candidate.type) for candidate in candidates]))
        numbers = {place: number for number, place in enumerate(types, before + 1)}
        ties = {at: first for at, first in self._ties.items() if (first, -1) in types or (first, 0) in types}
        sql = self._split.with_parameters({place: f"(${numbers[place]}::{types[place]})" for place in types}, ties)
        # A long array is like one of the client, because the choice of locks assumes a short one.
        database.names.literals = [
            number
            for place, number in numbers.items()
            if not (types[place].endswith("[]") and self._whole.is_long(place[0]))
        ]
        try:
            plan, query = describe(database, sql)
            expected = {
                id(candidate.node): (str(numbers[candidate.literal, candidate.element]), candidate.type)
                for candidate in candidates
            }
            if plan.parameters != [*typed.plan.parameters, *types.values()] or plan.columns != typed.plan.columns:
                return None
            if not _is_same_tree(typed.query, query, _comparing_parameters(database, typed.query, expected)):
                return None
            plan = replace(plan, text=typed.plan.text)
            changed = typed._replace(stmt=typed.stmt._replace(sql=sql), plan=plan, query=query)
            plan = plan_typed(database, changed, typed)
        except BadRequest, NotSupported, TooLarge:
            return None
        finally:
            database.names.literals = []
        by_expression: dict[int, list[tuple[Candidate, int]]] = {}
        for candidate in candidates:
            if candidate.risk != Risk.FOLDING and candidate.node is not candidate.expression:
                number = numbers[candidate.literal, candidate.element] - before
                by_expression.setdefault(id(candidate.expression), []).append((candidate, number))
        casts = [translated(database, within[0][0].expression, within) for within in by_expression.values()]
        failing = shard_sql(", ".join([cast.sql for cast in casts if cast.may_fail]))
        lengths = {at: element + 1 for at, element in types if element >= 0}
        return replace(plan, template=Template([at for at, _ in types], failing, ties, lengths))


# -- rule 2

_Comparison = Callable[[Node, Node], bool | None]


def _comparing_parameters(database: EmbeddedDatabase, query: Node, expected: dict[int, tuple[str, str]]) -> _Comparison:
    """Returns the comparison for `_is_same_tree`. `expected` has a parameter's number and type, by the identity of the
    node of `query` that it replaces.

    An INSERT has a typed copy of each string that its SELECT returns. The parameter then replaces the original, and a
    column of the SELECT replaces the copy.
    """
    constants = [node for node in walk(query) if node[""] == "CONST"]
    originals = {node["location"]: node for node in constants if node["consttype"] == UNKNOWN}
    copies = [node for node in constants if id(node) in expected and node["location"] in originals]
    copy_ids = set(map(id, copies))
    expected = expected | {id(originals[copy["location"]]): expected[id(copy)] for copy in copies}

    def compare(old: Node, new: Node) -> bool | None:
        if id(old) not in expected:
            return None
        if id(old) in copy_ids:
            return bool(new.get("vartype") == old["consttype"])
        if old[""] == "SCALARARRAYOPEXPR":
            # The operator may be another one of its name, because the array has the widest type.
            is_same_test = (
                all(old[field] == new.get(field) for field in ("", "useOr", "inputcollid"))
                and database.names.operator(old["opno"]) == database.names.operator(new["opno"])
                and _is_same_tree(old["args"][0], new["args"][0], compare)
            )
            if not is_same_test:
                return False
            new = new["args"][1]
        is_parameter = new.get("paramkind") == ParamKind.PARAM_EXTERN
        return is_parameter and expected[id(old)] == (new["paramid"], TYPES.get(int(new["paramtype"])))

    return compare


def _is_same_tree(original: Node, changed: Node, compare: _Comparison) -> bool:
    """Returns whether two trees are equal, apart from positions in the text and names for columns that had none.
    `compare` judges the nodes that may differ, and returns None for all others.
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
            pending += [
                (old[name], new[name]) for name in old if old[name] != new[name] and not name.endswith(_POSITIONS)
            ]
        elif type(old) is list and len(old) == len(new):
            pending += [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
        elif old not in (new, UNNAMED, f'"{UNNAMED}"'):
            return False
    return True


# -- rule 3


def _may_avoid_postgres(plan: QueryPlan) -> bool:
    return plan.pushdown is not None or plan.gathered is None or plan.gathered.inline_plan is not None


def _may_lack_top_n(plan: QueryPlan, query: Node) -> bool:
    """Returns whether another order of the joins might let a statement read only its first rows."""
    is_summary = query["hasAggs"] == "true" or query["groupClause"] or query["distinctClause"]
    return plan.gathered is not None and plan.gathered.top_n is None and len(plan.gathered.scans) > 1 and not is_summary


def _is_as_good(plan: QueryPlan, own: QueryPlan) -> bool:
    """Returns whether a template finds its rows like the statement's `own` plan. Each optional part of a gathered plan
    saves work, so the template may have more of them, but must lack none.
    """
    parts = zip(astuple(plan.gathered), astuple(own.gathered), strict=True) if plan.gathered and own.gathered else ()
    return _access_paths(plan) == _access_paths(own) and all(new is not None or old is None for new, old in parts)


def _access_paths(plan: QueryPlan) -> list[Any]:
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
    has_parts = [part is not None and part != [] for part in astuple(scan)]
    return equal, sorted([condition.compared for condition in scan.ranges]), len(scan.conjuncts), has_parts
