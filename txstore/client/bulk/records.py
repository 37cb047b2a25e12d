"""Defines the records that all readers yield, and reads JSON lines and dicts.

A reader holds only a few rows at a time, and refuses a line longer than MAX_LINE_CHARACTERS. It raises BadRequest or
TooLarge.
"""

from __future__ import annotations

import io
import math
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, suppress
from typing import IO, Any

import msgspec

from txstore.errors import BadRequest, TooLarge
from txstore.protocol.json_numbers import JsonFloat, encode_json
from txstore.protocol.limits import MAX_MESSAGE_BYTES

MAX_LINE_CHARACTERS = MAX_MESSAGE_BYTES
ENCODING_ADVICE = "name its encoding with --encoding, such as cp1252 or utf-16"

Field = str | msgspec.Raw | None
"""A value of a file: a text, a value in JSON, or None for NULL."""

_NAN_HINT = " (JSON has no NaN or Infinity: write null, or a string)"
decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class Record(msgspec.Struct, gc=False):
    """One row to load, which begins at `line`. It has one of the `values` for each of the columns with the `names`."""

    line: int
    names: tuple[str, ...]
    values: list[Field]


def parse_error(line: int, message: str, sqlstate: str = "22P04") -> BadRequest:
    """Returns the error for a line of a file. If an option settles it, `message` names that as the command does."""
    return BadRequest(message, sqlstate=sqlstate, detail={"line": line})


def unfit_value(line: int, error: Exception) -> BadRequest:
    return parse_error(line, f"no column holds such a value: {error}")


def lines_of(file: IO[bytes], encoding: str) -> Generator[str]:
    """Yields the file's lines, each with its line end of any kind. It drops a byte order mark."""
    text = io.TextIOWrapper(file, encoding, newline="")
    number = 1
    try:
        line = text.readline(MAX_LINE_CHARACTERS + 1).removeprefix("\ufeff")
        while line:
            if len(line) > MAX_LINE_CHARACTERS:
                raise TooLarge(f"a line has at most {MAX_LINE_CHARACTERS} characters", detail={"line": number})
            yield line
            number += 1
            line = text.readline(MAX_LINE_CHARACTERS + 1)
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):  # the decoder reads ahead of the lines
            number += error.object[: error.start].count(b"\n")
        raise parse_error(number, f"the file is not in {encoding}: {ENCODING_ADVICE}", "22021") from None
    finally:
        with suppress(ValueError):  # the file's owner has closed it already
            text.detach()


def from_json_lines(file: IO[bytes], encoding: str) -> Iterator[Record]:
    """Yields a record for each line that is not blank. It passes the values on as they are, so that numbers keep all
    their digits.
    """
    with closing(lines_of(file, encoding)) as lines:
        for number, line in enumerate(lines, 1):
            if not line.isspace():
                try:
                    row = decode_object(line)
                except (ValueError, RecursionError) as error:
                    hint = _NAN_HINT if "NaN" in line or "Inf" in line else ""
                    raise parse_error(number, f"the line is not a JSON object: {error}{hint}") from None
                yield Record(number, (*row,), [*row.values()])


def from_dict(line: int, row: Mapping[str, Any]) -> Record:
    """Returns the record of a dict. Raises BadRequest if a value has no form in JSON."""
    try:
        values = decode_object(encode_json(_to_json(row)))
    except (TypeError, ValueError, RecursionError) as error:
        raise unfit_value(line, error) from None
    return Record(line, tuple(values), list(values.values()))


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
