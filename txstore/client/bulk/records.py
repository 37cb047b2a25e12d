"""Reads CSV, JSON lines and dicts as records. A reader never holds more than one line of MAX_LINE_BYTES.

Python's `csv` cannot tell an empty field (NULL) from `""` before version 3.12, so a pattern splits the fields.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import IO, Any, NamedTuple

import msgspec

from txstore.errors import BadRequest, TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES

MAX_LINE_BYTES = MAX_MESSAGE_BYTES
MAX_COLUMNS = 1_000

_FIELD = re.compile(r'"([^"]*+(?:""[^"]*+)*+)"(,|\Z)|([^",]*+)(,|\Z)')
_encode = msgspec.json.Encoder().encode
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Record(NamedTuple):
    """Holds a row that begins in `line` as a JSON object with the keys `names`."""

    line: int
    names: Collection[str]
    text: bytes


def parse_error(line: int, message: str) -> BadRequest:
    return BadRequest(message, sqlstate="22P04", detail={"line": line})


def from_csv(file: IO[bytes]) -> Iterator[Record]:
    """The first line names the columns. Raises BadRequest or TooLarge, like all readers."""
    rows = _csv_rows(file)
    _, header = next(rows, (1, []))
    names = [name or "" for name in header]
    if len(set(names)) < len(names):
        raise parse_error(1, "the header names a column twice")
    for line, fields in rows:
        if len(fields) == len(names):
            yield Record(line, names, _encode(dict(zip(names, fields, strict=True))))
        elif fields != [None]:
            raise parse_error(line, f"the row has {len(fields)} fields, and the header has {len(names)}")


def _csv_rows(file: IO[bytes]) -> Iterator[tuple[int, list[str | None]]]:
    row = bytearray()
    first = 0
    is_quoted = False
    for number, line in _lines(file):
        first = first if is_quoted else number
        row += line
        is_quoted ^= line.count(b'"') % 2 == 1
        if not is_quoted:
            yield first, _fields(first, row.removesuffix(b"\n").removesuffix(b"\r"))
            row.clear()
        elif len(row) > MAX_LINE_BYTES:
            break
    if is_quoted:
        raise parse_error(first, "a quoted field does not end")


def _fields(line: int, row: bytearray) -> list[str | None]:
    try:
        text = row.decode()
    except UnicodeDecodeError:
        raise parse_error(line, "the text is not UTF-8") from None
    if '"' not in text:
        return [field or None for field in text.split(",", MAX_COLUMNS)]
    fields = list[str | None]()
    at = 0
    while len(fields) <= MAX_COLUMNS and (match := _FIELD.match(text, at)):
        fields.append(match[3] or None if match[1] is None else match[1].replace('""', '"'))
        if not (match[2] or match[4]):
            return fields
        at = match.end()
    raise parse_error(line, "the row has too many fields, or a field with a quote is not quoted as a whole")


def from_json_lines(file: IO[bytes]) -> Iterator[Record]:
    """Passes the values on as they are, so that numbers keep all their digits."""
    for number, line in _lines(file):
        if not line.isspace():
            try:
                line.decode()
                yield Record(number, tuple(_decode_object(line)), line)
            except (ValueError, RecursionError) as error:
                raise parse_error(number, f"the line is not a JSON object in UTF-8: {error}") from None


def _lines(file: IO[bytes]) -> Iterator[tuple[int, bytes]]:
    for number, line in enumerate(iter(partial(file.readline, MAX_LINE_BYTES + 1), b""), 1):
        if len(line) > MAX_LINE_BYTES:
            raise TooLarge(f"a line has at most {MAX_LINE_BYTES} bytes", detail={"line": number})
        yield number, line.removeprefix(b"\xef\xbb\xbf") if number == 1 else line


def from_dict(line: int, row: Mapping[str, Any]) -> Record:
    try:
        return Record(line, tuple(row), _encode(_to_json(row)))
    except (TypeError, ValueError, RecursionError) as error:
        raise parse_error(line, f"no column holds such a value: {error}") from None


def _to_json(value: Any) -> Any:
    """Replaces the values that JSON lacks, and that msgspec would not write as PostgreSQL reads them."""
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, Mapping):
        return {name: _to_json(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(each) for each in value]
    if isinstance(value, bytes | bytearray | memoryview):
        return f"\\x{value.hex()}"
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value
