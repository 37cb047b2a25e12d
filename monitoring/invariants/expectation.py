"""Compares the rows of a query with the result that a user expects. Both have the JSON form of the REST API."""

import json
from decimal import Decimal, InvalidOperation
from typing import Any

from monitoring.models import EXPECTED_HELP

Rows = list[list[Any]]

ROWS_SHOWN = 20
CHARACTERS_SHOWN = 1_000


def parse(text: str) -> Rows:
    """Returns the rows that the text describes. Raises ValueError if it has no form that EXPECTED_HELP lists.

    For example, `100` gives [[100]], and `[[1, "a"]]` stays as it is. All numbers become Decimals.
    """
    try:
        value = json.loads(text, parse_float=Decimal, parse_int=Decimal, parse_constant=str)
    except (ValueError, RecursionError, InvalidOperation) as error:
        raise ValueError(EXPECTED_HELP) from error
    # A single value stands for one row with one column.
    rows = value if isinstance(value, list) else [[value]]
    if not all(isinstance(row, list) and not any(isinstance(cell, list | dict) for cell in row) for row in rows):
        raise ValueError(EXPECTED_HELP)
    return rows


def matches(expected: Rows, rows: Rows) -> bool:
    """Returns whether both have the same values in the same order."""
    return len(expected) == len(rows) and all(
        len(wanted) == len(row) and all(map(_is_equal, wanted, row, strict=False))
        for wanted, row in zip(expected, rows, strict=True)
    )


def _is_equal(wanted: Any, value: Any) -> bool:
    """Compares numbers exactly, although large and decimal ones arrive as strings."""
    if not isinstance(wanted, Decimal):
        return type(wanted) is type(value) and wanted == value
    try:
        return wanted == Decimal(str(value))
    except InvalidOperation:
        return False


def describe(rows: Rows) -> str:
    """Returns a result as a short text for people."""
    is_single = len(rows) == 1 and len(rows[0]) == 1
    text = json.dumps(rows[0][0] if is_single else rows[:ROWS_SHOWN], ensure_ascii=False)
    text = text.strip('"') if is_single else text
    is_truncated = len(rows) > ROWS_SHOWN or len(text) > CHARACTERS_SHOWN
    return f"{text[:CHARACTERS_SHOWN]} … ({len(rows)} rows)" if is_truncated else text
