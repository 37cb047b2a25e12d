"""Finds the conditions of a scan that an inverted index can answer (docs/architecture/sql.md#inverted-indexes).

Such a condition applies an operator of GIN to a key of the index and to an *operand*, which is an expression that
depends on no row. Only PostgreSQL can compute operands such as `websearch_to_tsquery($1)`, so the result has their SQL.

An index may have a constant where the statement has a parameter, as in `to_tsvector($1, title)`, or in the condition of
a partial index. That becomes a *guard*: the index is used only if both turn out to be the same.

*Invariant*: the scan's filter implies the result. Whatever is not understood restricts nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.gather import indexes, tokens
from nodes.sql.gather.estimates import key_expressions
from nodes.sql.gather.lineage import JOINS, SIDES, Lineage
from nodes.sql.plans.gathered import GatherPlan, IndexedTable, TimeInput, TokenCondition, TokenOperator, TokenSearch
from nodes.sql.pushdown.expressions import OidResolver, conjuncts
from nodes.sql.schema import TableDef, TokenKind
from nodes.sql.tree import JoinType, Node, ParamKind
from nodes.sql.values import types
from txstore.protocol.requests import DEFAULT_TIMES

MAX_DEPTH = 8  # of AND and OR
MAX_OPERANDS = 1_000  # they are the columns of one query
MAX_OPERAND_NODES = 20_000

_EQUALITIES = "int2eq int4eq int8eq int24eq int42eq int28eq int82eq int48eq int84eq numeric_eq texteq uuid_eq booleq"
_EQUALITIES += " date_eq timestamp_eq timestamptz_eq enum_eq"
# This maps the function of an operator to the kind of key that it needs, and to its meaning if the key is its left
# argument, and if it is its right one.
_OPERATORS: dict[str, tuple[TokenKind, TokenOperator | None, TokenOperator | None]] = {
    **dict.fromkeys(_EQUALITIES.split(), (TokenKind.SCALAR, TokenOperator.CONTAINS, TokenOperator.CONTAINS)),
    "arraycontains": (TokenKind.ARRAY, TokenOperator.CONTAINS, TokenOperator.WITHIN),
    "arraycontained": (TokenKind.ARRAY, TokenOperator.WITHIN, TokenOperator.CONTAINS),
    "arrayoverlap": (TokenKind.ARRAY, TokenOperator.OVERLAPS, TokenOperator.OVERLAPS),
    "array_eq": (TokenKind.ARRAY, TokenOperator.CONTAINS, TokenOperator.CONTAINS),
    "jsonb_contains": (TokenKind.JSON, TokenOperator.CONTAINS_JSON, None),
    "jsonb_contained": (TokenKind.JSON, None, TokenOperator.CONTAINS_JSON),
    "jsonb_exists": (TokenKind.JSON, TokenOperator.HAS_ANY_KEY, None),
    "jsonb_exists_any": (TokenKind.JSON, TokenOperator.HAS_ANY_KEY, None),
    "jsonb_exists_all": (TokenKind.JSON, TokenOperator.HAS_ALL_KEYS, None),
    "hstore.hs_contains": (TokenKind.HSTORE, TokenOperator.CONTAINS_JSON, None),
    "hstore.hs_contained": (TokenKind.HSTORE, None, TokenOperator.CONTAINS_JSON),
    "hstore.exist": (TokenKind.HSTORE, TokenOperator.HAS_ANY_KEY, None),
    "hstore.exists_any": (TokenKind.HSTORE, TokenOperator.HAS_ANY_KEY, None),
    "hstore.exists_all": (TokenKind.HSTORE, TokenOperator.HAS_ALL_KEYS, None),
    "ts_match_vq": (TokenKind.LEXEMES, TokenOperator.MATCHES, None),
    "ts_match_qv": (TokenKind.LEXEMES, None, TokenOperator.MATCHES),
    "textlike": (TokenKind.TRIGRAMS, TokenOperator.LIKE, None),
    "texticlike": (TokenKind.TRIGRAMS, TokenOperator.ILIKE, None),
    "pg_trgm.similarity_op": (TokenKind.TRIGRAMS, TokenOperator.SIMILAR, TokenOperator.SIMILAR),
    "pg_trgm.word_similarity_op": (TokenKind.TRIGRAMS, None, TokenOperator.WORD_SIMILAR),
    "pg_trgm.word_similarity_commutator_op": (TokenKind.TRIGRAMS, TokenOperator.WORD_SIMILAR, None),
    "pg_trgm.strict_word_similarity_op": (TokenKind.TRIGRAMS, None, TokenOperator.STRICT_WORD_SIMILAR),
    "pg_trgm.strict_word_similarity_commutator_op": (TokenKind.TRIGRAMS, TokenOperator.STRICT_WORD_SIMILAR, None),
}
_OF_KEYS = (TokenOperator.HAS_ANY_KEY, TokenOperator.HAS_ALL_KEYS)

_OPERAND_NODES = ("CONST", "PARAM", "FUNCEXPR", "OPEXPR", "RELABELTYPE", "COERCEVIAIO", "ARRAYEXPR", "ARRAYCOERCEEXPR",
                  "CASETESTEXPR", "COALESCEEXPR", "NULLIFEXPR")  # fmt: skip
# These functions are not IMMUTABLE, but depend only on the settings that are part of a plan's key.
_STABLE_FUNCTIONS = ("to_tsquery", "plainto_tsquery", "phraseto_tsquery", "websearch_to_tsquery", "regconfigin",
                     "unaccent.unaccent", "concat", "concat_ws", "format", "anytextcat", "textanycat",
                     "array_to_string", "to_jsonb", "jsonb_build_object", "jsonb_build_array")  # fmt: skip
_TYPE_FIELDS = ("consttype", "paramtype", "resulttype", "array_typeid", "funcresulttype", "opresulttype",
                "coalescetype")  # fmt: skip
_DEFAULT_COLLATIONS = ("0", "100")  # these ids stand for none, and for that of the database
# These fields do not change what an expression computes.
_IGNORED_FIELDS = ("location", "list_start", "list_end", "varno", "varnosyn", "varattnosyn", "varnullingrels",
                   "funcformat", "relabelformat", "coerceformat", "hashfuncid", "negfuncid")  # fmt: skip
_TYPE_AND_TEXT = "pg_catalog.concat(pg_catalog.pg_typeof({0}), ROW({0}))"
_PASSING_ROWS = ("HASH", "MATERIAL", "SORT")

Guards = list[tuple[Node, Node]]  # each pair has a constant of the index, and an operand of the statement


class PlannedIndex(NamedTuple):
    """Holds the keys of an index and the conjuncts of its condition, as PostgreSQL's planner has simplified them."""

    keys: list[Node]
    conjuncts: list[Node]


class ExpressionSource(Protocol):
    """Answers what only the embedded database knows."""

    def planned(self, table: TableDef, index: TableDef) -> PlannedIndex | None: ...
    def is_immutable(self, function: str) -> bool: ...
    def type(self, id: str) -> str: ...
    def deparse(self, printed_trees: list[str]) -> list[str]: ...


class TokenSearchPlanner:
    """Plans the `TokenSearch` of one scan of the table `stored`, whose filter has the conjuncts `parts`."""

    def __init__(self, stored: IndexedTable, parts: list[Node], names: OidResolver, source: ExpressionSource) -> None:
        self._stored = stored
        self._parts = parts
        self._names = names
        self._source = source
        self._operands: list[tuple[str, Node]] = []  # each has the SQL that takes it as `{}`
        self._planned: dict[int, PlannedIndex | None] = {}  # by the ids of the indexes

    def plan(self) -> TokenSearch | None:
        """Returns the search, or None if no index can help."""
        condition = self._all_of(self._parts, 0)
        if condition is None or len(self._operands) > MAX_OPERANDS:
            return None
        parameters: dict[int, int] = {}
        printed = [_printed(_with_casts(operand), parameters) for _, operand in self._operands]
        items = [form.format(sql) for (form, _), sql in zip(self._operands, self._source.deparse(printed), strict=True)]
        return TokenSearch(condition, f"SELECT {', '.join(items)}", list(parameters))

    def _all_of(self, parts: Sequence[Node], depth: int) -> TokenCondition | None:
        implied = [condition for part in parts for condition in self._conditions(part, depth)]
        return TokenCondition(TokenOperator.AND, implied) if implied else None

    def _conditions(self, part: Node, depth: int) -> Iterator[TokenCondition]:
        """Yields conditions that all follow from `part`."""
        if part[""] in ("OPEXPR", "SCALARARRAYOPEXPR") and len(part["args"]) == 2:
            yield from self._comparisons(part)
        elif part[""] == "BOOLEXPR" and part["boolop"] == "or" and depth < MAX_DEPTH:
            operands_before = len(self._operands)
            branches = [self._all_of(conjuncts(branch), depth + 2) for branch in part["args"]]
            if all(branches):
                yield TokenCondition(TokenOperator.OR, list(filter(None, branches)))
            else:
                del self._operands[operands_before:]

    def _comparisons(self, part: Node) -> Iterator[TokenCondition]:
        """Yields a condition for each key of an index that can answer the operator `part`."""
        kind, *meanings = _OPERATORS.get(self._names.function(part["opfuncid"]), (TokenKind.NONE, None, None))
        form = tokens.printed_sql(kind, "{}") if kind != TokenKind.TRIGRAMS else "{}"
        if part[""] == "SCALARARRAYOPEXPR":
            meanings = [TokenOperator.OVERLAPS if kind == TokenKind.SCALAR and part["useOr"] == "true" else None, None]
            form = "{}"
        for operator, compared, operand in zip(meanings, part["args"], part["args"][::-1], strict=True):
            if operator is None or not self._is_operand(operand) or not self._compares_texts(part, operator, operand):
                continue
            for index, key, guards in self._keys_for(kind, compared):
                first = len(self._operands)
                self._operands.append(("pg_catalog.to_jsonb({})" if operator in _OF_KEYS else form, operand))
                self._operands += [(_TYPE_AND_TEXT, side) for pair in guards for side in pair]
                yield TokenCondition(operator, [], index, key, first, len(guards))

    def _compares_texts(self, part: Node, operator: TokenOperator, operand: Node) -> bool:
        """Returns whether the operator tells values apart as their tokens do."""
        if operator == TokenOperator.ILIKE:  # trigrams are in lower case by the rules of the database
            return part["inputcollid"] in _DEFAULT_COLLATIONS
        if self._names.times != DEFAULT_TIMES:  # the operand would be printed in another way than the stored values
            (type,) = [operand[field] for field in _TYPE_FIELDS if field in operand]
            if self._source.type(type).rstrip("[]") in types.DATETIMES:
                return False
        return self._names.collation(part["inputcollid"]).is_deterministic

    def _keys_for(self, kind: TokenKind, compared: Node) -> Iterator[tuple[int, int, Guards]]:
        """Yields the positions of an index and of its key, for each key of this kind that is the expression
        `compared`. A partial index must have all rows of the scan.
        """
        table = self._stored.table
        numbers = {int(node["varattno"]) for node in tree.walk(compared) if node[""] == "VAR"}
        columns = {table.visible[number - 1] for number in numbers if number > 0}
        for position, index in enumerate(self._stored.indexes):
            detail = indexes.detail_of(index)
            keys = [at for at, key in enumerate(detail.keys) if key.tokens is not None and key.tokens.kind == kind]
            if not keys or index.job_id or not columns <= set(detail.columns):
                continue
            if index.id not in self._planned:
                self._planned[index.id] = self._source.planned(table, index)
            planned = self._planned[index.id]
            for at in keys:
                guards: Guards = []
                if (
                    planned is not None
                    and self._is_same(_bare(planned.keys[at]), _bare(compared), guards)
                    and all(self._is_implied(conjunct, planned.keys[at], guards) for conjunct in planned.conjuncts)
                ):
                    yield position, at, guards

    def _is_implied(self, conjunct: Node, key: Node, guards: Guards) -> bool:
        """Returns whether a conjunct of a partial index holds for the rows that a search of this key must find."""
        is_not_null = conjunct[""] == "NULLTEST" and conjunct["nulltesttype"] == "1"
        if is_not_null and self._is_same(_bare(conjunct["arg"]), _bare(key), guards):
            return True
        return any(self._is_same(conjunct, part, guards) for part in self._parts)

    def _is_same(self, indexed: Node, wanted: Node, guards: Guards) -> bool:
        """Returns whether two expressions compute the same if some guards hold, and then adds these to `guards`."""
        needed: Guards = []
        pending: list[tuple[Any, Any]] = [(indexed, wanted)]
        while pending:
            one, other = pending.pop()
            if type(one) is list and type(other) is list and len(one) == len(other):
                pending += zip(one, other, strict=True)
            elif type(one) is not dict or type(other) is not dict:
                if one != other:
                    return False
            elif one[""] == other[""]:
                pending += [(one.get(name), other.get(name)) for name in one | other if name not in _IGNORED_FIELDS]
            elif one[""] == "CONST" and self._is_operand([one, other]):
                needed.append((one, other))
            else:
                return False
        guards += needed
        return True

    def _is_operand(self, expression: Any) -> bool:
        """Returns whether an expression has the same value for all rows, and also in a query of its own."""
        for count, node in enumerate(tree.walk(expression)):
            if count > MAX_OPERAND_NODES or node[""] not in _OPERAND_NODES or node.get("funcretset") == "true":
                return False
            # The SQL of an expression may lack a COLLATE clause, and digits of a float.
            if node.get("inputcollid", "0") not in _DEFAULT_COLLATIONS:
                return False
            if types.NATIVE.get(int(node.get("consttype", 0))) in types.FLOATS:
                return False
            if node[""] == "PARAM" and node["paramkind"] != ParamKind.PARAM_EXTERN:
                return False
            function = node.get("funcid") or node.get("opfuncid")
            if function and not self._is_predictable(function):
                return False
        return True

    def _is_predictable(self, function: str) -> bool:
        name = self._names.function(function)
        return name in _STABLE_FUNCTIONS or (not name.startswith(".") and self._source.is_immutable(function))


def add_searches(plan: GatherPlan, lineage: Lineage, source: ExpressionSource) -> None:
    """Gives each scan of the plan its `tokens`, if an inverted index can narrow it."""
    searchable = [stored for stored in plan.tables if any(index.is_inverted for index in stored.indexes)]
    # The statement may change the settings of its operands, or have replaced the functions that read times.
    if not searchable or plan.has_effects or plan.time_input != TimeInput.NONE:
        return
    nodes = tree.operations([lineage.statement["planTree"], lineage.statement["subplans"]])
    joins = [node for node in nodes if _is_inner_join(node) and not lineage.has_effects_below(node)]
    for node in nodes:
        number = lineage.positions.get(id(node)) if node[""] == "SEQSCAN" else None
        if number is not None and (stored := plan.tables[plan.scans[number].table]) in searchable:
            parts = _filter_of(node, joins)
            tokens = TokenSearchPlanner(stored, parts, lineage.names, source).plan()
            plan.scans[number] = replace(plan.scans[number], tokens=tokens)


def needs_search(plan: GatherPlan) -> bool:
    """Returns whether a scan with `tokens` has no values for another index or for its whole primary key.

    Such a statement gets no inline plan, which cannot search by tokens, and would read the whole table.
    """
    for scan in [scan for scan in plan.scans if scan.tokens is not None]:
        stored = plan.tables[scan.table]
        fixed = {equal.compared for equal in scan.equal if equal.source is None}
        has_index = any(key_expressions(stored.table, index)[0] in fixed for index in stored.indexes)
        if not has_index and not fixed.issuperset(key_expressions(stored.table, None)):
            return True
    return False


def _filter_of(scan: Node, joins: Sequence[Node]) -> list[Node]:
    """Returns the conjuncts that the rows of the plan node `scan` must satisfy.

    They include those of the inner `joins` that compare it only with functions of one value, as in
    `FROM notes, to_tsquery($1) AS query WHERE words @@ query`.
    """
    lowered = [_lowered(part, join, scan) for join in joins for part in conjuncts(join["joinqual"])]
    return [*conjuncts(scan["qual"]), *[part for part in lowered if not _has_foreign_variable(part)]]


def _is_inner_join(node: Node) -> bool:
    return node[""] in JOINS and node["jointype"] == JoinType.JOIN_INNER


_FOREIGN = {"": "FOREIGN"}  # stands for a variable that is neither of the scan nor the result of a function


def _has_foreign_variable(part: Node) -> bool:
    return any(node is _FOREIGN for node in tree.walk(part))


def _lowered(item: Any, node: Node, scan: Node) -> Any:
    """Returns an expression of the plan node `node`, with its variables replaced by what they stand for."""
    if type(item) is list:
        return [_lowered(element, node, scan) for element in item]
    if type(item) is not dict:
        return item
    if item[""] != "VAR":
        return {name: _lowered(value, node, scan) for name, value in item.items()}
    if node is scan:
        return item
    if node[""] == "FUNCTIONSCAN" and len(node["functions"]) == 1 and item["varattno"] == "1":
        call = node["functions"][0]["funcexpr"]
        is_value = call.get("funcresulttype") == item["vartype"] and call["funcretset"] == "false"
        return call if is_value and all(inner[""] != "VAR" for inner in tree.walk(call)) else _FOREIGN
    if item["varno"] in SIDES and (_is_inner_join(node) or node[""] in _PASSING_ROWS):
        below = node[SIDES[item["varno"]]]
        return _lowered(below["targetlist"][int(item["varattno"]) - 1]["expr"], below, scan)
    return _FOREIGN


def _bare(expression: Node) -> Node:
    """Skips the casts that leave a value as it is."""
    while expression[""] == "RELABELTYPE":
        expression = expression["arg"]
    return expression


def _with_casts(operand: Node) -> Node:
    """Returns a call of COALESCE on the operand. Without that, its SQL would lack the outermost implicit cast."""
    return {"": "COALESCEEXPR", "coalescetype": "0", "coalescecollid": "0", "args": [operand], "location": "-1"}


def _printed(item: Any, parameters: dict[int, int]) -> str:
    """Prints an operand as PostgreSQL reads a tree. Each parameter gets a cast to its type, and a new number.
    `parameters` collects these numbers, by the parameters' positions in the statement.
    """
    if type(item) is list:
        return f"({' '.join([_printed(element, parameters) for element in item])})"
    if type(item) is not dict:
        return "<>" if item is None else str(item)
    if item[""] == "PARAM":
        item = item | {"paramid": parameters.setdefault(int(item["paramid"]) - 1, len(parameters) + 1)}
    fields = [
        f":constvalue {len(value)} [ {' '.join(map(str, value))} ]"
        if name == "datum"
        else f":{name} {_printed(value, parameters)}"
        for name, value in item.items()
        if name
    ]
    printed = f"{{{item['']} {' '.join(fields)}}}"
    if item[""] != "PARAM":
        return printed
    cast = f":resulttype {item['paramtype']} :resulttypmod -1 :resultcollid 0 :relabelformat 1 :location -1"
    return f"{{RELABELTYPE :arg {printed} {cast}}}"
