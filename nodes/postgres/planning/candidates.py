"""Finds the literals of a statement that may become the parameters of its template (templates.py).

The search begins at each constant of the typed tree, and climbs through its casts to its *place*, such as the operator
that compares it with a column. The place decides whether the literal is a candidate, and with what `Risk`.

A literal stays in the text if it is no value, such as `ORDER BY 1` or a type modifier, if it may name an object, or if
it may have to match the definition of an index.

PostgreSQL also matches expressions of the statement with each other, as in `SELECT a + 1 … GROUP BY a + 1`. The tree
then has only one of them. Such literals are *tied*: they become one parameter, and must be equal in every later text.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from enum import IntEnum, auto
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql.gather.indexes import detail_of
from nodes.sql.literals import INET, INTEGER_LIST, INTERVAL, STRING, SplitText, has_plain_form
from nodes.sql.pushdown.expressions import CLOCK_POSITIONS, LISTED_TYPES, Scope, TypedExpr, Untranslatable
from nodes.sql.pushdown.operators import COMPARISONS
from nodes.sql.schema import BIGINT, DOUBLE, NUMERIC, TEXT, VARCHAR, EntryKind, IndexDef, TableDef
from nodes.sql.tree import CmdType, CoercionForm, Node, ParamKind, RTEKind, SubLinkType
from nodes.sql.values.types import NATIVE, NATIVE_ARRAYS, NORMALIZED_ARRAYS, TEXTS

# A literal may become a parameter of these types, which are keyed by PostgreSQL's ids.
TYPES = NATIVE | {id: f"{type}[]" for id, type in (NATIVE_ARRAYS | NORMALIZED_ARRAYS).items()}
TYPES |= {114: "JSON", 3802: "JSONB", 869: INET, 1186: INTERVAL}

UNKNOWN = "705"  # the id of the type of a string that nothing has given a type
UNNAMED = "?column?"  # PostgreSQL's name for a column of a result that has none

_BOOLEAN = "16"  # the id of this type
_OBJECT_NAMES = ("2205", "3734", "3769", "4191")  # the ids of regclass, regconfig, regdictionary and regcollation
_CASTS = (CoercionForm.COERCE_EXPLICIT_CAST, CoercionForm.COERCE_IMPLICIT_CAST)
_OPERATORS = ("OPEXPR", "DISTINCTEXPR", "NULLIFEXPR")
_FOLDED = ("OPEXPR", "ARRAYEXPR", "COERCETODOMAIN", "COALESCEEXPR", "MINMAXEXPR")  # beside casts and calls
_WRITES = (CmdType.CMD_INSERT, CmdType.CMD_UPDATE)
_INPUTS = ("VAR", "AGGREF", "WINDOWFUNC", "SUBLINK", "CASETESTEXPR")  # their values depend on rows
# The first two have no constants. The others are the target of ON CONFLICT, which must match an index.
_SKIPPED_FIELDS = ("eref", "joinaliasvars", "arbiterElems", "arbiterWhere")
_MATCHING_CLAUSES = ("groupClause", "sortClause", "distinctClause", "windowClause")  # they search the result list
_TYPE_PREFIX = re.compile(r"\b(date|time|timestamp|timestamptz|zone|uuid|numeric|text|jsonb?|inet|interval)\s*\Z", re.I)
_LAST_TWO_TOKENS = re.compile(r"""(?:\w++"?|\S)\s*+(?:\w++|[^\w\s]++)\s*+\Z""")
_HAS_LITERAL = re.compile(r"""'|(?<![\w"])[0-9]""")
# These functions are not immutable, but none of their arguments names an object.
_TAKES_VALUES = re.compile(
    r"pg_(try_)?advisory_\w+|pg_notify|\w*to_ts(query|vector)|concat(_ws)?|jsonb?_build_\w+|generate_series|date_trunc"
    r"|to_jsonb?|to_char|format|array_to_string"
)
_TAKES_KEYWORD = ("date_trunc", "date_part", "extract", "timezone")  # the first argument is a unit or a zone


class Risk(IntEnum):
    """Says what a template may lose if a literal becomes a parameter."""

    NONE = auto()  # the planners treat a parameter in this place like a constant
    JOIN_ORDER = auto()  # it is the statement's LIMIT or OFFSET, by which PostgreSQL orders the joins
    ACCESS_PATH = auto()  # a planner may need the value to find the rows
    # PostgreSQL computes an expression of constants before it reads a row, and reports its error. The engine would not.
    # So binding computes such an expression first, if it can. But only its value may name a key.
    COMPUTED = auto()
    FOLDING = auto()  # binding cannot compute it, so PostgreSQL must evaluate the statement


class Candidate(NamedTuple):
    """A literal that may become a parameter of this `type`.

    `literal` is its number among the text's literals. If each value of an IN list gets a parameter of its own,
    `element` is its number in the list, and otherwise -1. `node` is what the parameter replaces in the tree, and
    `expression` includes the casts or the operators around that. For a whole list, both are the node of IN.
    """

    literal: int
    element: int
    type: str
    node: Node
    expression: Node
    risk: Risk


class _Path(NamedTuple):
    """Leads from a `node` to the root of its tree. The node is in the `field` of its parent."""

    node: Node
    field: str
    parent: _Path | None

    def upwards(self) -> Iterator[_Path]:
        path: _Path | None = self
        while path is not None:
            yield path
            path = path.parent


def translated(database: EmbeddedDatabase, expression: Node, parameters: list[tuple[Candidate, int]]) -> TypedExpr:
    """Returns an expression of constants, with the parameters of these numbers for the candidates. Raises
    Untranslatable.
    """
    by_node = {id(candidate.node): (candidate.type, number) for candidate, number in parameters}

    def override(node: Node) -> TypedExpr | None:
        if node[""] == "PARAM":
            raise Untranslatable  # `Template.casts` does not get the client's parameters
        type, number = by_node.get(id(node), ("", 0))
        return TypedExpr(type.removesuffix("[]"), f"?{number}") if number else None

    scope = Scope(database.names, None, -1)
    scope.override = override
    result = scope.element_of(expression, scope.translate)
    if result.may_fail and any(type.endswith("[]") for type, _ in by_node.values()):
        raise Untranslatable  # `Template.casts` has only single values
    return result


class CandidateFinder:
    """Finds the `candidates` among the literals of a text whose typed tree is `query`.

    `ties` maps the number of a literal to that of an earlier one, whose parameter it shares.
    """

    def __init__(self, database: EmbeddedDatabase, split: SplitText, query: Node) -> None:
        self.candidates: list[Candidate] = []
        self.ties: dict[int, int] = {}
        self._database = database
        self._names = database.names
        self._split = split
        self._inputs_by_id: dict[int, list[Node]] = {}
        self._tables: dict[str, TableDef] = {}  # by PostgreSQL's id
        self._functions: set[str] = set()  # the ids of those that the statement calls
        self._takes_none = False
        # The tree locates a constant by its offset in bytes. The text alternates between other pieces and literals.
        parts = [part for pair in zip(split.pieces, split.literals, strict=True) for part in pair]
        starts = list(accumulate([len(part.encode()) for part in parts]))[::2]
        self._by_location = {str(start): at for at, start in enumerate(starts) if split.kinds[at]}
        paths = self._constants(query)
        # These have the positions of the columns that an index may match with a literal, by the table's id.
        self._in_predicates = {id: self._indexed_columns(table, False) for id, table in self._tables.items()}
        self._in_definitions = {id: self._indexed_columns(table, True) for id, table in self._tables.items()}
        if not self._takes_none:
            self._choose(paths)

    def _constants(self, query: Node) -> list[_Path]:
        """Returns the constants that stand for literals. It also notes the statement's tables and functions."""
        paths = []
        pending: list[tuple[Any, str, _Path | None]] = [(query, "", None)]
        while pending:
            item, field, parent = pending.pop()
            if type(item) is list:
                pending += [(element, field, parent) for element in item]
            elif type(item) is dict and item[""] != "VAR":
                path = _Path(item, field, parent)
                if item[""] == "CONST" and item["location"] in self._by_location:
                    paths += [] if _is_copied(path) else [path]
                elif item[""] != "TARGETENTRY" or item["expr"][""] != "VAR":
                    self._note(item)
                    pending += [
                        (value, name, path)
                        for name, value in item.items()
                        if type(value) is not str and name not in _SKIPPED_FIELDS
                    ]
        return paths

    def _note(self, node: Node) -> None:
        """Notes a function or a table. A statement takes no parameters if it has grouping sets, whose expressions must
        stay distinct, or if it computes the name of an object, which is loaded only if the text has it.
        """
        if node.get("groupingSets") or node.get("funcresulttype", node.get("resulttype")) in _OBJECT_NAMES:
            self._takes_none = True
        elif node[""] == "FUNCEXPR":
            self._functions.add(node["funcid"])
        elif node.get("rtekind") == RTEKind.RTE_RELATION:
            table = self._database.entry_of(node["relid"])
            if table is not None and table.kind == EntryKind.TABLE:
                self._tables[node["relid"]] = table

    def _choose(self, paths: list[_Path]) -> None:
        """Sets the candidates and the ties. Literals that must stay equal become parameters together, or not at all."""
        occurrences = Counter([self._by_location[path.node["location"]] for path in paths])
        by_literal: dict[int, list[Candidate]] = {}
        in_alternatives = set()
        columns = set()
        for path in paths:
            at = self._by_location[path.node["location"]]
            if not self._may_be_merged_with_effects(path):
                by_literal.setdefault(at, []).extend(
                    self._of_list(path, at) if self._split.is_list(at) else self._of(path, at)
                )
            if _is_in_alternative(path):
                in_alternatives.add(at)
            if path.parent is not None and path.parent.node[""] == "TARGETENTRY":
                columns.add(at)
        for group in self._equal_literals():
            is_merged = not occurrences.keys() >= set(group)
            if is_merged and not columns.isdisjoint(group):
                continue  # the tree of `SELECT a, 2 AS b … ORDER BY a, 2` does not show that the last 2 is a position
            # PostgreSQL takes a condition out of an OR if all its branches have it, and may then use an index.
            is_tied = is_merged or in_alternatives.issuperset(group)
            for members in [group] if is_tied else [[at] for at in group]:
                candidates = [candidate for at in members for candidate in by_literal.get(at, ())]
                count = len([candidate for candidate in candidates if candidate.element <= 0])
                types = {(candidate.element, candidate.type) for candidate in candidates}
                if candidates and count == sum([occurrences[at] for at in members]) and len(types) == len(dict(types)):
                    risk = max([candidate.risk for candidate in candidates])
                    self.candidates += [candidate._replace(literal=members[0], risk=risk) for candidate in candidates]
                    self.ties |= dict.fromkeys(members[1:], members[0])

    def _equal_literals(self) -> list[list[int]]:
        """Groups the literals that are equal and follow the same two tokens, as those of equal expressions do."""
        groups: dict[tuple[str, str], list[int]] = {}
        counts = Counter(self._split.literals)
        for at in self._by_location.values():
            literal = self._split.literals[at]
            before = _LAST_TWO_TOKENS.search(self._split.pieces[at][-30:]) if counts[literal] > 1 else None
            groups.setdefault((literal, "".join(before[0].lower().split()) if before else ""), []).append(at)
        return list(groups.values())

    def _may_be_merged_with_effects(self, path: _Path) -> bool:
        """Returns whether other values could make PostgreSQL compute two volatile expressions as one, as it does in
        `SELECT random() + 1 ORDER BY random() + 1`.
        """
        return any(self._names.volatility(id) == "v" for id in self._functions) and any(
            step.field == "groupexprs"
            or (step.field == "targetList" and step.parent and any(map(step.parent.node.get, _MATCHING_CLAUSES)))
            for step in path.upwards()
        )

    # -- a literal and its casts

    def _of(self, path: _Path, at: int) -> list[Candidate]:
        """Returns the candidate for the constant of a single literal, or none."""
        constant = path.node
        while path.parent is not None and self._converted(path.parent.node) is path.node:
            path = path.parent
        candidate = self._candidate(at, -1, path.node, self._split.value(at))
        if candidate is None or _TYPE_PREFIX.search(self._split.pieces[at][-20:]):  # `date $1` is a syntax error
            return []
        is_long_array = self._split.is_long(at) and candidate.type.endswith("[]")
        folded = path
        while folded.parent is not None and self._is_folded(folded, folded.parent):
            folded = folded.parent
        risk = self._risk(folded)
        if risk is None or (is_long_array and folded.parent and folded.parent.node[""] == "RANGETBLFUNCTION"):
            return []
        is_computed = folded is not path and folded.node[""] != "ARRAYEXPR" and candidate.type != INTERVAL
        if is_computed and not self._is_unnested(path):
            # As in `VALUES (1000 + 7)`. Binding computes the whole value first, as it does a cast.
            candidate = candidate._replace(expression=folded.node)
            risk = Risk.ACCESS_PATH if _is_assigned(folded) else Risk.COMPUTED
        elif folded is not path and not self._is_unnested(path):
            risk = Risk.FOLDING
        is_converted = constant is not candidate.expression
        if self._names.times.zone and candidate.type.startswith(("DATE", "TIME")) and is_converted:
            risk = Risk.FOLDING  # `translated` does not know the zone
        if not self._has_safe_casts(candidate, _is_assigned(folded) or risk == Risk.COMPUTED):
            risk = Risk.FOLDING
        return [candidate._replace(risk=risk)]

    def _candidate(self, at: int, element: int, expression: Node, value: str) -> Candidate | None:
        """Returns the candidate if the expression is a plain value within casts, or else None."""
        node = parent = expression
        while argument := self._converted(node):
            parent = node
            node = argument
        type = TYPES.get(int(node.get("consttype", 0)), "")
        if type.startswith(INTERVAL) and (self._names.times.interval_style or node["consttypmod"] != "-1"):
            return None  # both change how PostgreSQL reads the literal
        # As in `price = 7`, where PostgreSQL casts the integer to the column's NUMERIC.
        is_widened = parent.get("funcformat") == CoercionForm.COERCE_IMPLICIT_CAST and len(parent["args"]) == 1
        is_number = not self._split.kinds[at].startswith(STRING)
        if is_widened and is_number and TYPES.get(int(parent["funcresulttype"])) in (NUMERIC, DOUBLE):
            # The parameter replaces the cast too, because only a bare parameter can name a key.
            node = parent
            type = TYPES[int(parent["funcresulttype"])]
        return Candidate(at, element, type, node, expression, Risk.NONE) if has_plain_form(type, value) else None

    def _converted(self, node: Node) -> Node | None:
        """Returns the argument of a cast, or of the calls with which Django ignores case."""
        argument: Node | None = None
        if node[""] in ("RELABELTYPE", "ARRAYCOERCEEXPR") and int(node["resulttype"]) in TYPES:
            argument = node["arg"]
        if node[""] == "FUNCEXPR" and node["args"] and int(node["funcresulttype"]) in TYPES:
            converts = node["funcformat"] in _CASTS or self._names.function(node["funcid"]) in ("lower", "upper")
            argument = node["args"][0] if converts else None
        return argument

    def _has_safe_casts(self, candidate: Candidate, may_fail: bool) -> bool:
        """Returns whether the engine can compute the casts. One that can fail counts only with `may_fail`, because in a
        condition it changes the order of the engine's tests.
        """
        try:
            return not translated(self._database, candidate.expression, [(candidate, 1)]).may_fail or may_fail
        except Untranslatable:
            return False

    def _of_list(self, path: _Path, at: int) -> list[Candidate]:
        """Returns the candidates for the IN list that begins with this constant: one array, or else each value."""
        array = next((step for step in path.upwards() if step.node[""] == "ARRAYEXPR"), None)
        test = next((step for step in path.upwards() if step.node[""] == "SCALARARRAYOPEXPR"), None)
        if array is None or test is None or not self._is_free(test.node["args"][0], test, self._in_predicates):
            return []
        type = NATIVE_ARRAYS.get(int(array.node["array_typeid"]))
        if type in LISTED_TYPES and self._names.operator(test.node["opno"]) in ("=", "<>"):
            type = BIGINT if self._split.kinds[at].startswith(INTEGER_LIST) else TEXT if type == VARCHAR else type
            is_plain = has_plain_form(f"{type}[]", self._split.value(at))
            return [Candidate(at, -1, f"{type}[]", test.node, test.node, Risk.NONE)] if is_plain else []
        elements = array.node["elements"]
        values = self._split.elements(at)
        if len(elements) != len(values) or self._split.is_long(at):
            return []
        candidates = [self._candidate(at, number, elements[number], value) for number, value in enumerate(values)]
        safe = [candidate for candidate in candidates if candidate and self._has_safe_casts(candidate, False)]
        # An integer beyond BIGINT turns the column into a NUMERIC, so that later lists could use no key.
        if self._split.kinds[at] == INTEGER_LIST and any(
            candidate.type == NUMERIC and candidate.node[""] == "CONST" for candidate in safe
        ):
            return []
        return safe if len(safe) == len(values) else []

    # -- its place

    def _is_folded(self, path: _Path, parent: _Path) -> bool:
        """Returns whether the parent of a constant expression computes another such value. A constant condition does
        not count, because PostgreSQL leaves out what it makes needless.
        """
        node = parent.node
        if node[""] == "ARRAYEXPR" and parent.parent and parent.parent.node[""] == "SCALARARRAYOPEXPR":
            return False
        is_computed = node[""] in _FOLDED or self._converted(node) is path.node
        is_computed = is_computed or (node[""] == "COERCEVIAIO" and TYPES.get(int(node["resulttype"])) in TEXTS)
        is_computed = is_computed or (node[""] == "FUNCEXPR" and self._takes_value(node, path.node))
        return is_computed and node.get("opresulttype") != _BOOLEAN and not self._inputs(node)

    def _takes_value(self, call: Node, argument: Node) -> bool:
        """Returns whether this argument of a call is a plain value, which names no object and no unit."""
        name = self._names.function(call["funcid"])
        if name.startswith(".") or (name in _TAKES_KEYWORD and argument is call["args"][0]):
            return False
        return self._names.volatility(call["funcid"]) == "i" or _TAKES_VALUES.fullmatch(name) is not None

    def _is_unnested(self, path: _Path) -> bool:
        """Returns whether an INSERT unnests this array. Django's `bulk_create` and `add` send each column as one."""
        call = path.parent
        if (
            call is None
            or call.field != "funcexpr"
            or call.node[""] != "FUNCEXPR"
            or self._names.function(call.node["funcid"]) != "unnest"
        ):
            return False
        return bool(_queries(path)[-1]["commandType"] == CmdType.CMD_INSERT)

    def _risk(self, path: _Path) -> Risk | None:
        """Returns the risk of a parameter within this constant expression, or None if its place takes none."""
        if (parent := path.parent) is None:
            return None
        if _is_assigned(path):
            return Risk.NONE
        match parent.node[""]:
            case "QUERY" if path.field in ("limitCount", "limitOffset"):
                return Risk.JOIN_ORDER if parent.parent is None else _risk_of_inner_limit(parent)
            case "TARGETENTRY":
                return _risk_of_column(parent)
            case "RANGETBLFUNCTION":
                return Risk.NONE
            case "RANGETBLENTRY" if path.field == "values_lists":
                return Risk.ACCESS_PATH
            case _:
                return self._risk_of_operand(path, parent)

    def _risk_of_operand(self, path: _Path, parent: _Path) -> Risk | None:
        """Does the work of `_risk` for the operand of an expression, which must depend on rows or the time."""
        node = parent.node
        indexed = self._in_definitions
        risk = Risk.NONE
        if node[""] == "ARRAYEXPR" and parent.parent and parent.parent.node[""] == "SCALARARRAYOPEXPR":
            node = parent.parent.node
        elif node[""] == "SCALARARRAYOPEXPR":
            risk = Risk.ACCESS_PATH
        if node[""] in (*_OPERATORS, "SCALARARRAYOPEXPR"):
            subject = node
            if node[""] != "NULLIFEXPR" and node.get("opresulttype", _BOOLEAN) == _BOOLEAN:
                indexed = self._in_predicates
                risk = risk if self._names.operator(node["opno"]) in COMPARISONS else Risk.ACCESS_PATH
        elif node[""] == "CASEWHEN" and path.field == "result":
            subject = node["expr"]
        elif node[""] == "CASEEXPR" and path.field == "defresult":
            subject = node["args"][0]["expr"]
        elif node[""] == "COALESCEEXPR":
            subject = node["args"][0]
        elif node[""] == "MINMAXEXPR":
            subject = node
        elif node[""] == "ROWCOMPAREEXPR" or (node[""] == "FUNCEXPR" and self._takes_value(node, path.node)):
            subject = node
            risk = Risk.ACCESS_PATH
        else:
            return None
        return risk if self._is_free(subject, parent, indexed) else None

    def _inputs(self, item: Any) -> list[Node]:
        """Returns the parts of an expression that depend on rows or the time, without those within subqueries."""
        if type(item) is list:
            return [part for element in item for part in self._inputs(element)]
        if type(item) is not dict:
            return []
        if id(item) not in self._inputs_by_id:
            is_clock = item[""] == "FUNCEXPR" and self._names.function(item["funcid"]) in CLOCK_POSITIONS
            is_set_by_plan = item.get("paramkind", ParamKind.PARAM_EXTERN) != ParamKind.PARAM_EXTERN
            is_input = item[""] in _INPUTS or is_clock or is_set_by_plan
            # The cast of an array has a CASETESTEXPR that stands for its elements.
            parts = [value for field, value in item.items() if field != "elemexpr"]
            self._inputs_by_id[id(item)] = [item] if is_input else self._inputs(parts)
        return self._inputs_by_id[id(item)]

    # -- indexes

    def _indexed_columns(self, table: TableDef, with_keys: bool) -> set[int]:
        """Returns the columns in the conditions of the table's partial indexes, and `with_keys` also those of its
        indexes of expressions. A search can use such an index only if it has the same literals.
        """
        entries = self._database.entries
        details = [detail_of(index) for index in entries.indexes(table)]
        sql = " ".join([conjunct for detail in details for conjunct in detail.conjuncts if not _is_null_test(conjunct)])
        columns = {position for position in table.visible if table.columns[position].sql in sql} if sql else set()
        for part in entries.parts(table) if with_keys else ():
            if isinstance(part.detail, IndexDef) and _HAS_LITERAL.search(part.script.partition(" USING ")[2]):
                columns.update(part.detail.columns or table.visible)
        return columns

    def _is_free(self, subject: Node, path: _Path, indexed: dict[str, set[int]]) -> bool:
        """Returns whether an expression depends on rows or the time, but on none of the `indexed` columns."""
        inputs = self._inputs(subject)
        if any(part[""] == "CASETESTEXPR" for part in inputs):  # it stands for the x of `CASE x WHEN`
            cases = [step.node["arg"] for step in path.upwards() if step.node[""] == "CASEEXPR" and step.node["arg"]]
            inputs = self._inputs(cases[:1])
        variables = [part for part in inputs if part[""] == "VAR"] if any(indexed.values()) else []
        return bool(inputs) and not any(self._is_indexed(variable, path, indexed) for variable in variables)

    def _is_indexed(self, variable: Node, path: _Path, indexed: dict[str, set[int]]) -> bool:
        """Returns whether the column that `variable` reads may be among the `indexed` ones."""
        sources = _queries(path)[int(variable["varlevelsup"])]["rtable"] or []
        source = dict(enumerate(sources, 1)).get(int(variable["varno"]), {})
        number = int(variable["varattno"])
        table = self._tables.get(source["relid"]) if source.get("rtekind") == RTEKind.RTE_RELATION else None
        if table is not None and 0 < number <= len(table.visible):
            return table.visible[number - 1] in indexed[source["relid"]]
        # A column of a view or a subquery may stand for any other of its type.
        types = {self._tables[id].columns[position].type for id, columns in indexed.items() for position in columns}
        return self._names.type(variable["vartype"]) in types


def _is_null_test(conjunct: str) -> bool:
    return re.fullmatch(r"\(\S+ IS (NOT )?NULL\)", conjunct) is not None


def _queries(path: _Path) -> list[Node]:
    """Returns the queries around a node, the innermost first."""
    return [step.node for step in path.upwards() if step.node[""] == "QUERY"]


def _is_assigned(path: _Path) -> bool:
    """Returns whether the expression is the new value of a column."""
    if path.parent is None or path.parent.parent is None:
        return False
    command = path.parent.parent.node.get("commandType")
    if path.field == "values_lists":
        return command == CmdType.CMD_INSERT
    return path.parent.field == "onConflictSet" or (path.parent.field == "targetList" and command in _WRITES)


def _is_inserted(target: _Path) -> bool:
    """Returns whether this is a column of the SELECT of an INSERT, or of a branch of its UNION."""
    if target.field != "targetList":
        return False
    steps = [step for step in target.upwards() if step.node[""] == "QUERY"]
    for inner, outer in pairwise(steps):
        if inner.field != "subquery":
            break
        if outer.node["commandType"] == CmdType.CMD_INSERT:
            return True
        if not outer.node["setOperations"]:
            break
    return False


def _is_copied(path: _Path) -> bool:
    """Returns whether the constant is a string in the SELECT of an INSERT. The tree then has a copy with the type of
    its column among the targets of the INSERT, which is the candidate.
    """
    return path.node["consttype"] == UNKNOWN and path.parent is not None and _is_inserted(path.parent)


def _is_in_alternative(path: _Path) -> bool:
    """Returns whether a node is within an OR."""
    return any(step.node.get("boolop") == "or" for step in path.upwards())


def _is_only_tested(query: _Path) -> bool:
    return query.parent is not None and query.parent.node.get("subLinkType") == SubLinkType.EXISTS_SUBLINK


def _risk_of_inner_limit(query: _Path) -> Risk | None:
    """Judges the LIMIT or OFFSET of a subquery. That of an EXISTS or a scalar is 1, which PostgreSQL must see."""
    is_scalar = query.parent is not None and query.parent.node.get("subLinkType") == SubLinkType.EXPR_SUBLINK
    return None if _is_only_tested(query) or (is_scalar and not query.node["limitOffset"]) else Risk.ACCESS_PATH


def _risk_of_column(target: _Path) -> Risk | None:
    """Judges a constant that is a column of a result. Without an alias, a parameter would give it another name, which
    only an INSERT ignores.
    """
    query = target.parent
    if query is None or query.node[""] != "QUERY" or target.node["resname"] is None:
        return None
    if _is_only_tested(query) or (target.node["resname"] == UNNAMED and not _is_inserted(target)):
        return None
    return Risk.NONE if query.parent is None else Risk.ACCESS_PATH
