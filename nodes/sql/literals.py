"""Finds the numbers and strings in a statement's text, so that texts which differ only in them can share a plan.

A *template* is a plan in which some literals have become parameters. nodes/postgres/planning/templates.py decides
which, from the positions that PostgreSQL reports.

*Invariant*: a template takes only values that PostgreSQL would accept as literals. Any other text is analysed itself,
which gives PostgreSQL's error and its position.
"""

from __future__ import annotations

import re

import msgspec

from nodes.sql import schema
from nodes.sql.time_budget import LOOP_BUDGET
from nodes.sql.values import arrays, inet, intervals, types
from nodes.sql.values.text_format import is_small_number
from txstore.protocol.lexer import split_literals
from txstore.protocol.quoting import quote_literal

MAX_ELEMENTS = 200  # of an array or an IN list that becomes a parameter
MAX_JSON_CONTAINERS = 5_000
STRING = "string"
INET = "INET"
INTERVAL = "INTERVAL"

_STRING = re.compile(r"(?:'[^']*+')+|[eE]'(?:[^'\\]++|\\\\|'')*'")
_INTEGER = re.compile(r"(?!-0+\Z)-?[0-9]{1,40}")  # a cast of the literal -0 to a float loses the sign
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
# These match the text before the first literal of an IN list, and that between two of its literals.
_LIST_START = re.compile(r"(?<!NOT) IN ?\( ?\Z", re.I)
_LIST_SEPARATOR = re.compile("(::uuid)?, {0,2}")
_INTEGER_KINDS = frozenset([sign + type for sign in ("", "-") for type in (schema.INT, schema.BIGINT)])


class SplitText:
    """Holds a text as its `literals`, and the `pieces` before each.

    For `a = 1 AND b = 'x'`, the pieces are `a = `, ` AND b = ` and "", the literals are `1`, `'x'` and "", and the
    `kinds` are INT, STRING and "". A literal's kind is "" if it cannot be replaced.
    """

    __slots__ = ("kinds", "literals", "pieces")

    def __init__(self, sql: str) -> None:
        self.pieces, self.literals = split_literals(sql)
        self.kinds = [literal and _kind(literal) for literal in self.literals]

    def shape(self) -> int:
        """Returns a hash that ignores the values of the literals."""
        return hash((*self.pieces, *self.kinds))

    def replaced(self, replacements: dict[int, str]) -> str:
        """Returns the text with other strings in place of the literals at these positions."""
        return "".join(
            [piece + replacements.get(position, self.literals[position]) for position, piece in enumerate(self.pieces)]
        )

    def masked(self, mask: int) -> str:
        """Returns the text in which some literals are replaced by their kinds, which serves as the key of a template.

        Bit n of `mask` stands for the n-th literal. Each kind is enclosed in NULs, which no valid statement has, so the
        result cannot equal a client's text.
        """
        return self.replaced(
            {position: f"\0{kind}\0" for position, kind in enumerate(self.kinds) if mask >> position & 1}
        )

    def value(self, at: int) -> str:
        """Returns the literal at this position, without its quotes and escapes if it is a string."""
        literal = self.literals[at]
        if self.kinds[at] != STRING:
            return literal
        # A string is '…', or else E'…' whose only escape is a doubled backslash.
        content = literal[1:-1] if literal[0] == "'" else literal[2:-1].replace("\\\\", "\\")
        return content.replace("''", "'")

    def with_lists_as_arrays(self) -> str:
        """Returns the text with `= ANY('{1,2}')` for each `IN (1, 2)`, so that lists of all lengths share a template.
        Returns "" if it has no such list. Only PostgreSQL's trees show whether both texts mean the same."""
        pieces = list(self.pieces)
        literals = list(self.literals)
        has_lists = False
        for first in range(len(pieces) - 2):
            # A list begins with this literal if a comma follows it, and `IN (` is among the last characters before it.
            separator = _LIST_SEPARATOR.fullmatch(pieces[first + 1])
            start = _LIST_START.search(pieces[first], max(0, len(pieces[first]) - 6)) if separator else None
            if separator is None or start is None:
                continue
            cast = separator[1] or ""
            end = first + 1
            while end < len(pieces) - 1 and pieces[end].rstrip(" ") == f"{cast},":
                end += 1
            if pieces[end].startswith(f"{cast})") and (array := self._array(range(first, end), cast)):
                has_lists = True
                # The array takes the place of the first literal. The others become empty, so that all positions stay.
                blanks = [""] * (end - first - 1)
                pieces[first:end] = [f"{pieces[first][: start.start()]} = ANY(", *blanks]
                literals[first:end] = [array, *blanks]
                pieces[end] = pieces[end].removeprefix(cast)
        return "".join([piece + literals[position] for position, piece in enumerate(pieces)]) if has_lists else ""

    def _array(self, elements: range, cast: str) -> str:
        """Returns the array constant of the literals at these positions, or "" unless they are all integers or all
        strings.
        """
        kinds = {self.kinds[position] for position in elements}
        values = [self.value(position) for position in elements]
        if kinds <= _INTEGER_KINDS and not cast:
            return "'{" + ",".join(values) + "}'::bigint[]"
        if kinds == {STRING}:
            return quote_literal(arrays.to_text(values, str)) + (cast and f"{cast}[]")
        return ""


def _kind(literal: str) -> str:
    """Returns STRING, a number's sign and type, or "" for a literal that cannot be replaced.

    Literals of one kind are parsed and typed alike. A number's size gives its type, and its sign is an operator.
    """
    if is_small_number(literal):
        return schema.INT
    if not _DECIMAL.fullmatch(literal):
        return STRING if _STRING.fullmatch(literal) else ""
    sign = "-" if literal[0] == "-" else ""
    if "." in literal or "e" in literal or not -(1 << 63) <= (number := int(literal)) < 1 << 63:
        return sign + schema.NUMERIC
    return sign + (schema.INT if -(1 << 31) <= number < 1 << 31 else schema.BIGINT)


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
    """Does `has_plain_form` for an array. May raise BudgetExceeded, because a text may have many arrays."""
    LOOP_BUDGET.check(())
    if value.count(",") >= MAX_ELEMENTS or not arrays.is_plain(value):
        return False
    values = [item for item in arrays.parse(value, str) if item is not None]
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
