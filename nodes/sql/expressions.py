"""Translates expressions from sqlglot's tree to the engine's SQL, and infers their types as PostgreSQL does.

Syntax without a registered translator is refused by name. Where SQLite differs from PostgreSQL, the SQL calls
`nodes.sql.functions`. Constants are folded as in PostgreSQL's planner; SQLite computes their values.

*Invariant*: every node is checked for arguments that its translator does not understand.
*Left out*: subqueries, window functions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from sqlglot import exp

from nodes.errors import NotSupported, StoreError
from nodes.sql import numerics, types
from nodes.sql.conversions import converted, is_assigned, widened
from nodes.sql.evaluate import evaluate
from nodes.sql.names import identifier, name_of
from nodes.sql.refusals import refusal
from nodes.sql.schema import BOOLEAN, BYTEA, TEXT, TIMESTAMPTZ, UUID, ColumnDef, TableDef
from nodes.sql.typed import ATOM, NOTHING, Typed, constant, literal, mismatch, quote
from nodes.sql.types import NUMERIC, UNKNOWN
from nodes.sql.words import SYSTEM_COLUMNS

_ONE_CATEGORY = {BYTEA, UUID}  # PostgreSQL seeks a common type for these, and then finds no conversion
# These limits count characters per statement. They keep the planning of a short statement to a few milliseconds.
MAX_REPEATED = MAX_FOLDED = 200_000


def only(node: exp.Expr, *known: str) -> None:
    """Refuses a node with arguments other than `known`."""
    for name, value in node.args.items():
        if value and name not in known:
            raise refusal(node, name)


class Parameters:
    """Infers the types of `$1`..`$n` in PostgreSQL's order. `now()` becomes one more parameter after them."""

    def __init__(self, count: int) -> None:
        self.types: list[str] = [UNKNOWN] * count
        self.uses_now = False
        self.left: list[int] = []  # parameters that were used in a context that gives them no type
        self.failure: StoreError | None = None  # the error of the first constant expression that failed
        self.folded = 0  # characters of constant expressions evaluated so far
        self.repeated = 0  # characters of operands that the generated SQL repeats

    def use(self, number: int) -> Typed:
        return Typed(self.types[number - 1], f"?{number}", parameter=number - 1)

    @property
    def total(self) -> int:
        return len(self.types) + self.uses_now

    def now(self) -> Typed:
        """Returns the hidden parameter for `now()`, which has one value for all rows and shards."""
        self.uses_now = True
        return Typed(TIMESTAMPTZ, f"?{len(self.types) + 1}", parameter=len(self.types))

    def settle(self, used: Typed, to: str) -> Typed:
        """Sets the type of an untyped parameter. Raises 42P08 if an earlier use gave it a different type."""
        known = self.types[used.parameter]
        if known not in (UNKNOWN, to):
            raise mismatch("42P08", f"inconsistent types deduced for parameter ${used.parameter + 1}")
        self.types[used.parameter] = to
        return Typed(to, used.sql, parameter=used.parameter)

    def leave(self, used: Typed) -> None:
        """Records a use that accepts any type, such as IS NULL, and therefore leaves a parameter untyped."""
        if used.parameter >= 0 and used.type == UNKNOWN:
            self.left.append(used.parameter)

    def repeat(self, item: Typed) -> None:
        """Limits repeated operands, because nested repetition would double the SQL at each level."""
        self.repeated += len(item.sql)
        if self.repeated > MAX_REPEATED:
            raise NotSupported("a condition of this size")

    def fold(self, item: Typed) -> None:
        """Limits constant folding. A short text such as `1e999 * 1e999` can produce a long number, whose cost grows
        with the square of its digits."""
        size = len(item.sql)
        self.folded += size * (1 + size // 1_000) if item.type == NUMERIC else size
        if self.folded > MAX_FOLDED:
            raise NotSupported("constant expressions of this size")

    def check(self) -> None:
        """Runs after type inference. Raises 42P18 for an untyped parameter, 42P08 for one that was used before it had a
        type, or else the error of a constant expression."""
        for number, name in enumerate(self.types, 1):
            if name == UNKNOWN or number - 1 in self.left:
                sqlstate = "42P18" if name == UNKNOWN else "42P08"
                raise mismatch(sqlstate, f"could not determine data type of parameter ${number}")
        if self.failure is not None:
            raise self.failure


class GroupKey(NamedTuple):
    """Pairs a GROUP BY expression (its `Scope.form`) with the expression that replaces it over partial groups."""

    form: int
    carried: Typed


class Scope:
    """An expression can see one table under one name, the parameters, and aggregates unless `aggregates` is None.

    `keys` are the GROUP BY expressions. `loose_column` is the first column used outside all keys and aggregates.
    """

    def __init__(self, table: TableDef | None, name: str, parameters: Parameters) -> None:
        self.table = table
        self.name = name
        self.parameters = parameters
        self.clause = "SELECT"
        self.lazy = 0
        self.aggregates: list[Typed] | None = None
        self.in_aggregate = False
        self.loose_column = ""
        self.merged = False
        self.keys: list[GroupKey] = []
        self.forms: dict[Any, int] = {}  # maps both node ids and node structures to their `form`
        self.partials: list[str] = []
        self.distinct: list[str] = []
        self.columns = {} if table is None else {column.name: i for i, column in enumerate(table.columns)}
        self.used_columns: list[int] = []

    # -- leaves

    def column(self, node: exp.Column) -> Typed:
        only(node, "this", "table")
        if isinstance(node.this, exp.Star):
            raise NotSupported("a row as a value")
        name = identifier(node.this.name, bool(node.this.args.get("quoted")))
        qualifier = node.args.get("table")
        if qualifier is not None and self.fold(qualifier) != self.name:
            raise mismatch("42P01", f'missing FROM-clause entry for table "{self.fold(qualifier)}"')
        position = self.columns.get(name, -1)
        if position < 0:
            self.no_column(name)
        return self.column_at(position)

    def fold(self, node: exp.Expr) -> str:
        return name_of(node)

    def no_column(self, name: str) -> None:
        if self.table is not None and (name in SYSTEM_COLUMNS or name == self.name):
            raise NotSupported(f'the system column or row "{name}"')
        raise mismatch("42703", f'column "{name}" does not exist')

    def column_at(self, position: int) -> Typed:
        assert self.table is not None, "a column has a table"
        found = self.table.columns[position]
        if not self.in_aggregate:
            self.loose_column = self.loose_column or found.name
        self.used_columns.append(position)
        result = Typed(found.type, quote(found.name))
        result.column = position
        return result

    def form(self, node: exp.Expr) -> int:
        """Returns a number that equal expressions share, ignoring parentheses and the spelling of columns."""
        found = self.forms.get(id(node))
        if found is None:
            found = self.forms[id(node)] = self._new_form(node)
        return found

    def _new_form(self, node: exp.Expr) -> int:
        if isinstance(node, exp.Paren):
            return self.form(node.this)
        if isinstance(node, exp.Column) and isinstance(node.this, exp.Identifier):
            parts: tuple[Any, ...] = (self.columns.get(self.fold(node.this), -1),)
        else:
            parts = tuple((name, self._part(value)) for name, value in node.args.items() if value and name != "_type")
        return self.forms.setdefault((type(node), parts), len(self.forms))

    def _part(self, value: Any) -> Any:
        if isinstance(value, list):
            return tuple(map(self._part, value))
        return (self.form(value),) if isinstance(value, exp.Expr) else value

    # -- type inference

    def coerce(self, item: Typed, to: str) -> Typed:
        """Applies an implicit cast: gives a type to an untyped literal or parameter, or widens a number."""
        if item.type == to:
            return item
        if item.type == UNKNOWN and item.parameter >= 0:
            return self.parameters.settle(item, to)
        if item.type == UNKNOWN:
            value = None if item.constant is None else types.from_text(item.constant, to)
            return constant(value, to, item.precedence)
        if {item.type, to} == _ONE_CATEGORY:
            raise mismatch("42846", f"could not convert type {types.WORDS[item.type]} to {types.WORDS[to]}")
        assert types.widens(item.type, to), "only numbers widen implicitly"
        return self.fold_constant(widened(item, to), (item,))

    def assign(self, item: Typed, to: str, column: str) -> Typed:
        """Applies the assignment cast to a column's type. Raises 42804 if none exists."""
        if item.type in (to, UNKNOWN) or types.widens(item.type, to):
            return self.coerce(item, to)
        result = converted(item, to) if is_assigned(item.type, to) else None
        if result is None:
            words = f"{types.WORDS[to]} but expression is of type {types.WORDS[item.type]}"
            raise mismatch("42804", f'column "{column}" is of type {words}')
        return self.fold_constant(result, (item,))

    def default(self, column: ColumnDef) -> Typed:
        return self.parameters.now() if column.default_is_now else constant(column.default, column.type)

    def boolean(self, item: Typed, where: str) -> Typed:
        """Requires a BOOLEAN operand. Raises 42804 for any other type."""
        if item.type not in (BOOLEAN, UNKNOWN):
            raise mismatch("42804", f"argument of {where} must be type boolean, not type {types.WORDS[item.type]}")
        return self.coerce(item, BOOLEAN)

    def common_type(self, items: Sequence[Typed], what: str) -> str:
        """Returns the common type of several branches. Raises 42804 if they have none."""
        found = UNKNOWN
        for item in items:
            if found == UNKNOWN or item.type == found:
                found = item.type
            elif found in types.NUMBERS and item.type in types.NUMBERS:
                found = types.wider(found, item.type)
            elif item.type != UNKNOWN and {found, item.type} != _ONE_CATEGORY:
                words = f"{types.WORDS[found]} and {types.WORDS[item.type]}"
                raise mismatch("42804", f"{what} types {words} cannot be matched")
        return TEXT if found == UNKNOWN else found

    # -- constants

    def fold_constant(self, item: Typed, parts: Sequence[Typed], *, strict: bool = True) -> Typed:
        """Folds `item` into a constant if all its parts are constants, or if it is `strict` and one part is NULL.
        Errors are deferred until the whole statement is typed, because PostgreSQL plans only after its analysis."""
        if item.constant is not NOTHING:
            return item
        if strict and any(part.constant is None for part in parts):
            return constant(None, item.type, item.precedence)
        if any(part.constant is NOTHING for part in parts):
            return item
        self.parameters.fold(item)
        try:
            value = evaluate(item.sql)[0]
        except StoreError as error:
            if self.lazy:
                raise NotSupported(f"a constant expression that fails ({error}) and might not be evaluated") from error
            self.parameters.failure = self.parameters.failure or error
            return item
        if item.type == BOOLEAN and value is not None:
            value = bool(value)
        return constant(value, item.type, item.precedence)


Translator = Callable[[Scope, Any], Typed]
TRANSLATORS: dict[type[exp.Expr], Translator] = {}


def translates(*kinds: type[exp.Expr]) -> Callable[[Translator], Translator]:
    """Registers a translator for these node classes."""

    def register(function: Translator) -> Translator:
        for kind in kinds:
            TRANSLATORS[kind] = function
        return function

    return register


def translate(scope: Scope, node: exp.Expr) -> Typed:
    """Translates one expression. Raises BadRequest or NotSupported."""
    translator = TRANSLATORS.get(type(node))
    if translator is None:
        raise refusal(node)
    if not scope.keys or scope.in_aggregate:
        return translator(scope, node)
    form = scope.form(node)
    for key in scope.keys:
        if key.form == form:
            scope.used_columns.append(-1)  # marks the expression as depending on the row
            return key.carried
    return translator(scope, node)


@translates(exp.Paren)
def _paren(scope: Scope, node: exp.Paren) -> Typed:
    only(node, "this")
    item = translate(scope, node.this)
    item.sql = f"({item.sql})" if item.precedence != ATOM else item.sql
    item.precedence = ATOM
    return item


@translates(exp.Column)
def _column(scope: Scope, node: exp.Column) -> Typed:
    return scope.column(node)


@translates(exp.Literal)
def _literal(scope: Scope, node: exp.Literal) -> Typed:
    if node.is_string:
        return Typed(UNKNOWN, literal(node.this), constant=node.this)
    value = integer_literal(node)
    return constant(numerics.constant_text(node.this), NUMERIC) if value is None else integer_constant(value)


def integer_constant(value: int) -> Typed:
    """Gives an integer constant the narrowest type that holds it: INT, BIGINT or NUMERIC."""
    for name in types.INTEGERS:
        low, high = types.RANGES[name]
        if low <= value <= high:
            return constant(value, name)
    sign = "-" if value < 0 else ""
    return constant(sign + numerics.constant_text(str(abs(value))), NUMERIC)


def integer_literal(node: exp.Expr) -> int | None:
    """Returns the value of an integer literal, or None. As in PostgreSQL, minus signs and parentheses belong to it."""
    if isinstance(node, exp.Literal) and not node.is_string:
        if len(node.this) > numerics.MAX_LENGTH:
            raise numerics.too_long(node.this)
        return int(node.this) if node.this.isdigit() else None
    if isinstance(node, exp.Neg | exp.Paren):
        value = integer_literal(node.this)
        return -value if value is not None and isinstance(node, exp.Neg) else value
    return None


@translates(exp.Boolean)
def _boolean(scope: Scope, node: exp.Boolean) -> Typed:
    return constant(bool(node.this), BOOLEAN)


@translates(exp.Null)
def _null(scope: Scope, node: exp.Null) -> Typed:
    return Typed(UNKNOWN, "NULL", constant=None)


@translates(exp.Parameter)
def _parameter(scope: Scope, node: exp.Parameter) -> Typed:
    number = node.this.this if isinstance(node.this, exp.Literal) else ""
    assert str(number).isdigit(), "parse() numbers the parameters"
    if scope.clause in ("CHECK", "DEFAULT"):
        raise mismatch("42P02", f"there is no parameter ${number}")
    return scope.parameters.use(int(number))
