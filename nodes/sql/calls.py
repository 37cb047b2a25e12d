"""Translates function calls and CASE. Importing this module registers them with `nodes.sql.expressions`.

Calls are resolved against `FUNCTIONS` by PostgreSQL's rules. The table also lists unsupported overloads, as None, so
that such a call is refused instead of matching another overload.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sqlglot import exp

from nodes.errors import NotSupported
from nodes.sql import types
from nodes.sql.dialect import Call
from nodes.sql.expressions import Scope, Translator, only, translate, translates
from nodes.sql.names import syntax_error
from nodes.sql.operators import again, checked, compare, divided, same_type
from nodes.sql.postgres_names import CALLABLE
from nodes.sql.schema import BIGINT, BYTEA, DOUBLE, INT, TEXT
from nodes.sql.typed import ATOM, NOTHING, Typed, called, mismatch
from nodes.sql.types import NUMERIC, UNKNOWN

Maker = Callable[[Sequence[Typed]], Typed]


def _abs(items: Sequence[Typed]) -> Typed:
    (item,) = items
    if item.type == INT:
        return checked(INT, f"abs({item.sql})", ATOM, (0, max(abs(item.low), abs(item.high))))
    return called(_ABSOLUTE[item.type], item.type, ATOM, item.sql)


_ABSOLUTE = {BIGINT: "pg_absolute", NUMERIC: "pg_numeric_absolute", DOUBLE: "pg_double_absolute"}


def _makes(function: str, to: str) -> Maker:
    """Returns a translator that calls this function of the engine."""
    return lambda items: called(function, to, ATOM, ", ".join(item.sql for item in items))


def _mod(items: Sequence[Typed]) -> Typed:
    return divided("%", items[0].type, *items)


_LENGTH = _makes("length", INT)
_SUBSTRINGS = {
    (TEXT, INT): _makes("pg_substring_from", TEXT),
    (TEXT, INT, INT): _makes("pg_substring", TEXT),
    (BYTEA, INT): None,
    (BYTEA, INT, INT): None,
}

# Each name lists all of PostgreSQL's overloads for our types, including those that it reaches by implicit casts.
FUNCTIONS: dict[str, dict[tuple[str, ...], Maker | None]] = {
    "abs": {(INT,): _abs, (BIGINT,): _abs, (NUMERIC,): _abs, (DOUBLE,): _abs},
    "length": {(TEXT,): _LENGTH, (BYTEA,): _LENGTH, (BYTEA, TEXT): None},
    "char_length": {(TEXT,): _LENGTH},
    "character_length": {(TEXT,): _LENGTH},
    "lower": {(TEXT,): _makes("lower", TEXT)},
    "upper": {(TEXT,): _makes("upper", TEXT)},
    "mod": {(INT, INT): _mod, (BIGINT, BIGINT): _mod, (NUMERIC, NUMERIC): _makes("pg_numeric_modulo", NUMERIC)},
    "substr": _SUBSTRINGS,
    "substring": {**_SUBSTRINGS, (TEXT, TEXT): None, (TEXT, TEXT, TEXT): None},
}

_ARGUMENTS = ("expressions", "distinct", "star")

# These functions need more than the types of their arguments to be translated.
SPECIAL: dict[str, Translator] = {}


def special(*names: str) -> Callable[[Translator], Translator]:
    """Registers a translator for calls of these names."""

    def register(function: Translator) -> Translator:
        SPECIAL.update(dict.fromkeys(names, function))
        return function

    return register


@translates(Call)
def _call(scope: Scope, node: Call) -> Typed:
    name = node.this
    if name in SPECIAL:
        return SPECIAL[name](scope, node)
    items = [translate(scope, item) for item in node.expressions]
    if name not in FUNCTIONS and name in CALLABLE:
        raise NotSupported(f"the function {name}")
    found = _resolved(name, [item.type for item in items])
    plain(node)
    items = [scope.coerce(item, to) for item, to in zip(items, found, strict=True)]
    make = FUNCTIONS[name][found]
    if make is None:
        raise NotSupported(f"{name} of {', '.join(found)}")
    return scope.fold_constant(make(items), items)


def plain(node: Call) -> None:
    """Refuses `*` and DISTINCT in a call of a function that is not an aggregate."""
    for mark, is_set in (("(*)", node.args.get("star")), (" with DISTINCT", node.args.get("distinct"))):
        if is_set:
            raise mismatch("42809", f"{node.this}{mark}, but {node.this} is not an aggregate function")


def undefined(name: str, given: Sequence[str]) -> Exception:
    return mismatch("42883", f"function {name}({', '.join(types.WORDS[type] for type in given)}) does not exist")


def _resolved(name: str, given: list[str]) -> tuple[str, ...]:
    """Returns the argument types of the overload that PostgreSQL would choose. Unknown types prefer TEXT."""
    fitting = [wanted for wanted in FUNCTIONS.get(name, ()) if _fits(given, wanted)]
    if not fitting:
        raise undefined(name, given)
    exact = [sum(map(str.__eq__, given, wanted)) for wanted in fitting]
    best = [wanted for wanted, count in zip(fitting, exact, strict=True) if count == max(exact)]
    for place, type in enumerate(given):
        if type == UNKNOWN and any(wanted[place] == TEXT for wanted in best):
            best = [wanted for wanted in best if wanted[place] == TEXT]
    if len(best) > 1:
        raise NotSupported(f"{name} of a literal or parameter of unknown type")
    return best[0]


def _fits(given: list[str], wanted: tuple[str, ...]) -> bool:
    if len(given) != len(wanted):
        return False
    return all(type in (to, UNKNOWN) or types.widens(type, to) for type, to in zip(given, wanted, strict=True))


@special("coalesce")
def _coalesce(scope: Scope, node: Call) -> Typed:
    if not node.expressions:
        raise syntax_error("COALESCE without values")
    items = [translate(scope, node.expressions[0])]
    scope.lazy += 1
    items += [translate(scope, item) for item in node.expressions[1:]]
    scope.lazy -= 1
    to = scope.common_type(items, "COALESCE")
    items = [scope.coerce(item, to) for item in items]
    while len(items) > 1 and items[0].constant is None:
        items.pop(0)
    if len(items) == 1 or items[0].constant is not NOTHING:
        return items[0]
    return called("coalesce", to, ATOM, ", ".join(item.sql for item in items))


@special("nullif")
def _nullif(scope: Scope, node: Call) -> Typed:
    if len(node.expressions) != 2:
        raise syntax_error("NULLIF takes two values")
    left, right = [translate(scope, item) for item in node.expressions]
    left, right = same_type(scope, "=", left, right)
    if None in (left.constant, right.constant):
        return left
    function = "pg_numeric_nullif" if left.type == NUMERIC else "nullif"
    result = called(function, left.type, ATOM, f"{left.sql}, {right.sql}")
    return scope.fold_constant(result, (left, right), strict=False)


_TIMES = ("now", "current_timestamp")


def is_now(node: exp.Expr) -> bool:
    """Returns whether the node is a bare call of `now()` or `current_timestamp`."""
    return isinstance(node, Call) and node.this in _TIMES and not any(node.args.get(name) for name in _ARGUMENTS)


@special(*_TIMES)
def _now(scope: Scope, node: Call) -> Typed:
    if node.expressions:
        raise undefined(node.this, [translate(scope, item).type for item in node.expressions])
    plain(node)
    if scope.clause in ("CHECK", "DEFAULT"):
        raise NotSupported(f"{node.this} in {scope.clause} of this kind")
    return scope.parameters.now()


@translates(exp.Case)
def _case(scope: Scope, node: exp.Case) -> Typed:
    only(node, "this", "ifs", "default")
    subject = node.args.get("this")
    item = None if subject is None else translate(scope, subject)
    if item is not None and item.type == UNKNOWN:
        raise NotSupported("CASE over a literal or parameter of unknown type")
    conditions, results = [], []
    scope.lazy += 1
    for branch in node.args["ifs"]:
        only(branch, "this", "true")
        condition = translate(scope, branch.this)
        if subject is not None and item is not None:
            condition = compare(scope, "=", again(scope, subject, item), condition)
        conditions.append(scope.boolean(condition, "CASE/WHEN"))
        results.append(translate(scope, branch.args["true"]))
    default = node.args.get("default") or exp.Null()
    results.append(translate(scope, default))
    scope.lazy -= 1
    to = scope.common_type([results[-1], *results[:-1]], "CASE")
    last, *results = [scope.coerce(result, to) for result in (results[-1], *results[:-1])]
    return _branches(to, list(zip(conditions, results, strict=True)), last)


def _branches(to: str, branches: list[tuple[Typed, Typed]], default: Typed) -> Typed:
    """Builds the CASE, and drops the branches that a constant condition makes unreachable."""
    kept = []
    for condition, result in branches:
        if condition.constant is True:
            default = result
            break
        if condition.constant is NOTHING:
            kept.append(f"WHEN {condition.sql} THEN {result.sql}")
    return Typed(to, f"(CASE {' '.join(kept)} ELSE {default.sql} END)") if kept else default
