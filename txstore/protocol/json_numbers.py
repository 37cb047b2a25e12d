"""Keeps the digits of the JSON numbers that a float or an integer of 64 bits would change, such as 1.10 or 10^30.

In messages and within the nodes, such a number is a MessagePack extension with its text. Programs get a `JsonFloat` or
a `JsonInteger`, with which they can compute as usual, and which keep their digits if they are sent back.
"""

from __future__ import annotations

import re
from typing import Any, Self

import msgspec
from msgspec.msgpack import Ext

EXTENSION_CODE = 1
MAX_INTEGER_DIGITS = 4_000  # Python refuses to convert much longer integers, so such a number becomes a `JsonFloat`

_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*+)(?:\.[0-9]++)?(?:[eE][-+]?[0-9]++)?")


class JsonFloat(float):
    """A float that remembers the digits of a JSON number, in `text`. Raises ValueError unless that is one."""

    __slots__ = ("text",)
    text: str

    def __new__(cls, text: str) -> Self:
        if not _NUMBER.fullmatch(text):
            raise ValueError(f"{text!r:.80} is not a JSON number")
        number = super().__new__(cls, text)
        number.text = text
        return number

    def __repr__(self) -> str:
        return self.text

    def __reduce__(self) -> tuple[type[Self], tuple[str]]:
        return type(self), (self.text,)


class JsonInteger(int):
    """An integer of over 64 bits within a JSON value."""

    __slots__ = ()


def parse_fraction(text: str) -> float | Ext:
    """Reads a JSON number with a fraction or an exponent. It returns a float only if that prints the same digits."""
    number = float(text)
    return number if repr(number) == text else Ext(EXTENSION_CODE, text.encode())


def parse_integer(text: str) -> int | Ext:
    """Reads a JSON integer. It returns an int only if MessagePack can carry that."""
    if len(text) <= 20 and -(1 << 63) <= (number := int(text)) < 1 << 64:
        return number
    return Ext(EXTENSION_CODE, text.encode())


def is_number(extension: Ext) -> bool:
    """Returns whether an extension in a client's message is a number."""
    return extension.code == EXTENSION_CODE and _NUMBER.fullmatch(str(extension.data, "latin-1")) is not None


def text_of(number: Ext) -> str:
    return str(number.data, "ascii")


def for_message(number: JsonFloat | JsonInteger) -> Ext:
    return Ext(EXTENSION_CODE, repr(number).encode())


def for_program(code: int, data: memoryview) -> JsonFloat | JsonInteger:
    """Converts a number in a message. This is the `ext_hook` of a client's decoder."""
    text = str(data, "ascii")
    return JsonInteger(text) if len(text) <= MAX_INTEGER_DIGITS and text.lstrip("-").isdecimal() else JsonFloat(text)


def _raw(value: Any) -> msgspec.Raw:
    if isinstance(value, Ext):
        return msgspec.Raw(text_of(value).encode())
    if isinstance(value, JsonFloat | JsonInteger):
        return msgspec.Raw(repr(value).encode())
    raise TypeError(f"JSON has no value of the type {type(value).__name__}")


encode_json = msgspec.json.Encoder(enc_hook=_raw).encode
"""Works like `msgspec.json.encode`, and also writes the numbers of this module, in either form."""
