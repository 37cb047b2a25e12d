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
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.records import Field, Record, parse_error, unfit_value
from txstore.client.bulk.values import parts_in, text_of

MAX_SHAPES = 1_000  # the rules are kept for this many sets of keys

_DATE_TYPES = ("date", "timestamp without time zone", "timestamp with time zone")
_DATE_RANGES = ("daterange", "tsrange", "tstzrange", "datemultirange", "tsmultirange", "tstzmultirange")
_WITH_DATES = _DATE_TYPES + _DATE_RANGES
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
    """Has what the rules need to know of a file. The fields are the arguments of `respelled`."""

    layout: TableLayout
    options: LoadOptions
    trusts_point: bool


def respelled(
    records: Iterator[Record], layout: TableLayout, options: LoadOptions, trusts_point: bool = True
) -> Iterator[Record]:
    """Yields the records with values that PostgreSQL reads as they are meant. Raises BadRequest.

    `trusts_point` says that 1.234 is below two, as in COPY and JSON. Otherwise the point may also group thousands.
    """
    reading = _Reading(layout, options, trusts_point)
    rules_by_names = dict[tuple[str, ...], list[_Rule]]()
    names = None
    rules = list[_Rule]()
    for record in records:
        if record.names != names:
            names = record.names
            if len(rules_by_names) > MAX_SHAPES:
                rules_by_names.clear()
            if names not in rules_by_names:
                rules_by_names[names] = _rules(record, reading)
            rules = rules_by_names[names]
        values = record.values
        for place, is_plain_text, is_plain_json, respell in rules:
            value = values[place]
            if value is not None and not (is_plain_text(value) if isinstance(value, str) else is_plain_json(value)):
                try:
                    values[place] = respell(record.line, value)
                except (ValueError, RecursionError) as error:
                    raise unfit_value(record.line, error) from None
        yield record


def has_empty_text(column: ColumnLayout) -> bool:
    """Returns whether the empty text is passed on to this column, and not read as NULL."""
    return column.base not in (*NUMBER_TYPES, *_DATE_TYPES, *JSON_TYPES, *_WITHOUT_EMPTY_TEXT)


def _rules(record: Record, reading: _Reading) -> list[_Rule]:
    """Returns the rules for records with the names of this one."""
    layout = reading.layout
    columns = [layout.by_name[name] for name in layout.names_for(record.names, record.line)]
    rules = [_rule(place, column, reading) for place, column in enumerate(columns) if not column.is_generated]
    return [rule for rule in rules if rule is not None]


def _rule(place: int, column: ColumnLayout, reading: _Reading) -> _Rule | None:
    def rule(text: str, raw: str, respell: Callable[..., Field]) -> _Rule:
        """Takes the patterns of plain texts and of plain JSON. Without one, only the empty text is not plain."""
        is_plain_text = re.compile(text, re.ASCII).match if text else bool
        is_plain_json = re.compile(raw.encode()).match if raw else partial(operator.ne, Raw(b'""'))
        return place, is_plain_text, is_plain_json, partial(respell, column, reading)

    if column.base in INTEGER_TYPES:
        return rule(r"-?\d+\Z", r"-?\d+\Z|null", _integer)
    if column.base in NUMBER_TYPES:
        fraction = r"\.\d+" if reading.trusts_point else r"\.\d\d?"
        return rule(r"-?\d+\Z" if reading.options.decimal == "," else rf"-?\d+(?:{fraction})?\Z", r'[^"]', _number)
    if column.base in _DATE_TYPES:
        return rule(r"\d{4}-", r'"\d{4}-|null', _date)
    if reading.layout.contains(column.base, _WITH_DATES):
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
    mark = reading.options.decimal
    if not mark:
        trusts_point = reading.trusts_point and column.base not in INTEGER_TYPES
        if not _WITH_POINT.fullmatch(text) or (_THOUSANDS.fullmatch(text) and not trusts_point):
            advice = "name the decimal mark with --decimal , or --decimal ."
            raise parse_error(line, f"{_where(column, text)} has a mark that may group thousands: {advice}", "22P02")
        return value
    if not _WITH_DECIMAL[mark].fullmatch(text):
        raise parse_error(line, f"{_where(column, text)} is no number with --decimal {mark}", "22P02")
    return re.sub(rf"[^\deE+{mark}-]", "", text).replace(",", ".")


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
    """Refuses a value that is or contains a date which PostgreSQL could misread."""
    parts = reading.layout.parts
    text = value if isinstance(value, str) else text_of(bytes(value), column.base, parts).decode()
    if not text.strip():
        return None
    # PostgreSQL's default order says nothing about a file.
    knows_order = reading.options.date_order or reading.layout.date_order != "mdy"
    for date in map(str.strip, parts_in(text, column.base, parts, _WITH_DATES)):
        if re.fullmatch(r"\d{9,}(\.\d*)?", date):  # PostgreSQL would read a year of five digits or more
            raise parse_error(line, f"{_where(column, date)} is a number, and no date: write it as 2026-12-31")
        if not knows_order and (match := next(filter(_may_be_swapped, _SHORT_DATE.finditer(date)), None)):
            advice = "name the order with --date-order dmy, mdy or ymd"
            raise parse_error(line, f"{_where(column, match[0])} may not begin with the month: {advice}", "22007")
    return value


def _may_be_swapped(date: re.Match[str]) -> bool:
    first = int(date[1])
    second = int(date[2])
    return not (first <= 12 < second or first == second)


def _json(column: ColumnLayout, reading: _Reading, line: int, value: str | Raw) -> Field:
    """Decides whether a string in JSON is the value's text, or the value. An unload writes texts, but never that of a
    bare number or Boolean.
    """
    if isinstance(value, str):
        return None  # it is empty
    if reading.options.json_strings == "keep":
        return bytes(value).decode()
    text = _text(value)
    if not reading.options.json_strings and not (
        text.startswith(('"', "[", "{")) or text == "null" or text != text.strip()
    ):
        advice = "choose with --json-strings keep or --json-strings parse"
        raise parse_error(line, f"{_where(column, text)} may be a string or the text of a value: {advice}", "22P02")
    return value


def _where(column: ColumnLayout, text: str) -> str:
    return f"{text!r:.80} in the column {column.name}"
