"""Reads and writes the text, CSV and binary formats of COPY, as PostgreSQL's manual describes them.

*Left out*: FORCE_QUOTE, FORCE_NULL, FORCE_NOT_NULL, DEFAULT, ON_ERROR, and an ESCAPE that differs from QUOTE.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import AnyStr

from nodes.pgwire import messages
from nodes.pgwire.binary import BinaryCodecs
from nodes.pgwire.encodings import UTF8, Encoding
from nodes.pgwire.errors import sql_error
from nodes.pgwire.messages import Row
from txstore.errors import BadRequest

MALFORMED = "22P04"
MAX_FIELDS = 2_000  # no table has as many columns, so the rest of a line need not be split
END = b"\\."  # old clients end the data with this line

_SIGNATURE = b"PGCOPY\n\xff\r\n\0"
_LETTERS = {"\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t", "\v": "v"}
_BYTES = {letter.encode(): character.encode() for character, letter in _LETTERS.items()}
_ESCAPE = re.compile(rb"\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|(.))", re.S)


@dataclass
class CopyOptions:
    """An empty delimiter, and a `null` of None, stand for the format's default."""

    encoding: Encoding
    format: str = "text"
    delimiter: str = ""
    null: str | None = None
    quote: str = '"'
    has_header: bool = False
    freezes: bool = False


class CopyFormat(ABC):
    """`start` and `finish` enclose the written rows. `is_finished` says that the data has marked its own end."""

    start = b""
    finish = b""
    expects_header = False
    is_finished = False

    @abstractmethod
    def write(self, row: Row) -> bytes: ...

    @abstractmethod
    def read(self, data: bytearray, is_last: bool) -> list[Row]:
        """Removes the complete rows from `data`, and returns them. Raises BadRequest."""

    def _consume(self, data: bytearray, count: int) -> None:
        del data[:count]
        if self.is_finished:
            if data.strip(b"\r\n"):
                raise sql_error(MALFORMED, "received data after the marker that ends it")
            data.clear()


class _LineFormat(CopyFormat):
    """`line` matches one line, with its content as the first group."""

    def __init__(self, options: CopyOptions, delimiter: str, null: str, line: bytes) -> None:
        self._delimiter = options.delimiter or delimiter
        self._null = null if options.null is None else options.null
        self._line = re.compile(line, re.S)
        self.expects_header = options.has_header
        self._encoding = options.encoding
        self._special_bytes = [b"\\", b"\r", *([options.quote.encode()] if options.format == "csv" else [])]

    def _plain_fields(self, line: str) -> Row:
        """Splits a line that has no special characters."""
        texts: Row = list(line.split(self._delimiter, MAX_FIELDS))
        return [None if each == self._null else each for each in texts] if self._null in texts else texts

    def read(self, data: bytearray, is_last: bool) -> list[Row]:
        if is_last and data and not data.endswith(b"\n"):
            data += b"\n"
        rows = []
        at = 0
        text = bytes(data[: data.rfind(b"\n") + 1])
        if self._encoding.is_unicode and not (
            self.expects_header or self.is_finished or any(each in text for each in self._special_bytes)
        ):
            rows = [self._plain_fields(each) for each in UTF8.decode(text).split("\n")[:-1]]
            at = len(text)
        while not self.is_finished and (found := self._line.match(text, at)):
            at = found.end()
            line = found[1]
            self.is_finished = line == END
            if not self.expects_header and not self.is_finished:
                rows.append(self._fields(line if self._encoding.is_unicode else self._encoding.decode(line).encode()))
            self.expects_header = False
        self._consume(data, at)
        if is_last and data:
            raise sql_error(
                MALFORMED, "a line has a stray carriage return, or a quote or a backslash that nothing ends"
            )
        return rows

    @abstractmethod
    def _fields(self, line: bytes) -> Row: ...


class TextFormat(_LineFormat):
    def __init__(self, options: CopyOptions) -> None:
        super().__init__(options, "\t", "\\N", rb"((?:[^\\\r\n]++|\\.)*+)\r?\n")
        escapes = {self._delimiter: self._delimiter, "\\": "\\", **_LETTERS}
        self._escapes = str.maketrans({each: f"\\{letter}" for each, letter in escapes.items()})
        self._field = re.compile(rb"((?:[^\\%s]++|\\.)*+)%s" % ((re.escape(self._delimiter).encode(),) * 2), re.S)

    def write(self, row: Row) -> bytes:
        fields = [self._null if each is None else each.translate(self._escapes) for each in row]
        return self._encoding.encode(f"{self._delimiter.join(fields)}\n")

    def _fields(self, line: bytes) -> Row:
        if b"\\" not in line:
            return self._plain_fields(UTF8.decode(line))
        null = self._null.encode()
        fields = _split_fields(self._field, line + self._delimiter.encode())
        return [None if each == null else UTF8.decode(_ESCAPE.sub(_unescaped, each)) for each in fields]


def _split_fields(field: re.Pattern[AnyStr], line: AnyStr) -> list[AnyStr]:
    return [each[1] for each in islice(field.finditer(line), MAX_FIELDS)]


def _unescaped(found: re.Match[bytes]) -> bytes:
    if found[3] is not None:
        return _BYTES.get(found[3], found[3])
    return bytes([int(found[1], 8) & 0xFF if found[1] else int(found[2], 16)])


class CsvFormat(_LineFormat):
    def __init__(self, options: CopyOptions) -> None:
        self._quote = options.quote
        quote = re.escape(options.quote)
        super().__init__(options, ",", "", rf"((?>[^{quote}\r\n]++|{quote}[^{quote}]*+{quote})*+)\r?\n".encode())
        delimiter = re.escape(self._delimiter)
        self._special = re.compile(rf"[{quote}{delimiter}\r\n]|^\\\.$")
        self._field = re.compile(rf"((?>[^{quote}{delimiter}]++|{quote}[^{quote}]*+{quote})*+){delimiter}")
        self._quoted = re.compile(rf"{quote}((?:[^{quote}]++|{quote}{quote})*+){quote}")

    def write(self, row: Row) -> bytes:
        fields = [self._null if each is None else self._text(each) for each in row]
        return self._encoding.encode(f"{self._delimiter.join(fields)}\n")

    def _text(self, value: str) -> str:
        if value != self._null and not self._special.search(value):
            return value
        return self._quote + value.replace(self._quote, self._quote * 2) + self._quote

    def _fields(self, line: bytes) -> Row:
        fields = _split_fields(self._field, UTF8.decode(line) + self._delimiter)
        return [None if each == self._null else self._quoted.sub(self._unquoted, each) for each in fields]

    def _unquoted(self, found: re.Match[str]) -> str:
        return found[1].replace(self._quote * 2, self._quote)


class BinaryFormat(CopyFormat):
    start = _SIGNATURE + bytes(8)
    finish = b"\xff\xff"

    def __init__(self, oids: Sequence[int], codecs: BinaryCodecs) -> None:
        self._oids = oids
        self._codecs = codecs
        self._packers = [codecs.packer(each) for each in oids]
        self.expects_header = True

    def write(self, row: Row) -> bytes:
        cells = [None if each is None else pack(each) for pack, each in zip(self._packers, row, strict=True)]
        return len(cells).to_bytes(2, "big") + messages.cells(cells)

    def read(self, data: bytearray, is_last: bool) -> list[Row]:
        if self.expects_header:
            if not data.startswith(self.start):
                raise sql_error(MALFORMED, "COPY file signature not recognized")
            del data[: len(self.start)]
            self.expects_header = False
        rows = []
        fields = messages.MessageReader(bytes(data), MALFORMED)
        at = 0
        while not self.is_finished and at < len(data):
            try:
                count = fields.count()
                cells = [fields.cell() for _ in range(count)] if count == len(self._oids) else None
            except BadRequest:
                if is_last:
                    raise
                break
            at = fields.at
            self.is_finished = count == 0xFFFF
            if cells is not None:
                pairs = zip(self._oids, cells, strict=True)
                rows.append([None if cell is None else self._codecs.unpacked(oid, cell) for oid, cell in pairs])
            elif not self.is_finished:
                raise sql_error(MALFORMED, f"row field count is {count}, expected {len(self._oids)}")
        self._consume(data, at)
        return rows
