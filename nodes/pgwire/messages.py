"""Reads and writes the messages of PostgreSQL's protocol 3.0.

A message has one byte for its type, four for its length, and a body. A *cell* is the bytes of one value, or None for
NULL. The functions that are named after a message return its bytes.

The source is the chapter "Message Formats" of PostgreSQL's manual.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache

from nodes.pgwire import types
from nodes.pgwire.encodings import UTF8, Encoding
from nodes.pgwire.errors import sql_error
from txstore.protocol.requests import Column

Cells = list[bytes | None]
Row = list[str | None]  # PostgreSQL's text of each value, or None for NULL

# These are the types of the messages that a client sends.
QUERY = b"Q"
PARSE = b"P"
BIND = b"B"
DESCRIBE = b"D"
EXECUTE = b"E"
CLOSE = b"C"
FLUSH = b"H"
SYNC = b"S"
TERMINATE = b"X"

_NULL = b"\xff\xff\xff\xff"  # the length -1


class MessageReader:
    """Reads the fields of a message's body or of a binary value, one after the other.

    `at` is the offset of the next field. The methods raise BadRequest with `sqlstate` if the bytes are malformed.
    """

    __slots__ = ("at", "_body", "_encoding", "_sqlstate")

    def __init__(self, body: bytes, sqlstate: str = "08P01", encoding: Encoding = UTF8) -> None:
        self._body = body
        self.at = 0
        self._sqlstate = sqlstate
        self._encoding = encoding

    def take(self, count: int) -> bytes:
        """Reads `count` bytes."""
        if not 0 <= count <= len(self._body) - self.at:
            raise sql_error(self._sqlstate, "insufficient data left in message")
        self.at += count
        return self._body[self.at - count : self.at]

    def count(self) -> int:
        """Reads an unsigned integer of 16 bits."""
        data = self.take(2)
        return data[0] << 8 | data[1]

    def integer(self) -> int:
        """Reads a signed integer of 32 bits."""
        data = self.take(4)  # mypyc compiles these operators, but would have to call `int.from_bytes`
        unsigned = data[0] << 24 | data[1] << 16 | data[2] << 8 | data[3]
        return unsigned - (1 << 32) if unsigned >> 31 else unsigned

    def numbers(self, code: str) -> list[int]:
        """Reads a count, and so many numbers of the type that has this `code` in the module struct."""
        if not (count := self.count()):
            return []
        if count == 1 and code == "H":  # a shortcut for a single format code
            return [self.count()]
        layout = f">{count}{code}"
        return list(struct.unpack(layout, self.take(struct.calcsize(layout))))

    def string(self) -> str:
        """Reads a text that ends with NUL."""
        # If there is no NUL, the length is negative, and `take` raises the error.
        length = self._body.find(0, self.at) + 1 - self.at or -1
        data = self.take(length)[:-1]
        return data.decode() if data.isascii() else self._encoding.decode(data)

    def cell(self) -> bytes | None:
        """Reads a length, and so many bytes. Returns None for NULL."""
        length = self.integer()
        return None if length == -1 else self.take(length)

    def end(self) -> None:
        """Checks that nothing is left."""
        if self.at < len(self._body):
            raise sql_error(self._sqlstate, "invalid message format")


def framed(kind: bytes, body: bytes = b"") -> bytes:
    """Returns a whole message of the type `kind`. Its length counts itself, but not the type."""
    return kind + (len(body) + 4).to_bytes(4, "big") + body


def strings(*texts: str, encoding: Encoding = UTF8) -> bytes:
    """Returns the texts, each ended by NUL. A NUL within a text is dropped, and a character that the encoding lacks
    becomes a question mark.
    """
    return b"".join([text.replace("\0", "").encode(encoding.codec, "replace") + b"\0" for text in texts])


# These are the server's messages that have no body.
PARSE_COMPLETE = framed(b"1")
BIND_COMPLETE = framed(b"2")
CLOSE_COMPLETE = framed(b"3")
NO_DATA = framed(b"n")
PORTAL_SUSPENDED = framed(b"s")
EMPTY_QUERY = framed(b"I")
COPY_DONE = framed(b"c")


def authentication(step: int, data: bytes = b"") -> bytes:
    """Returns the Authentication message with the code `step`, such as 0 for AuthenticationOk."""
    return framed(b"R", step.to_bytes(4, "big") + data)


def error_response(fields: dict[str, str], kind: bytes = b"E", encoding: Encoding = UTF8) -> bytes:
    """Returns ErrorResponse with these fields, which are keyed by their letters. Empty fields are left out."""
    return framed(kind, strings(*[letter + text for letter, text in fields.items() if text], "", encoding=encoding))


def notice_response(fields: dict[str, str], encoding: Encoding = UTF8) -> bytes:
    return error_response(fields, b"N", encoding)


def notification(sender: int, channel: str, payload: str) -> bytes:
    """Returns NotificationResponse in UTF-8. `sender` is the pid of the session that has notified."""
    return framed(b"A", sender.to_bytes(4, "big") + strings(channel, payload))


def notification_in(encoding: Encoding, message: bytes) -> bytes:
    """Converts a message that `notification` has returned to a client's encoding. Raises BadRequest if that lacks a
    character.
    """
    if encoding.is_unicode:
        return message
    # After five bytes of header come four for the sender, and then the two texts.
    return framed(b"A", message[5:9] + encoding.encode(message[9:].decode()))


def parameter_description(oids: Sequence[int]) -> bytes:
    return framed(b"t", struct.pack(f">H{len(oids)}I", len(oids), *oids))


def row_description(columns: Sequence[Column] | None, formats: Sequence[int], encoding: Encoding) -> bytes:
    """Returns RowDescription, or NoData for a statement that returns no rows. Raises BadRequest if the encoding lacks a
    character of a name.
    """
    if columns is None:
        return NO_DATA
    fields = [_field(column, formats[index], encoding) for index, column in enumerate(columns)]
    return framed(b"T", len(columns).to_bytes(2, "big") + b"".join(fields))


@lru_cache(maxsize=4_096)
def _field(column: Column, format: int, encoding: Encoding) -> bytes:
    """Returns the part of RowDescription that describes one column."""
    oid = types.oid_of(column)
    # The two zeros say that the column belongs to no table. A size of -1 means a variable length.
    details = struct.pack(">IHIhiH", 0, 0, oid, types.SIZES.get(oid, -1), column.modifier, format)
    return encoding.encode(column.name) + b"\0" + details


def cells(values: Sequence[bytes | None]) -> bytes:
    """Returns each value after its length."""
    return b"".join([_NULL if value is None else len(value).to_bytes(4, "big") + value for value in values])


def data_row(values: Cells) -> bytes:
    return framed(b"D", len(values).to_bytes(2, "big") + cells(values))


def copy_response(kind: bytes, is_binary: bool, width: int) -> bytes:
    """Returns CopyInResponse if `kind` is G, or CopyOutResponse if it is H, for rows of `width` columns."""
    return framed(kind, struct.pack(f">BH{width}H", is_binary, width, *[is_binary] * width))


def text_rows(rows: list[Row], encoding: Encoding) -> bytes:
    """Returns a DataRow in the text format for each row. Raises BadRequest if the encoding lacks a character."""
    if encoding is UTF8:
        return b"".join([data_row([None if text is None else text.encode() for text in row]) for row in rows])
    return b"".join([data_row([None if text is None else encoding.encode(text) for text in row]) for row in rows])


class Bind:
    """Holds the fields of a Bind message."""

    def __init__(self, fields: MessageReader) -> None:
        self.portal = fields.string()
        self.statement = fields.string()
        self.parameter_formats = fields.numbers("H")
        self.cells = [fields.cell() for _ in range(fields.count())]
        self.result_formats = fields.numbers("H")
        fields.end()
