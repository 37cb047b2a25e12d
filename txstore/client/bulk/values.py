"""Turns a value in JSON into a field of CSV, which has PostgreSQL's text for it.

A string is the value's text. A list is an array, and an object a composite value, if the column's type is one.
"""

from __future__ import annotations

from msgspec import Raw, json

from txstore.client.bulk.layout import ELEMENT, JSON_TYPES, TypeParts

_decode_string = json.Decoder(str).decode
_decode_list = json.Decoder(list[Raw]).decode
_decode_object = json.Decoder(dict[str, Raw]).decode


def field_of(value: str, type: str, parts: TypeParts) -> str:
    """Returns the field for a string, a list or an object, as a value of the base type `type`. Raises ValueError."""
    return quoted(_text(value.encode(), type, parts).decode())


def quoted(text: str) -> str:
    return f'"{text.replace('"', '""')}"'


def _text(value: bytes, type: str, parts: TypeParts) -> bytes:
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
    given = _decode_object(value)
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
    text = value if type in JSON_TYPES else _text(value, type, parts)
    return b'"%b"' % text.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
