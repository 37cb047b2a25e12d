"""Turns a value in JSON into a field of CSV, which has PostgreSQL's text for it, and finds the parts of such a text.

A string is the value's text. A list is an array, and an object a composite value, if the column's type is one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from msgspec import Raw, json

from txstore.client.bulk.layout import ELEMENT, JSON_TYPES, TypeParts
from txstore.client.bulk.records import decode_object

_decode_string = json.Decoder(str).decode
_decode_list = json.Decoder(list[Raw]).decode
# These match an element of an array's text, a field of a composite's text with its comma, and the quoting in either.
_ELEMENT = re.compile(r'(?:"(?:[^"\\]|\\.)*+"|\\.|[^{},"\\])++', re.DOTALL)
_FIELD = re.compile(r'((?:"(?:[^"\\]|\\.)*+"|\\.|[^,"\\])*+),', re.DOTALL)
_QUOTING = re.compile(r'\\(.)|"(")|"', re.DOTALL)


def quoted(text: str) -> str:
    return f'"{text.replace('"', '""')}"'


def parts_in(text: str, type: str, parts: TypeParts, wanted: Collection[str]) -> Iterator[str]:
    """Yields the texts of the elements and fields, at any depth, that have one of the `wanted` types.

    `text` is a value of the base type `type`. If it is malformed, PostgreSQL refuses it later.
    """
    if type in wanted:
        yield text
    elif ELEMENT in parts.get(type, ()):
        for element in _ELEMENT.findall(text):
            yield from parts_in(_QUOTING.sub(r"\1\2", element), parts[type][ELEMENT], parts, wanted)
    elif type in parts:
        rest = text.strip()[1:-1] + ","
        position = 0
        for field_type in parts[type].values():
            if (field := _FIELD.match(rest, position)) is None:
                return
            position = field.end()
            yield from parts_in(_QUOTING.sub(r"\1\2", field[1]), field_type, parts, wanted)


def text_of(value: bytes, type: str, parts: TypeParts) -> bytes:
    """Returns PostgreSQL's text for any JSON, as a value of the base type `type`. Raises ValueError."""
    if value.startswith(b'"'):
        return _decode_string(value).encode()
    if value.startswith(b"[") and ELEMENT in parts.get(type, ()):
        return _array_text(value, parts[type][ELEMENT], parts)
    if value.startswith(b"{") and type in parts and ELEMENT not in parts[type]:
        return _composite_text(value, type, parts)
    return value


def _array_text(value: bytes, element_type: str, parts: TypeParts) -> bytes:
    """Returns the text of an array. A list of lists has another dimension."""
    elements = [bytes(element) for element in _decode_list(value)]
    if elements and all(element.startswith(b"[") for element in elements):
        texts = [_array_text(element, element_type, parts) for element in elements]
    else:
        texts = [_part_text(element, element_type, parts) for element in elements]
    delimiter = b";" if element_type == "box" else b","
    return b"{%b}" % delimiter.join(texts)


def _composite_text(value: bytes, type: str, parts: TypeParts) -> bytes:
    """Returns the text of a composite value. The fields that the object lacks are NULL."""
    given = decode_object(value)
    if unknown := [name for name in given if name not in parts[type]]:
        raise ValueError(f"the type {type} has no field {unknown[0]!r:.80}")
    texts = []
    for name, field_type in parts[type].items():
        field = bytes(given.get(name, b"null"))
        texts.append(b"" if field == b"null" else _part_text(field, field_type, parts))
    return b"(%b)" % b",".join(texts)


def _part_text(value: bytes, type: str, parts: TypeParts) -> bytes:
    """Returns an element or a field, as it stands within the text of the whole. There, JSON keeps its strings."""
    if not value.startswith((b'"', b"[", b"{")):
        return value  # an array spells numbers, booleans and null as JSON does
    text = value if type in JSON_TYPES else text_of(value, type, parts)
    return b'"%b"' % text.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
