"""Finds the numbers and strings in a statement's text, so that texts which differ only in them can share a plan.

A *template* is a plan in which some literals have become parameters. nodes/postgres/planning/templates.py decides
which, from the positions that PostgreSQL reports.

*Invariant*: a template takes only values that PostgreSQL would accept as literals. Any other text is analysed itself,
which gives PostgreSQL's error and its position.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import islice

import msgspec

from nodes.sql import schema
from nodes.sql.plans.kinds import Template
from nodes.sql.time_budget import LOOP_BUDGET
from nodes.sql.values import arrays, inet, intervals, types
from nodes.sql.values.text_format import is_small_number
from txstore.protocol.lexer import IN_LIST_START, MAX_REMEMBERED, PLAIN_STRING, split_literals

MAX_ELEMENTS = 1_000  # a longer array or IN list gets another template, which takes no lock for each value in advance
MAX_ARRAY_ON_LOOP = 10_000  # in characters; a worker binds a longer one anyway, so the event loop does not look into it
MAX_JSON_CONTAINERS = 5_000
STRING = "string"
INTEGER_LIST = "integer list"
INET = "INET"
INTERVAL = "INTERVAL"

# These are further kinds of literals, and the parts of their names.
_LIST = " list"
_STRING_LIST = STRING + _LIST
_UUID_LIST = "uuid" + _LIST
_LONG = ", long"

_STRING = re.compile(PLAIN_STRING)
_ITEM = re.compile(f"-?[0-9]++|{PLAIN_STRING}")
_INTEGER = re.compile(r"(?!-0+\Z)-?[0-9]{1,40}")  # a cast of the literal -0 to a float loses the sign
_INTEGERS = re.compile(r"\{[0-9]++(?:,[0-9]++)*+\}")
_DECIMAL = re.compile(r"(?!-[0.]+(?:e|\Z))-?[0-9]{1,40}(?:\.[0-9]{1,40})?(?:e[-+][0-9]{1,2})?")
_DATE = "[12][0-9]{3}-[0-9]{2}-[0-9]{2}"
_TIME = r"(?:[01][0-9]|2[0-3]):[0-5][0-9](?::[0-5][0-9](?:\.[0-9]{1,6})?)?"
# The readers of parameters certainly agree with PostgreSQL about these forms, which are those that drivers write.
_FORMS = {
    **dict.fromkeys(types.INTEGERS, _INTEGER),
    **dict.fromkeys((schema.NUMERIC, schema.DOUBLE), _DECIMAL),
    schema.UUID: re.compile("[0-9a-fA-F]{8}(?:-?[0-9a-fA-F]{4}){4}[0-9a-fA-F]{8}"),
    schema.BYTEA: re.compile(r"\\x(?:[0-9a-fA-F]{2})*"),
    schema.DATE: re.compile(_DATE),
    schema.TIME: re.compile(_TIME),
    schema.TIMESTAMP: re.compile(f"{_DATE}(?:[T ]{_TIME})?"),
    schema.TIMESTAMPTZ: re.compile(f"{_DATE}(?:[T ]{_TIME}(?:Z|[+-](?:0[0-9]|1[0-4])(?::[0-5][0-9])?)?)?"),
}
# Valid JSON may still be refused as JSONB: for the character NUL, or for a number with a huge exponent.
_REFUSED_IN_JSONB = re.compile(r"\\u0000|[eE][-+]?[0-9]{4,}+\s*+(?:[,\]}]|\Z)")


class SplitText:
    """Holds a text as its `literals`, and the `pieces` before each.

    For `a = 1 AND b = 'x'`, the pieces are `a = `, ` AND b = ` and "", the literals are `1`, `'x'` and "", and the
    `kinds` are INT, STRING and "". A literal's kind is "" if it cannot be replaced. The values of an IN list are one
    literal.

    The `shape` is the pieces with the kinds, so `id = 7` and `id = 8` have the same. A negative or a large number is of
    another kind, because it needs another template, which must not displace the first.
    """

    __slots__ = ("kinds", "literals", "pieces", "shape")

    def __init__(self, sql: str) -> None:
        self.pieces, self.literals = split_literals(sql)
        self.kinds = [literal and _kind(literal) for literal in self.literals]
        self.shape = self.pieces + tuple(self.kinds)

    def replaced(self, replacements: dict[int, str]) -> str:
        """Returns the text with other strings in place of the literals at these positions."""
        return "".join(
            [piece + replacements.get(position, self.literals[position]) for position, piece in enumerate(self.pieces)]
        )

    def masked(self, template: Template) -> str:
        """Returns the text in which the template's literals are replaced by their kinds, which serves as its key.

        Each kind is enclosed in NULs, which no valid statement has, so the result cannot equal a client's text.
        """
        masks = {position: f"\0{self.kinds[position]}\0" for position in template.literals}
        for position in template.lengths:
            masks[position] *= len(self.elements(position))
        for position, first in template.ties.items():
            masks[position] = f"\0{first}\0"
        return self.replaced(masks)

    def values(self, template: Template) -> list[str] | None:
        """Returns the texts for the parameters of a template of this shape, or None if the literals do not fit it."""
        for position, first in template.ties.items():
            if self.literals[position] != self.literals[first]:
                return None
        if not template.lengths:
            return [self.value(position) for position in template.literals]
        values: list[str] = []
        for position in dict.fromkeys(template.literals):
            items = self.elements(position) if position in template.lengths else [self.value(position)]
            if len(items) != template.lengths.get(position, 1):
                return None
            values += items
        return values

    def value(self, at: int) -> str:
        """Returns the literal at this position: a string without its quotes and escapes, and a list as an array."""
        literal = self.literals[at]
        kind = self.kinds[at]
        if kind == schema.INT:
            return literal
        if kind.startswith(INTEGER_LIST):
            return "{" + ",".join(_ITEM.findall(literal)) + "}"
        if _LIST in kind:
            return arrays.to_text(self.elements(at), str)
        return _unquoted(literal) if kind.startswith(STRING) else literal

    def is_list(self, at: int) -> bool:
        return _LIST in self.kinds[at]

    def is_long(self, at: int) -> bool:
        """Returns whether this list, or this string if it is an array, may have more than MAX_ELEMENTS."""
        return self.kinds[at].endswith(_LONG)

    def elements(self, at: int) -> list[str]:
        """Returns the values of the list at this position."""
        return [item if item[-1] != "'" else _unquoted(item) for item in _ITEM.findall(self.literals[at])]

    def first_two(self, at: int) -> str:
        """Returns the text of the first two values of the list at this position."""
        cast = "::uuid" if self.kinds[at].startswith(_UUID_LIST) else ""
        _, second = islice(_ITEM.finditer(self.literals[at]), 2)
        return self.literals[at][: second.end()] + cast

    def with_parameters(self, parameters: dict[tuple[int, int], str], ties: dict[int, int]) -> str:
        """Returns the text with the SQL of `parameters` in place of literals. A key has a literal's position, and the
        number of one value of a list or -1. For a whole list, `IN (…)` becomes `= ANY(…)`.
        """
        by_position: dict[int, list[str]] = {}
        for place in sorted(parameters):
            by_position.setdefault(place[0], []).append(parameters[place])
        parts: list[str] = []
        for position, piece in enumerate(self.pieces):
            items = by_position.get(ties.get(position, position), [self.literals[position]])
            if (ties.get(position, position), -1) in parameters and self.is_list(position):
                parts.append(IN_LIST_START.sub(_any_or_all, piece))
            else:
                parts.append(piece)
            is_in_rows = len(items) > 1 and piece.rstrip().endswith("((")
            parts.append(("), (" if is_in_rows else ", ").join(items))
        return "".join(parts)


def split_text(sql: str) -> SplitText:
    """Returns the split text, which all who look at a statement on its way to its plan share. None may change it."""
    return _recent_split(sql) if len(sql) <= MAX_REMEMBERED else SplitText(sql)


@lru_cache(maxsize=64)  # other sessions run while a statement waits for its transaction or its rows
def _recent_split(sql: str) -> SplitText:
    return SplitText(sql)


def _any_or_all(start: re.Match[str]) -> str:
    return (" <> ALL(" if start["negated"] else " = ANY(") + start["row"]


def _unquoted(string: str) -> str:
    """Returns the value of '…', or of E'…' whose only escape is a doubled backslash."""
    content = string[1:-1] if string[0] == "'" else string[2:-1].replace("\\\\", "\\")
    return content.replace("''", "'")


def _kind(literal: str) -> str:
    """Returns STRING, a number's sign and type, the kind of a list, or "" for a literal that cannot be replaced.

    Literals of one kind are parsed and typed alike. A number's size gives its type, and its sign is an operator.
    """
    if is_small_number(literal):
        return schema.INT
    if _DECIMAL.fullmatch(literal):
        sign = "-" if literal[0] == "-" else ""
        if "." in literal or "e" in literal or not -(1 << 63) <= (number := int(literal)) < 1 << 63:
            return sign + schema.NUMERIC
        return sign + (schema.INT if -(1 << 31) <= number < 1 << 31 else schema.BIGINT)
    commas = literal.count(",")
    length = _LONG if commas >= MAX_ELEMENTS else ""
    first = _STRING.match(literal)
    if first is None:
        return INTEGER_LIST + length if commas and literal[0] not in "eE" else ""
    if first.end() == len(literal):
        return STRING + length
    if literal[first.end()] in ",)":
        return _STRING_LIST + length
    return _UUID_LIST + length if literal[first.end()] == ":" else ""


def has_plain_form(type: str, value: str) -> bool:
    """Returns whether a literal's value may be passed as a parameter of this type without changing its meaning.

    It checks only the form. The type's reader (values/text_format.py) may still refuse the value, such as `2024-02-30`.
    """
    if type in _FORMS:
        return _FORMS[type].fullmatch(value) is not None
    if type.endswith("[]"):
        return _is_plain_array(type[:-2], value)
    if type == INTERVAL:
        return intervals.normalized(value) is not None
    if type == INET:
        return inet.normalized(value) is not None
    return _is_json(value) if type in types.JSONS else type in types.TEXTS


def as_parameter(type: str, value: str) -> str:
    """Returns the text that a template gets for a literal's value.

    The engine computes with an interval only in the form that PostgreSQL prints (pushdown/operators.py).
    """
    return (intervals.normalized(value) or value) if type == INTERVAL else value


def _is_plain_array(element: str, value: str) -> bool:
    """Does `has_plain_form` for an array. May raise BudgetExceeded, because a text may have many or long ones."""
    LOOP_BUDGET.check((value,), 0 if value.count(",") >= MAX_ELEMENTS else MAX_ARRAY_ON_LOOP)
    if element in types.INTEGERS and _INTEGERS.fullmatch(value):
        return True
    if not arrays.is_plain(value):
        return False
    if element in types.TEXTS:
        return True
    values = {item for item in arrays.elements(value) if item is not None}
    # `has_plain_form` refuses a lone BOOLEAN, because PostgreSQL simplifies a comparison with that literal.
    if element == schema.BOOLEAN:
        return {"t", "f"}.issuperset(values)
    return all(has_plain_form(element, item) for item in values)


def _is_json(value: str) -> bool:
    """Returns whether PostgreSQL certainly accepts the text as JSON and as JSONB."""
    if value.count("[") + value.count("{") > MAX_JSON_CONTAINERS:  # it may be nested too deeply for PostgreSQL
        return False
    try:
        msgspec.json.decode(value)
    except msgspec.DecodeError, RecursionError:
        return False
    return _REFUSED_IN_JSONB.search(value) is None
