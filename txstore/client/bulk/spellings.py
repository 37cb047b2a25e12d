"""Rewrites the values that people spell otherwise than PostgreSQL, and refuses those that it could misread.

*Invariant*: a value is changed only if it has a single meaning, or if an option has chosen one. Any other value is left
to PostgreSQL, which reads it or refuses it.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import partial
from typing import NamedTuple

from msgspec import Raw, json

from txstore.client.bulk.layout import INTEGER_TYPES, JSON_TYPES, NUMBER_TYPES, ColumnLayout, TableLayout
from txstore.client.bulk.options import LoadOptions, ambiguity
from txstore.client.bulk.records import Field, Record, parse_error

MAX_SHAPES = 1_000  # the rules are kept for this many sets of keys

_DATE_TYPES = ("date", "timestamp without time zone", "timestamp with time zone")
_DATE_RANGES = ("daterange", "tsrange", "tstzrange", "datemultirange", "tsmultirange", "tstzmultirange")
# Like numbers, dates and JSON, these types have no value for the empty text, so there it can only mean NULL.
_WITHOUT_EMPTY_TEXT = ("boolean", "uuid", "interval", "time without time zone", "inet")

# This finds three numbers of a date that does not begin with a year of four digits.
_SHORT_DATE = re.compile(r"(?<![\d:./+-])(\d\d?)[ ./-]+(\d\d?)[ ./-]+(\d{2,4})(?![\d:])")
_WHOLE = re.compile(r"[+-]?\d{1,30}(\.\d{0,30})?([eE][+-]?\d\d?)?", re.ASCII)
_WITH_POINT = re.compile(r"[+-]?\d*\.?\d*([eE][+-]?\d+)?")
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}\.\d{3}")
_WITH_MARKS = re.compile(r"[+-]?[\d.,' \xa0\u202f]*\d[.,]?([eE][+-]?\d+)?")
_WITH_DECIMAL = {
    mark: re.compile(rf"[+-]?(\d*|[1-9]\d{{0,2}}([{other}' \xa0\u202f]\d{{3}})+)([{mark}]\d*)?([eE][+-]?\d+)?")
    for mark, other in (".,", ",.")
}


_Rule = tuple[int, Callable[[str], object], Callable[[Raw], object], Callable[[int, str | Raw], Field]]
"""A place in a record, the tests for a plain text and for plain JSON there, and the function that gets the line and any
other value. Python unpacks a tuple faster than a NamedTuple.
"""


class _Reading(NamedTuple):
    """Has what the rules need of the options. `trusts_point` says that 1.234 is below two, as in COPY and JSON."""

    decimal: str
    trusts_point: bool
    knows_date_order: bool
    json_strings: str


class Respeller:
    """Prepares the records of one file for the table with this `layout`. The file may be read more than once."""

    def __init__(self, layout: TableLayout, options: LoadOptions) -> None:
        self.layout = layout
        self.options = options
        self._is_plain = False  # it has seen all records, and changed no value

    def respelled(
        self, records: Iterator[Record], trusts_point: bool = True, json_strings: str = ""
    ) -> Iterator[Record]:
        """Returns the records with values that PostgreSQL reads as they are meant. The iterator raises BadRequest.

        Unless the format `trusts_point`, the point in 1.234 may also group thousands. `json_strings` is the format's
        default for that option.
        """
        options = self.options
        # PostgreSQL's default order says nothing about a file.
        knows_date_order = bool(options.date_order) or self.layout.date_order != "mdy"
        reading = _Reading(options.decimal, trusts_point, knows_date_order, options.json_strings or json_strings)
        return records if self._is_plain else self._respelled(records, reading)

    def _respelled(self, records: Iterator[Record], reading: _Reading) -> Iterator[Record]:
        rules_by_names = dict[tuple[str, ...], list[_Rule]]()
        names = None
        rules = list[_Rule]()
        is_plain_file = True
        for record in records:
            if record.names != names:
                names = record.names
                if len(rules_by_names) > MAX_SHAPES:
                    rules_by_names.clear()
                if names not in rules_by_names:
                    rules_by_names[names] = _rules(record, self.layout, reading)
                rules = rules_by_names[names]
            values = record.values
            for place, is_plain_text, is_plain_json, respell in rules:
                value = values[place]
                if value is not None and not (is_plain_text(value) if isinstance(value, str) else is_plain_json(value)):
                    try:
                        values[place] = respell(record.line, value)
                    except ValueError as error:
                        raise parse_error(record.line, f"no column holds such a value: {error}") from None
                    is_plain_file &= values[place] is value
            yield record
        self._is_plain = is_plain_file


def has_empty_text(column: ColumnLayout) -> bool:
    """Returns whether the empty text is passed on to this column, and not read as NULL."""
    return column.base not in (*NUMBER_TYPES, *_DATE_TYPES, *JSON_TYPES, *_WITHOUT_EMPTY_TEXT)


def _rules(record: Record, layout: TableLayout, reading: _Reading) -> list[_Rule]:
    """Returns the rules for records with the names of this one."""
    columns = [layout.by_name[name] for name in layout.names_for(record.names, record.line)]
    rules = [_rule(place, column, layout, reading) for place, column in enumerate(columns) if not column.is_generated]
    return [rule for rule in rules if rule is not None]


def _rule(place: int, column: ColumnLayout, layout: TableLayout, reading: _Reading) -> _Rule | None:
    def rule(text: str, raw: str, respell: Callable[..., Field]) -> _Rule:
        """Takes the patterns of plain texts and of plain JSON. Without one, only the empty text is not plain."""
        is_plain_text = re.compile(text, re.ASCII).match if text else bool
        is_plain_json = re.compile(raw.encode()).match if raw else partial(operator.ne, Raw(b'""'))
        return place, is_plain_text, is_plain_json, partial(respell, column, reading)

    if column.base in INTEGER_TYPES:
        return rule(r"-?\d+\Z", r"-?\d+\Z|null", _integer)
    if column.base in NUMBER_TYPES:
        fraction = r"\.\d+" if reading.trusts_point else r"\.\d\d?"
        return rule(r"-?\d+\Z" if reading.decimal == "," else rf"-?\d+(?:{fraction})?\Z", r'[^"]', _number)
    if column.base in _DATE_TYPES:
        return rule(r"\d{4}-", r'"\d{4}-|null', _date)
    if layout.contains(column.base, _DATE_TYPES + _DATE_RANGES):
        return rule(r"(?!)", r"null", _date)
    if column.base in JSON_TYPES:
        return rule("", r'[^"]', _json)
    return rule("", "", _null) if column.base in _WITHOUT_EMPTY_TEXT else None


def _text(value: str | Raw) -> str:
    """Returns a text as it is, a string of JSON without its quotes, and other JSON as it is written."""
    if isinstance(value, str):
        return value
    return json.decode(value, type=str) if _is_string(value) else bytes(value).decode()


def _is_string(value: str | Raw) -> bool:
    return isinstance(value, str) or bytes(value).startswith(b'"')


def _null(column: ColumnLayout, reading: _Reading, line: int, value: str | Raw) -> None:
    """Reads the empty text as NULL, which is all that it can mean in this column."""


def _number(column: ColumnLayout, reading: _Reading, line: int, value: str | Raw) -> Field:
    text = _text(value).strip()
    if not text:
        return None
    if not _is_string(value) or not _WITH_MARKS.fullmatch(text):
        return value
    if not reading.decimal:
        trusts_point = reading.trusts_point and column.base not in INTEGER_TYPES
        if not _WITH_POINT.fullmatch(text) or (_THOUSANDS.fullmatch(text) and not trusts_point):
            advice = "name the decimal mark with --decimal , or --decimal ."
            raise ambiguity(line, f"{_where(column, text)} has a mark that may group thousands: {advice}", "22P02")
        return value
    if not _WITH_DECIMAL[reading.decimal].fullmatch(text):
        raise ambiguity(line, f"{_where(column, text)} is no number with --decimal {reading.decimal}", "22P02")
    return re.sub(rf"[^\deE+{reading.decimal}-]", "", text).replace(",", ".")


def _integer(column: ColumnLayout, reading: _Reading, line: int, value: str | Raw) -> Field:
    """Reads 1.0 and 1e3 as integers. Programs write these once a column has held a float."""
    number = _number(column, reading, line, value)
    if number is None or not _WHOLE.fullmatch(text := _text(number).strip()):
        return number
    exact = Decimal(text)
    # A spreadsheet shows a long number as 1.23457E+11, and saves no more digits than that.
    if isinstance(value, str) and "e" in text.lower():
        raise parse_error(line, f"{_where(column, text)} may have lost digits: save the column with all of them")
    return str(int(exact)) if exact == int(exact) else number


def _date(column: ColumnLayout, reading: _Reading, line: int, value: str | Raw) -> Field:
    """Refuses a date whose day and month PostgreSQL could swap."""
    text = _text(value).strip()
    if not text:
        return None
    if re.fullmatch(r"\d{9,}(\.\d*)?", text):  # PostgreSQL would read a year of five digits or more
        raise parse_error(line, f"{_where(column, text)} is a number, and no date: write it as 2026-12-31")
    if not reading.knows_date_order:
        for match in _SHORT_DATE.finditer(text):
            first = int(match[1])
            second = int(match[2])
            if not (first <= 12 < second or first == second):
                advice = "name the order with --date-order dmy, mdy or ymd"
                raise ambiguity(line, f"{_where(column, match[0])} may not begin with the month: {advice}", "22007")
    return value


def _json(column: ColumnLayout, reading: _Reading, line: int, value: str | Raw) -> Field:
    """Decides whether a string in JSON is the value's text, or the value. An unload writes texts, but never that of a
    bare number or Boolean.
    """
    if isinstance(value, str):
        return None  # it is empty
    if reading.json_strings == "keep":
        return bytes(value).decode()
    text = _text(value)
    if not reading.json_strings and not (text.startswith(('"', "[", "{")) or text == "null" or text != text.strip()):
        advice = "choose with --json-strings keep or --json-strings parse"
        raise ambiguity(line, f"{_where(column, text)} may be a string or the text of a value: {advice}", "22P02")
    return value


def _where(column: ColumnLayout, text: str) -> str:
    return f"{text!r:.80} in the column {column.name}"
