"""Translates an expression of PostgreSQL's typed tree to the engine's SQL.

PostgreSQL has already resolved every name, type and cast. So this module only looks up each node, and `operators.py`
each operator and function. Whatever they do not list raises `Untranslatable`, and PostgreSQL evaluates it instead.
Start reading at `Scope.translate`. For example, `total + $1` over integers becomes `pg_int4("total" + ?1)`, where
`pg_int4` raises PostgreSQL's error for an overflow.

*Invariant*: the SQL gives PostgreSQL's value or PostgreSQL's error for every row.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from nodes.sql import tree
from nodes.sql.literals import MAX_ELEMENTS
from nodes.sql.plans.pushdown import ShardSql
from nodes.sql.pushdown import operators
from nodes.sql.schema import BOOLEAN, NUMERIC, TEXT, TIMESTAMPTZ, UUID, TableDef
from nodes.sql.tree import BoolTestType, CoercionForm, Node, NullTestType, ParamKind
from nodes.sql.values import collations, datetimes, numerics, types
from nodes.sql.values.collations import Collation
from nodes.sql.values.engine_literals import literal
from nodes.sql.values.functions import evaluate
from txstore.errors import StoreError
from txstore.protocol.requests import TimeSettings, Value

MAX_DEPTH = 100  # the engine limits the depth of an expression
MAX_CHAIN = 20  # `joined` splits a longer list of operands in halves
OPERANDS_PER_LEVEL = 4  # a chain nests its first operand deeper, so this many of them count as one level of MAX_DEPTH
MAX_ROW_WIDTH = 8  # each column of a comparison of rows nests its SQL two levels deeper
MAX_SPLIT_CONJUNCTS = 100  # see `joined`
MAX_SQL_LENGTH = 100_000  # an expression that repeats its operands could double the text at each level
NOT_CONSTANT: Any = object()  # means "not a constant", because None is the constant NULL
CLOCK_POSITIONS = {"statement_timestamp": 0, "now": 1, "current_timestamp": 1}  # after the parameters
LISTED_TYPES = (*types.INTEGERS, *types.TEXTS, UUID)  # an IN list of these may be one parameter

_QUOTED = re.compile(r"""'[^']*'|"[^"]*["]""")
_NUMBERED = re.compile(r"\?(\d+)")
# This matches the start of a condition that compares columns with values, such as `("id" = ` or `("a", "b") IN `.
_COLUMN_COMPARISON = re.compile(r'\(?(?:"[^"]*+"|k\d+)(?:, "[^"]*+")*+\)? (?:=|[<>]=?|IN) ')
_INTERVAL = "1186"  # the id of that type
_WIDENING_CASTS = ("313", "754", "481")  # the ids of int4(int2), int8(int2) and int8(int4)
_FIRST_DERIVED_TYPE = 10_000  # no domain has a lower id
# Each kind of node has the collation of its result in one of these fields.
_RESULT_COLLATIONS = (
    "varcollid", "constcollid", "paramcollid", "resultcollid", "funccollid", "opcollid", "casecollid",
    "coalescecollid", "aggcollid", "collOid", "collation",
)  # fmt: skip
_BOOLEAN_TESTS = {
    BoolTestType.IS_TRUE: "IS 1",
    BoolTestType.IS_NOT_TRUE: "IS NOT 1",
    BoolTestType.IS_FALSE: "IS 0",
    BoolTestType.IS_NOT_FALSE: "IS NOT 0",
    BoolTestType.IS_UNKNOWN: "IS NULL",
    BoolTestType.IS_NOT_UNKNOWN: "IS NOT NULL",
}


class Untranslatable(Exception):
    """Reports that the engine cannot evaluate an expression or a statement as PostgreSQL does."""


class OidResolver(Protocol):
    """Looks up the names behind the ids in a tree.

    `times` are the settings of its statement. If that is a template, the parameters with the numbers `literals` stand
    for its literals. `operand_type` returns the id of an operator's left type. `extension_type` returns the name of a
    type if an extension defines it, or else "".
    """

    times: TimeSettings
    literals: list[int]

    def operator(self, id: str) -> str: ...
    def function(self, id: str) -> str: ...
    def collation(self, id: str) -> Collation: ...
    def operand_type(self, operator: str) -> str: ...
    def extension_type(self, id: str) -> str: ...


def folding(names: OidResolver, type: str, collation: str) -> str:
    """Returns the folding (values/collations.py) under which values of the type and the collation with these ids are
    equal, or "" if they need none.
    """
    if names.extension_type(type) == collations.CITEXT:
        return collations.folding_of(names.collation(collations.DEFAULT))
    return "" if names.collation(collation).is_deterministic else collations.folding_of(names.collation(collation))


class TypedExpr(msgspec.Struct, frozen=True):
    """Holds an expression's SQL, which needs no parentheses, and its type.

    `parameter` and `column` are positions if it is just a parameter or a column, or else -1. Unless it `uses_row`, its
    value is known before any row is read. It `may_fail` if evaluating it can raise an error. It `may_fold` if
    PostgreSQL's planner may replace it by a constant, as it does with `x * NULL`.
    """

    type: str
    sql: str
    constant: Value = NOT_CONSTANT
    parameter: int = -1
    column: int = -1
    uses_row: bool = False
    may_fail: bool = False
    may_fold: bool = False
    collation: Collation = collations.C
    is_list: bool = False  # its parameter has all values of an IN list, which have this type

    @property
    def is_source(self) -> bool:
        """Returns whether this is a constant or a parameter, whose value has a place in the pool."""
        return self.constant is not NOT_CONSTANT or self.parameter >= 0

    @property
    def compared(self) -> str:
        """Returns the SQL by which it is compared, sorted and grouped. Raises Untranslatable if the engine cannot do
        that.
        """
        if self.type not in types.NATIVE.values() or not self.collation.is_deterministic:
            raise Untranslatable
        if self.type != NUMERIC:
            return self.sql
        return f"pg_numeric_key({self.sql})" if self.constant is NOT_CONSTANT else literal(numerics.key(self.constant))


def constant(type: str, value: Value) -> TypedExpr:
    return TypedExpr(type, literal(value), constant=value)


def derived(type: str, sql: str, *parts: TypedExpr, may_fail: bool = False, may_fold: bool = False) -> TypedExpr:
    """Returns an expression over `parts`. It is evaluated at once if they are all constants."""
    if len(sql) > MAX_SQL_LENGTH:
        raise Untranslatable
    if parts and all(part.constant is not NOT_CONSTANT for part in parts):
        try:
            return constant(type, evaluate(sql)[0])
        except StoreError:
            raise Untranslatable from None  # PostgreSQL knows whether the error counts
    uses_row = any(part.uses_row for part in parts)
    may_fail = may_fail or any(part.may_fail for part in parts)
    may_fold = may_fold or any(part.may_fold for part in parts)
    return TypedExpr(type, sql, uses_row=uses_row, may_fail=may_fail, may_fold=may_fold)


def _may_fold(items: Sequence[TypedExpr], deciding: Value = None) -> bool:
    """Returns whether PostgreSQL's planner may replace a call over these operands by a constant. It may if one of them
    is the constant `deciding`, which is NULL for most operators, true for OR, and false for AND.

    PostgreSQL then evaluates no other operand, but the engine might. So this raises `Untranslatable` if one may fail.
    """
    may_fold = any(item.may_fold or item.constant == deciding for item in items)
    if may_fold and any(item.may_fail for item in items):
        raise Untranslatable
    return may_fold


def joined(keyword: str, items: Sequence[str]) -> str:
    """Joins the items with an operator such as AND, so that a long list does not exceed the engine's depth.

    SQLite splits a WHERE at its ANDs, and joins the parts in one chain again when it moves them into a subquery, such
    as that of a snapshot. So of many conjuncts it sees only those that may bound a key. A unary plus hides the rest.
    """
    if keyword != "AND" or len(items) <= MAX_SPLIT_CONJUNCTS:
        return _balanced(keyword, items)
    by_comparison = {match[0]: item for item in items if (match := _COLUMN_COMPARISON.match(item))}
    bounds = list(by_comparison.values())[-MAX_SPLIT_CONJUNCTS:]
    shown = set(bounds)
    hidden = [item for item in items if item not in shown]
    return _balanced(keyword, [*bounds, f"(+({_balanced(keyword, hidden or ['1'])}))"])


def _balanced(keyword: str, items: Sequence[str]) -> str:
    if len(items) > MAX_CHAIN:
        items = [_balanced(keyword, items[: len(items) // 2]), _balanced(keyword, items[len(items) // 2 :])]
    return items[0] if len(items) == 1 else f"({f' {keyword} '.join(items)})"


def last_parameter(sql: str) -> int:
    """Returns the highest parameter number in the text. The engine requires exactly that many values."""
    return max(map(int, _NUMBERED.findall(_QUOTED.sub("", sql))), default=0) if "?" in sql else 0


def shard_sql(sql: str) -> ShardSql:
    """Returns the SQL together with the number of values that it takes."""
    return ShardSql(sql, values=last_parameter(sql))


def without_array_casts(array: Node) -> Node:
    """Skips the casts of an array that leave its elements as they are, such as from SMALLINT[] to BIGINT[]."""
    while array[""] == "ARRAYCOERCEEXPR":
        element = array["elemexpr"]
        while element[""] == "RELABELTYPE" and int(element["resulttype"]) in types.NATIVE:
            element = element["arg"]
        if element.get("funcid") in _WIDENING_CASTS:
            element = element["args"][0]
        if element[""] != "CASETESTEXPR":
            break
        array = array["arg"]
    return array


def conjuncts(node: Node | list[Node] | None) -> list[Node]:
    """Splits a condition at its top-level ANDs."""
    return operands_of("and", [node] if isinstance(node, dict) else node or [])


def operands_of(operator: str, conditions: list[Node]) -> list[Node]:
    """Splits the conditions at each "and" or each "or", in their order.

    It uses no recursion, because PostgreSQL nests one level deeper for each row of `(a, b) IN ((1, 2), …)`.
    """
    operands = []
    pending = conditions[::-1]
    while pending:
        node = pending.pop()
        if node[""] == "BOOLEXPR" and node["boolop"] == operator:
            pending += node["args"][::-1]
        else:
            operands.append(node)
    return operands


class Scope:
    """Translates the expressions of one statement.

    Its columns are those of `table`, which has the number `source` in the range table, PostgreSQL's list of the
    statement's relations. `parameters` is the number of its parameters. The times for `now()` and the like follow them
    as further parameters (`CLOCKS`). If `parameters` is -1, as for a CHECK, these functions cannot be translated.
    `override` may translate a node before the usual rules do.

    _RULES names the method for each kind of node. Such a method returns None or raises if it cannot translate its node.
    """

    def __init__(self, names: OidResolver, table: TableDef | None, parameters: int, source: str = "1") -> None:
        self.names = names
        self.times = names.times
        self.table = table
        self.parameters = parameters
        self.override: Callable[[Node], TypedExpr | None] = lambda node: None
        self._source = source
        self.visible = [] if table is None else table.visible
        self.joined: dict[str, list[TypedExpr]] = {}  # the columns of further range table entries, by their numbers
        self.joined_keys: dict[str, list[str]] = {}  # the SQL of their primary keys
        self.takes_any_parameter = False  # the caller converts those whose types the engine can only store
        self.takes_any_list = False  # the caller checks that a client's arrays are short and flat
        self._subjects: list[TypedExpr] = []  # the operands of the enclosing `CASE x WHEN`
        self._depth = 0

    def translate(self, node: Node) -> TypedExpr:
        """Returns the engine's expression for a node. Raises Untranslatable."""
        rule = _RULES.get(node[""])
        is_cast = node.get("funcformat", CoercionForm.COERCE_EXPLICIT_CALL) in (
            CoercionForm.COERCE_EXPLICIT_CAST,
            CoercionForm.COERCE_IMPLICIT_CAST,
        )
        if self._depth > MAX_DEPTH or not (is_cast or self.input_collation(node).is_deterministic):
            raise Untranslatable
        if node.get("inputcollid") == collations.NONE and _has_collation(node["args"]):
            raise Untranslatable  # PostgreSQL knows whether the conflict of its operands' collations is an error
        self._depth += 1
        try:
            translated = self.override(node) or (rule and rule(self, node))
        finally:
            self._depth -= 1
        if not translated:
            raise Untranslatable
        if translated.type not in types.TEXTS:
            return translated
        collation_id = next((node[field] for field in _RESULT_COLLATIONS if field in node), collations.NONE)
        if collation_id == collations.NONE and translated.uses_row:
            raise Untranslatable  # its operands have different collations
        return replace(translated, collation=self.names.collation(collation_id))

    def input_collation(self, node: Node) -> Collation:
        """Returns the collation under which an operator or a function works."""
        return self.names.collation(node.get("inputcollid", collations.NONE))

    def equality(self, node: Node) -> tuple[TypedExpr, list[TypedExpr]] | None:
        """Returns the expression over the row and its possible values, if the condition is `x = a` or `x IN (a, b)`.
        Otherwise returns None.
        """
        is_list = node[""] == "SCALARARRAYOPEXPR" and node["useOr"] == "true"
        if not (is_list or node[""] == "OPEXPR") or self.names.operator(node["opno"]) != "=":
            return None
        left, right = node["args"]
        if is_list and (listed := self._list_parameter(right)) is not None:
            # The parameter is repeated, so that the choice of locks assumes the longest list that it may hold.
            return self.translate(left), [listed] * MAX_ELEMENTS
        operand = self.translate(left)
        values = self.elements(right) if is_list else [self.translate(right)]
        if not is_list and not operand.uses_row:
            # The condition is written as `a = x`.
            operand, values = values[0], [operand]
        return (operand, values) if operand.uses_row and not any(value.uses_row for value in values) else None

    def element_of(self, array: Node, source: Callable[[Node], TypedExpr]) -> TypedExpr:
        """Translates one element of an array. `source` does that for the array without its casts."""
        if array[""] != "ARRAYCOERCEEXPR":
            return source(array)
        self._subjects.append(self.element_of(array["arg"], source))
        try:
            return self.translate(array["elemexpr"])
        finally:
            self._subjects.pop()

    def column_at(self, position: int) -> TypedExpr:
        """Returns the expression for the column at this position in the table's entry."""
        assert self.table is not None, "only a table has columns"
        column = self.table.columns[position]
        return TypedExpr(column.type, column.sql, column=position, uses_row=True)

    def _column(self, node: Node) -> TypedExpr | None:
        # This excludes the columns of an outer query, OLD and NEW in RETURNING (0 is VAR_RETURNING_DEFAULT), the whole
        # row, and system columns.
        is_plain = node["varlevelsup"] == node["varreturningtype"] == "0" and int(node["varattno"]) > 0
        if not is_plain:
            return None
        position = int(node["varattno"]) - 1
        if node["varno"] in self.joined:
            return self.joined[node["varno"]][position]
        return self.column_at(self.visible[position]) if node["varno"] == self._source else None

    def _constant(self, node: Node) -> TypedExpr | None:
        type = types.NATIVE.get(int(node["consttype"]), "")
        datum = node.get("datum")
        try:
            if datum is None:
                return constant(type, None)  # NULL works for every type
            return constant(type, tree.constant(type, datum)) if type else None
        except StoreError:
            return None

    def _parameter(self, node: Node) -> TypedExpr | None:
        """Translates a parameter of the client. One that the engine can only store gets the type "opaque", if that is
        allowed.
        """
        type = types.NATIVE.get(int(node["paramtype"]))
        number = int(node["paramid"])
        is_stored_as_text = (
            int(node["paramtype"]) < _FIRST_DERIVED_TYPE and int(node["paramtype"]) not in types.NATIVE_ARRAYS
        )
        if type is None and self.takes_any_parameter and is_stored_as_text:
            type = "opaque"
        return (
            TypedExpr(type, f"?{number}", parameter=number - 1)
            if type and node["paramkind"] == ParamKind.PARAM_EXTERN
            else None
        )

    def _relabel(self, node: Node) -> TypedExpr | None:
        """Translates a cast that does not change the stored value, such as from VARCHAR to TEXT."""
        item = self.translate(node["arg"])
        is_same = types.family(item.type) == types.family(types.NATIVE.get(int(node["resulttype"]), "?"))
        return item if is_same else None

    def _to_text(self, node: Node) -> TypedExpr | None:
        """Translates a cast that goes through a value's text, if its result is a text."""
        is_text = types.NATIVE.get(int(node["resulttype"])) in types.TEXTS
        return self._call("text", node["resulttype"], [node["arg"]]) if is_text else None

    def _operator(self, node: Node) -> TypedExpr | None:
        name = self.names.operator(node["opno"])
        if name in ("~~*", "!~~*"):  # ILIKE
            items = [self._with_case("lower", node, argument) for argument in node["args"]]
            return self._apply(name[:-1], node["opresulttype"], items)
        if name not in operators.COMPARISONS:
            *leading, last = node["args"]
            # PostgreSQL writes `LIKE p ESCAPE e` as `~~ like_escape(p, e)`. The engine's function takes p and e itself.
            is_escaped = (
                "~~" in name and last[""] == "FUNCEXPR" and self.names.function(last["funcid"]) == "like_escape"
            )
            return self._call(name, node["opresulttype"], leading + (last["args"] if is_escaped else [last]))
        left, right = map(self.translate, node["args"])
        # The engine orders texts only by their bytes.
        if name not in ("=", "<>") and not self.input_collation(node).is_bytewise:
            return None
        return self._compare(left, "IS NOT" if node[""] == "DISTINCTEXPR" else name, right)

    def _row_comparison(self, node: Node) -> TypedExpr | None:
        """Translates `(a, b) > (x, y)` as `a >= x AND (a > x OR b > y)`, so that a key can search by the first part."""
        names = [self.names.operator(str(id)) for id in tree.numbers(node["opnos"])]
        name = names[0]
        if len(names) > MAX_ROW_WIDTH or set(names) != {name} or name not in operators.COMPARISONS:
            return None
        pairs = []
        for collation, *args in zip(node["inputcollids"][1:], node["largs"], node["rargs"], strict=True):
            if not self.names.collation(collation).is_bytewise or (
                collation == collations.NONE and _has_collation(args)
            ):
                return None
            left, right = map(self.translate, args)
            if left.may_fail or right.may_fail:  # PostgreSQL does not compute the pairs after the first that differs
                return None
            pairs.append((left, right))
        rest = self._compare(pairs[-1][0], name, pairs[-1][1])
        for left, right in reversed(pairs[:-1]):
            reaches = self._compare(left, f"{name[0]}=", right)
            exceeds = self._compare(left, name[0], right)
            rest = derived(BOOLEAN, f"({reaches.sql} AND ({exceeds.sql} OR {rest.sql}))", reaches, exceeds, rest)
        return rest

    def _compare(self, left: TypedExpr, operator: str, right: TypedExpr) -> TypedExpr:
        if types.family(left.type) != types.family(right.type):
            raise Untranslatable
        may_fold = _may_fold((left, right))
        return derived(BOOLEAN, f"({left.compared} {operator} {right.compared})", left, right, may_fold=may_fold)

    def _function(self, node: Node) -> TypedExpr | None:
        name = self.names.function(node["funcid"])
        if name in CLOCK_POSITIONS and self.parameters >= 0 and not node["args"]:
            position = self.parameters + CLOCK_POSITIONS[name]
            return TypedExpr(TIMESTAMPTZ, f"?{position + 1}", parameter=position)
        if name in ("lower", "upper"):
            return self._with_case(name, node, node["args"][0])
        if name in ("numeric", "varchar") and node["funcformat"] == CoercionForm.COERCE_EXPLICIT_CALL:
            return None  # only a cast certainly passes a valid length
        return self._call(name, node["funcresulttype"], node["args"] or [])

    def _with_case(self, name: str, call: Node, argument: Node) -> TypedExpr:
        """Translates `lower` or `upper` (`name`) of the argument, under the collation of the node `call`."""
        item = self.translate(argument)
        template = operators.case_template(name, self.input_collation(call).casing)
        if template is None or item.type not in types.TEXTS:
            raise Untranslatable
        return derived(TEXT, template.format(item.sql), item, may_fold=_may_fold([item]))

    def _call(self, name: str, result: str, arguments: list[Node]) -> TypedExpr | None:
        """Translates the operator or function `name`. `result` is the id of its result's type."""
        items = [
            _fixed_interval(argument) or self._literal_interval(argument) or self.translate(argument)
            for argument in arguments
        ]
        return self._apply(name, result, items)

    def _apply(self, name: str, result: str, items: list[TypedExpr]) -> TypedExpr | None:
        """Does what `_call` does, for arguments that are already translated."""
        type = types.NATIVE.get(int(result), "")
        constants = [item.constant for item in items]
        template = operators.template(name, [item.type for item in items], constants, type, self.times)
        may_fold = _may_fold(items)
        # This cast changes only the type, so a column or a parameter stays one.
        if template == "{0}":
            return replace(items[0], type=type)
        if template is None or not type:
            return None
        return derived(
            type, template.format(*[item.sql for item in items]), *items, may_fail="pg_" in template, may_fold=may_fold
        )

    def _literal_interval(self, node: Node) -> TypedExpr | None:
        """Translates a template's parameter that stands for an interval literal. Returns None for other nodes.

        A client's own parameter may have a form that only PostgreSQL reads.
        """
        is_interval = node.get("paramtype") == _INTERVAL and node["paramkind"] == ParamKind.PARAM_EXTERN
        if not is_interval or int(node["paramid"]) not in self.names.literals:
            return None
        return TypedExpr(operators.LITERAL_INTERVAL, f"?{node['paramid']}")

    def elements(self, node: Node) -> list[TypedExpr]:
        """Returns the elements of an array. Raises Untranslatable.

        A constant array gives one NULL at the end for all its NULLs, which has the same effect on IN and NOT IN.
        """
        if node[""] == "ARRAYCOERCEEXPR" and node["elemexpr"][""] == "RELABELTYPE":
            return self.elements(node["arg"])
        if node[""] == "ARRAYEXPR" and node["multidims"] == "false":
            return [self.translate(element) for element in node["elements"] or ()]
        # In an array's header, the bytes 12 to 15 are the id of its element type, and 8 to 11 are not 0 if it has a
        # NULL. Anything but a constant gets the id 0, which no type has.
        datum = node.get("datum") or bytes(16)
        type = types.NATIVE.get(int.from_bytes(datum[12:16], "little"))
        if type is None:
            raise Untranslatable
        try:
            values = tree.elements(type, datum) + ([None] if any(datum[8:12]) else [])
        except StoreError:
            raise Untranslatable from None
        return [constant(type, value) for value in values]

    def _list_parameter(self, node: Node) -> TypedExpr | None:
        """Translates a template's parameter that stands for a whole IN list. Returns None for other nodes.

        A client's own array may be too long, or have several dimensions, so it needs `takes_any_list`.
        """
        node = without_array_casts(node)
        if node.get("paramkind") != ParamKind.PARAM_EXTERN:
            return None
        number = int(node["paramid"])
        type = types.NATIVE_ARRAYS.get(int(node["paramtype"]))
        if type not in LISTED_TYPES or not (self.takes_any_list or number in self.names.literals):
            return None
        return TypedExpr(type, f"SELECT value FROM json_each(?{number})", parameter=number - 1, is_list=True)

    def _in(self, node: Node) -> TypedExpr | None:
        """Translates `= ANY` as IN, and `<> ALL` as NOT IN."""
        operator = self.names.operator(node["opno"])
        keyword = {("=", "true"): "IN", ("<>", "false"): "NOT IN"}.get((operator, node["useOr"]))
        left = self.translate(node["args"][0])
        listed = self._list_parameter(node["args"][1]) if left.uses_row else None
        items = self.elements(node["args"][1]) if listed is None else [listed]
        if keyword is None or any(types.family(item.type) != types.family(left.type) for item in items):
            return None
        return derived(
            BOOLEAN, f"({left.compared} {keyword} ({', '.join([item.compared for item in items])}))", left, *items
        )

    def _boolean(self, node: Node) -> TypedExpr:
        """Translates AND, OR and NOT."""
        if node["boolop"] == "not":
            negated = self.translate(node["args"][0])
            return derived(BOOLEAN, f"(NOT {negated.sql})", negated)
        operands = operands_of(node["boolop"], node["args"])
        levels = min(len(operands), MAX_CHAIN) // OPERANDS_PER_LEVEL
        self._depth += levels
        try:
            items = [self.translate(operand) for operand in operands]
        finally:
            self._depth -= levels
        # True decides an OR, and false decides an AND.
        decides = int(node["boolop"] == "or")
        may_fold = _may_fold(items, decides)
        if any(item.may_fail for item in items[1:]):  # PostgreSQL stops at the first operand that decides
            firsts = "".join(f" WHEN {item.sql} = {decides} THEN {decides}" for item in items[:-1])
            rest = joined(node["boolop"].upper(), [item.sql for item in items])
            return derived(BOOLEAN, f"(CASE{firsts} ELSE {rest} END)", *items)
        return derived(BOOLEAN, joined(node["boolop"].upper(), [item.sql for item in items]), *items, may_fold=may_fold)

    def _test(self, node: Node) -> TypedExpr | None:
        """Translates IS NULL, IS TRUE and the like."""
        item = self.translate(node["arg"])
        if node[""] == "BOOLEANTEST":
            return derived(BOOLEAN, f"({item.sql} {_BOOLEAN_TESTS[node['booltesttype']]})", item)
        test = "IS NULL" if node["nulltesttype"] == NullTestType.IS_NULL else "IS NOT NULL"
        return derived(BOOLEAN, f"({item.sql} {test})", item) if node["argisrow"] == "false" else None

    def _case(self, node: Node) -> TypedExpr | None:
        self._subjects += [self.translate(node["arg"])] if node["arg"] else []
        items = [self.translate(when[part]) for when in node["args"] for part in ("expr", "result")]
        if node["arg"]:
            self._subjects.pop()
        whens = "".join(f" WHEN {test.sql} THEN {then.sql}" for test, then in zip(items[::2], items[1::2], strict=True))
        otherwise = self.translate(node["defresult"])
        type = types.NATIVE.get(int(node["casetype"]))
        return derived(type, f"(CASE{whens} ELSE {otherwise.sql} END)", *items, otherwise) if type else None

    def _coalesce(self, node: Node) -> TypedExpr | None:
        items = [self.translate(argument) for argument in node["args"]]
        type = types.NATIVE.get(int(node["coalescetype"]))
        is_usable = len(items) < MAX_DEPTH
        if type and is_usable:
            # SQLite's coalesce needs at least two arguments.
            return derived(type, f"coalesce({', '.join([item.sql for item in items])}, NULL)", *items)
        return None

    def _nullif(self, node: Node) -> TypedExpr | None:
        if self.names.operator(node["opno"]) != "=":
            return None
        left, right = map(self.translate, node["args"])
        sql = f"(CASE WHEN {self._compare(left, '=', right).sql} THEN NULL ELSE {left.sql} END)"
        return derived(left.type, sql, left, right)


def _has_collation(nodes: list[Node] | None) -> bool:
    """Returns whether the result of one of these nodes has a collation."""
    return any(
        node.get(field, collations.NONE) != collations.NONE for node in nodes or () for field in _RESULT_COLLATIONS
    )


def _fixed_interval(node: Node) -> TypedExpr | None:
    """Translates a constant interval without months, which can be added to a time. Returns None for other nodes."""
    if node.get("consttype") != _INTERVAL or "datum" not in node:
        return None
    micros, days, months = struct.unpack("<qii", node["datum"])
    # A month has no fixed length. A million days still fit in 64 bits as microseconds, and exclude infinity.
    if months or abs(days) + abs(micros) / datetimes.DAY > 1e6:
        return None
    return TypedExpr(operators.FIXED_INTERVAL, literal(micros + days * datetimes.DAY), constant=(days, micros))


_RULES: dict[str, Callable[[Scope, Node], TypedExpr | None]] = {
    "VAR": Scope._column,
    "CONST": Scope._constant,
    "PARAM": Scope._parameter,
    "RELABELTYPE": Scope._relabel,
    "COLLATEEXPR": lambda scope, node: scope.translate(node["arg"]),
    "COERCEVIAIO": Scope._to_text,
    "OPEXPR": Scope._operator,
    "DISTINCTEXPR": Scope._operator,
    "ROWCOMPAREEXPR": Scope._row_comparison,
    "FUNCEXPR": Scope._function,
    "SCALARARRAYOPEXPR": Scope._in,
    "BOOLEXPR": Scope._boolean,
    "NULLTEST": Scope._test,
    "BOOLEANTEST": Scope._test,
    "CASEEXPR": Scope._case,
    "CASETESTEXPR": lambda scope, node: scope._subjects[-1] if scope._subjects else None,
    "COALESCEEXPR": Scope._coalesce,
    "NULLIFEXPR": Scope._nullif,
}
