"""Reads and writes the text, CSV and binary formats of COPY, as PostgreSQL's manual describes them.

A row is a list of PostgreSQL's texts, with None for NULL. The jobs in conversions.py use these classes.

*Left out*: FORCE_QUOTE, FORCE_NULL, FORCE_NOT_NULL, ON_ERROR, and an ESCAPE that differs from QUOTE. Only the COPY of a
load takes DEFAULT.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice
from typing import AnyStr

from nodes.pgwire import messages
from nodes.pgwire.binary import BinaryCodecs
from nodes.pgwire.encodings import UTF8, Encoding
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from txstore.errors import BadRequest

MALFORMED = "22P04"  # bad_copy_file_format
MAX_FIELDS = 2_000  # no table has as many columns, so the rest of a line need not be split
END = b"\\."  # old clients end the data of the text format with this line; in CSV, it is a value
DEFAULT = "\0"  # this stands in a row for the column's default; no text of PostgreSQL has that character

_SIGNATURE = b"PGCOPY\n\xff\r\n\0"
# The text format writes these characters as a backslash and a letter. _BYTES is the reverse mapping.
_LETTERS = {"\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t", "\v": "v"}
_BYTES = {letter.encode(): character.encode() for character, letter in _LETTERS.items()}
_ESCAPE = re.compile(rb"\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|(.))", re.S)


class CopyFormatName(StrEnum):
    """The FORMAT option of COPY."""

    TEXT = "text"
    CSV = "csv"
    BINARY = "binary"


@dataclass
class CopyOptions:
    """The options of a COPY statement. An empty `delimiter`, and a `null` of None, stand for the format's default."""

    encoding: Encoding
    format: CopyFormatName = CopyFormatName.TEXT
    delimiter: str = ""
    null: str | None = None
    quote: str = '"'
    has_header: bool = False
    freezes: bool = False
    default: str | None = None


class CopyFormat(ABC):
    """Reads and writes the rows of one COPY in one of the formats.

    The bytes `start` and `finish` enclose the written rows. While reading, `expects_header` says that the header has
    not come yet, and `is_finished` says that the data has marked its own end.
    """

    start = b""
    finish = b""
    expects_header = False
    is_finished = False

    @abstractmethod
    def write(self, row: Row) -> bytes:
        """Returns the bytes of one row."""

    @abstractmethod
    def read(self, data: bytearray, is_last: bool) -> list[Row]:
        """Removes the complete rows from `data`, and returns them. Raises BadRequest.

        If the data `is_last`, no more will follow, so an unfinished row is an error. Only its line end may be missing.
        """

    def _consume(self, data: bytearray, count: int) -> None:
        """Removes `count` bytes that were read. Only line ends may follow the marker that ends the data."""
        del data[:count]
        if self.is_finished:
            if data.strip(b"\r\n"):
                raise sql_error(MALFORMED, "received data after the marker that ends it")
            data.clear()


class _LineFormat(CopyFormat):
    """The common part of the text and the CSV format, in which each row is a line.

    `delimiter` and `null` are the format's defaults. The pattern `line` matches one line, with its content as the first
    group. A line that equals `end` ends the data.
    """

    def __init__(self, options: CopyOptions, delimiter: str, null: str, line: bytes, end: bytes | None = None) -> None:
        self._end = end
        self._delimiter = options.delimiter or delimiter
        self._null = null if options.null is None else options.null
        self._line = re.compile(line, re.S)
        self.expects_header = options.has_header
        self._encoding = options.encoding
        self._splits_plain_lines = options.encoding.is_unicode and options.default is None
        self._special_bytes = [
            b"\\",
            b"\r",
            *([options.quote.encode()] if options.format == CopyFormatName.CSV else []),
        ]

    def _plain_fields(self, line: str) -> Row:
        """Splits a line that has no special characters."""
        texts: Row = list(line.split(self._delimiter, MAX_FIELDS))
        return [None if text == self._null else text for text in texts] if self._null in texts else texts

    def read(self, data: bytearray, is_last: bool) -> list[Row]:
        if is_last and data and not data.endswith(b"\n"):
            data += b"\n"
        rows = []
        position = 0
        text = bytes(data[: data.rfind(b"\n") + 1])
        # Lines without escapes, quotes or carriage returns can all be split at once, without the pattern.
        if self._splits_plain_lines and not (
            self.expects_header or self.is_finished or any(special in text for special in self._special_bytes)
        ):
            rows = [self._plain_fields(plain_line) for plain_line in UTF8.decode(text).split("\n")[:-1]]
            position = len(text)
        while not self.is_finished and (match := self._line.match(text, position)):
            position = match.end()
            line = match[1]
            self.is_finished = line == self._end
            if not self.expects_header and not self.is_finished:
                rows.append(self._fields(line if self._encoding.is_unicode else self._encoding.decode(line).encode()))
            self.expects_header = False
        self._consume(data, position)
        if is_last and data:
            raise sql_error(
                MALFORMED, "a line has a stray carriage return, or a quote or a backslash that nothing ends"
            )
        return rows

    @abstractmethod
    def _fields(self, line: bytes) -> Row:
        """Returns the values of one line, which is in UTF-8 and has no line end."""


class TextFormat(_LineFormat):
    r"""COPY's default format: tabs separate the values, `\N` is NULL, and a backslash escapes special characters."""

    def __init__(self, options: CopyOptions) -> None:
        super().__init__(options, "\t", "\\N", rb"((?:[^\\\r\n]++|\\.)*+)\r?\n", END)
        escapes = {self._delimiter: self._delimiter, "\\": "\\", **_LETTERS}
        self._escapes = str.maketrans({character: f"\\{letter}" for character, letter in escapes.items()})
        self._field = re.compile(rb"((?:[^\\%s]++|\\.)*+)%s" % ((re.escape(self._delimiter).encode(),) * 2), re.S)

    def write(self, row: Row) -> bytes:
        fields = [self._null if value is None else value.translate(self._escapes) for value in row]
        return self._encoding.encode(f"{self._delimiter.join(fields)}\n")

    def _fields(self, line: bytes) -> Row:
        if b"\\" not in line:
            return self._plain_fields(UTF8.decode(line))
        null = self._null.encode()
        fields = _split_fields(self._field, line + self._delimiter.encode())
        return [None if field == null else UTF8.decode(_ESCAPE.sub(_unescaped, field)) for field in fields]


def _split_fields[AnyStr: (bytes, str)](field: re.Pattern[AnyStr], line: AnyStr) -> list[AnyStr]:
    """Returns the fields of a line in which a delimiter follows each field, even the last."""
    return [match[1] for match in islice(field.finditer(line), MAX_FIELDS)]


def _unescaped(match: re.Match[bytes]) -> bytes:
    """Returns the byte for a match of _ESCAPE, whose groups are an octal code, a hexadecimal code, and a character."""
    if match[3] is not None:
        return _BYTES.get(match[3], match[3])
    return bytes([int(match[1], 8) & 0xFF if match[1] else int(match[2], 16)])


class CsvFormat(_LineFormat):
    """The CSV format: values with special characters are in quotes, and by default an empty field is NULL."""

    def __init__(self, options: CopyOptions) -> None:
        self._quote = options.quote
        self._default = options.default
        quote = re.escape(options.quote)
        super().__init__(options, ",", "", rf"((?>[^{quote}\r\n]++|{quote}[^{quote}]*+{quote})*+)\r?\n".encode())
        delimiter = re.escape(self._delimiter)
        self._special = re.compile(rf"[{quote}{delimiter}\r\n]|^\\\.$")
        self._field = re.compile(rf"((?>[^{quote}{delimiter}]++|{quote}[^{quote}]*+{quote})*+){delimiter}")
        self._quoted = re.compile(rf"{quote}((?:[^{quote}]++|{quote}{quote})*+){quote}")

    def write(self, row: Row) -> bytes:
        fields = [self._null if value is None else self._text(value) for value in row]
        return self._encoding.encode(f"{self._delimiter.join(fields)}\n")

    def _text(self, value: str) -> str:
        """Returns the value as a field, in quotes if it has a special character or looks like NULL or END."""
        if value != self._null and not self._special.search(value):
            return value
        return self._quote + value.replace(self._quote, self._quote * 2) + self._quote

    def _fields(self, line: bytes) -> Row:
        fields = _split_fields(self._field, UTF8.decode(line) + self._delimiter)
        row = [None if field == self._null else self._quoted.sub(self._unquoted, field) for field in fields]
        if self._default is None:
            return row
        if b"\0" in line:
            raise sql_error("22021", 'invalid byte sequence for encoding "UTF8": 0x00')
        return [DEFAULT if field == self._default else value for field, value in zip(fields, row, strict=True)]

    def _unquoted(self, match: re.Match[str]) -> str:
        return match[1].replace(self._quote * 2, self._quote)


class BinaryFormat(CopyFormat):
    """The binary format: after a header, each row has the number of its values, and then each value after its length.

    `oids` are the types of the columns.
    """

    start = _SIGNATURE + bytes(8)  # no flags are set, and the header has no extension
    finish = b"\xff\xff"  # -1 in place of a row's number of values

    def __init__(self, oids: Sequence[int], codecs: BinaryCodecs) -> None:
        self._oids = oids
        self._codecs = codecs
        self._packers = [codecs.packer(oid) for oid in oids]
        self.expects_header = True

    def write(self, row: Row) -> bytes:
        cells = [None if text is None else pack(text) for pack, text in zip(self._packers, row, strict=True)]
        return len(cells).to_bytes(2, "big") + messages.cells(cells)

    def read(self, data: bytearray, is_last: bool) -> list[Row]:
        if self.expects_header:
            if not data.startswith(self.start):
                raise sql_error(MALFORMED, "COPY file signature not recognized")
            del data[: len(self.start)]
            self.expects_header = False
        rows = []
        fields = messages.MessageReader(bytes(data), MALFORMED)
        consumed = 0
        while not self.is_finished and consumed < len(data):
            try:
                count = fields.count()
                cells = [fields.cell() for _ in range(count)] if count == len(self._oids) else None
            except BadRequest:
                if is_last:
                    raise
                break  # the rest of the row comes with the next piece
            consumed = fields.at
            self.is_finished = count == 0xFFFF  # see `finish`
            if cells is not None:
                pairs = zip(self._oids, cells, strict=True)
                rows.append([None if cell is None else self._codecs.unpacked(oid, cell) for oid, cell in pairs])
            elif not self.is_finished:
                raise sql_error(MALFORMED, f"row field count is {count}, expected {len(self._oids)}")
        self._consume(data, consumed)
        return rows
