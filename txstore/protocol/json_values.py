"""Converts results and values to the JSON form of the REST API (docs/reference/rest.md).

A worker process of a node writes a large result as JSON text. The web server passes the text on as it is, so that it
neither decodes nor encodes millions of values while its other callers wait.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import msgspec

from txstore.protocol.json_numbers import encode_json
from txstore.protocol.requests import Result, Value

MAX_EXACT = 2**53  # a larger integer becomes a string, because many readers of JSON would round it
LARGE_BYTES = 32 << 10
"""Only larger results are sent as JSON text. They are also too large to be kept under an idempotency key, which matters
because a repeat may come from a client that does not use JSON (nodes/gateway/dispatch/idempotency.py)."""


def result_to_json(result: Result) -> Any:
    """Returns a statement's column names, rows, row count and any notices, ready to be encoded as JSON.

    If a worker has already written the result as text, it returns that as a `msgspec.Raw`.
    """
    notices = {"notices": result.notices} if result.notices else {}
    if result.json:
        if not notices:
            return msgspec.Raw(result.json)
        # The two objects are joined as texts, without the braces between them.
        return msgspec.Raw(result.json[:-1] + b"," + msgspec.json.encode(notices)[1:])
    converters = [_converter(column.type) for column in result.columns]
    rows = result.rows
    if any(converters):
        rows = [
            [to_json(value) if to_json else value for value, to_json in zip(row, converters, strict=True)]
            for row in rows
        ]
    return {
        "columns": [column.name for column in result.columns],
        "rows": rows,
        "row_count": result.row_count,
        **notices,
    }


def large_as_text(result: Result) -> Result:
    """Converts a large result to JSON text, and returns a small one unchanged.

    The notices stay outside the text, because the gateway may add more.
    """
    text = encode_json(result_to_json(msgspec.structs.replace(result, notices=[])))
    return Result(json=text, next=result.next, notices=result.notices) if len(text) > LARGE_BYTES else result


def value_to_json(value: Value, type: str) -> Value:
    """Returns the JSON form of a value that has the SQL type `type`."""
    converter = _converter(type)
    return converter(value) if converter else value


def untyped_to_json(value: Value) -> Value:
    """Converts a value whose SQL type follows from its Python type."""
    converter = _OF_PYTHON.get(type(value))
    return converter(value) if converter else value


def time_to_json(time: datetime) -> str:
    """Returns ISO 8601 in UTC, with microseconds."""
    return time.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def _converter(type: str) -> Callable[[Value], Value] | None:
    """Returns the function that converts the values of an SQL type, or None if JSON can hold them as they are."""
    convert_element = _OF_TYPE.get(type.removesuffix("[]"))
    if convert_element is None or not type.endswith("[]"):
        return convert_element

    def convert(value: Value) -> Value:
        return [convert(item) for item in value] if isinstance(value, list) else convert_element(value)

    return convert


def _bigint_to_json(value: Value) -> Value:
    return str(value) if value is not None and not -MAX_EXACT <= value <= MAX_EXACT else value


def _numeric_to_json(value: Value) -> Value:
    return None if value is None else str(value)


def _double_to_json(value: Value) -> Value:
    """Spells out NaN and the infinities, which JSON numbers cannot represent."""
    if value is None or math.isfinite(value):
        return value
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


def _bytea_to_json(value: Value) -> Value:
    return None if value is None else base64.b64encode(value).decode()


def _timestamptz_to_json(value: Value) -> Value:
    return time_to_json(value) if isinstance(value, datetime) else value  # infinity is a text


_OF_TYPE: dict[str, Callable[[Value], Value]] = {
    "BIGINT": _bigint_to_json,
    "NUMERIC": _numeric_to_json,
    "DOUBLE PRECISION": _double_to_json,
    "REAL": _double_to_json,
    "BYTEA": _bytea_to_json,
    "TIMESTAMPTZ": _timestamptz_to_json,
}
_OF_PYTHON: dict[type, Callable[[Value], Value]] = {
    int: _bigint_to_json, float: _double_to_json, bytes: _bytea_to_json, datetime: _timestamptz_to_json,
}  # fmt: skip
