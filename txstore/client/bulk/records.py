"""Reads CSV, JSON lines and dicts as records. A reader holds only one row at a time, and refuses a line longer than
MAX_LINE_BYTES.

Of CSV, it only finds where rows and fields end, and leaves their meaning to COPY.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from functools import partial
from typing import IO, Any, NamedTuple

import msgspec

from txstore.errors import BadRequest, TooLarge
from txstore.protocol.json_numbers import JsonFloat, encode_json
from txstore.protocol.limits import MAX_MESSAGE_BYTES

MAX_LINE_BYTES = MAX_MESSAGE_BYTES
MAX_COLUMNS = 1_000

_FIELD = re.compile(rb'((?:"[^"]*+")++|[^",\r]*+),')  # matches a CSV field and the comma after it
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Record(NamedTuple):
    """One row to load, which begins at `line`.

    `values` maps the names of columns to fields of CSV, with any quotes, or to values in JSON, which are `Raw`.
    """

    line: int
    values: Mapping[str, bytes | msgspec.Raw]


def parse_error(line: int, message: str) -> BadRequest:
    return BadRequest(message, sqlstate="22P04", detail={"line": line})


def from_csv(file: IO[bytes]) -> Iterator[Record]:
    """Yields the records of a CSV file, whose first line names the columns. Raises BadRequest or TooLarge, like all
    readers.
    """
    rows = _csv_rows(file)
    _, header = next(rows, (1, []))
    try:
        names = [field.decode().removeprefix('"').removesuffix('"').replace('""', '"') for field in header]
    except UnicodeDecodeError:
        raise parse_error(1, "the header is not UTF-8") from None
    if len(set(names)) < len(names):
        raise parse_error(1, "the header names a column twice")
    for line, fields in rows:
        if len(fields) == len(names):
            yield Record(line, dict(zip(names, fields, strict=True)))
        elif fields != [b""]:  # an empty line is skipped
            raise parse_error(line, f"the row has {len(fields)} fields, and the header has {len(names)}")


def _csv_rows(file: IO[bytes]) -> Iterator[tuple[int, list[bytes]]]:
    """Yields the number of each row's first line, and its fields. A row spans several lines if a quoted field does."""
    row = bytearray()
    first_line = 0
    is_quoted = False
    for number, line in _lines(file):
        first_line = first_line if is_quoted else number
        row += line
        # An odd number of quotes opens or closes a field. An escaped quote is doubled, so it changes nothing.
        is_quoted ^= line.count(b'"') % 2 == 1
        if not is_quoted:
            yield first_line, _fields(first_line, bytes(row).removesuffix(b"\n").removesuffix(b"\r"))
            row.clear()
        elif len(row) > MAX_LINE_BYTES:
            break
    if is_quoted:
        raise parse_error(first_line, "a quoted field does not end")


def _fields(line: int, row: bytes) -> list[bytes]:
    """Splits a row into its fields. It stops once there are more than any table has.

    It is stricter than COPY, which drops the quotes within a field. So COPY would make one row of two lines that each
    have a stray quote, as in `5" nail`. It would also drop a carriage return at the end of the field that it gets last.
    """
    if b'"' not in row and b"\r" not in row:
        return row.split(b",", MAX_COLUMNS)
    row += b","
    fields = list[bytes]()
    position = 0
    while position < len(row) and len(fields) <= MAX_COLUMNS:
        if (match := _FIELD.match(row, position)) is None:
            raise parse_error(line, "a field with a quote or a carriage return must be in quotes as a whole")
        fields.append(match[1])
        position = match.end()
    return fields


def from_json_lines(file: IO[bytes]) -> Iterator[Record]:
    """Yields a record for each line that is not blank. It passes the values on as they are, so that numbers keep all
    their digits.
    """
    for number, line in _lines(file):
        if not line.isspace():
            try:
                line.decode()  # only checks that the line is UTF-8
                yield Record(number, _decode_object(line))
            except (ValueError, RecursionError) as error:
                raise parse_error(number, f"the line is not a JSON object in UTF-8: {error}") from None


def _lines(file: IO[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yields each line with its number, from 1, and drops a byte order mark. Raises TooLarge for a line that is too
    long.
    """
    for number, line in enumerate(iter(partial(file.readline, MAX_LINE_BYTES + 1), b""), 1):
        if len(line) > MAX_LINE_BYTES:
            raise TooLarge(f"a line has at most {MAX_LINE_BYTES} bytes", detail={"line": number})
        yield number, line.removeprefix(b"\xef\xbb\xbf") if number == 1 else line


def from_dict(line: int, row: Mapping[str, Any]) -> Record:
    """Returns the record of a dict. Raises BadRequest if a value has no form in JSON."""
    try:
        return Record(line, _decode_object(encode_json(_to_json(row))))
    except (TypeError, ValueError, RecursionError) as error:
        raise parse_error(line, f"no column holds such a value: {error}") from None


def _to_json(value: Any) -> Any:
    """Replaces the values that JSON lacks, and that msgspec would not write as PostgreSQL reads them."""
    if value is None or isinstance(value, str | int | JsonFloat):
        return value
    if isinstance(value, Mapping):
        return {name: _to_json(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    if isinstance(value, bytes | bytearray | memoryview):
        return f"\\x{value.hex()}"
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value
