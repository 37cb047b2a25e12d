"""Parses JSON strictly, checks a request against the types of its endpoint, and renders the reply.

The standard library parses, because msgspec accepts duplicate keys. msgspec then validates the result. Only if that
fails does slower code look for the field at fault and explain it.
"""

import json
import math
import re
import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import nullcontext
from typing import Any, NoReturn

import msgspec
from django.conf import settings
from django.http import QueryDict, UnreadablePostError
from django.utils.http import parse_header_parameters
from msgspec import inspect
from rest_framework.exceptions import UnsupportedMediaType
from rest_framework.negotiation import BaseContentNegotiation
from rest_framework.parsers import BaseParser
from rest_framework.renderers import BaseRenderer
from rest_framework.request import Request

from txstore.errors import BadRequest, NotFound, TooLarge
from txstore.once import once
from txstore.protocol import ids, json_numbers

LARGE_BODY_BYTES = 64 << 10
MAX_STRUCTURE_BYTES = 4 << 20  # of a body without the contents of its strings
INVALID = (msgspec.ValidationError, UnicodeError)
SURROGATE = re.compile(r"[\ud800-\udfff]")
# Error messages describe the types with these words.
KINDS = {
    inspect.BoolType: "true or false",
    inspect.DictType: "an object",
    inspect.FloatType: "a number",
    inspect.IntType: "an integer",
    inspect.ListType: "a list",
    inspect.NoneType: "null",
    inspect.StrType: "a text",
}

# Parsing megabytes holds the GIL for tens of milliseconds, so only two threads at a time may parse a large body.
_large_bodies = threading.BoundedSemaphore(2)
# `_fields(kind)` returns the fields of a Struct by their names in JSON.
_fields = once(lambda kind: {field.encode_name: field for field in msgspec.structs.fields(kind)})


class StrictJSONParser(BaseParser):
    """Parses the JSON of a request's body for DRF.

    It refuses large bodies, invalid UTF-8, duplicate keys, NaN, infinities and deep nesting.
    """

    media_type = "application/json"

    def parse(self, stream: Any, media_type: str | None = None, parser_context: Any = None) -> Any:
        body = _body_of(stream)
        try:
            with _large_bodies if len(body) > LARGE_BODY_BYTES else nullcontext():
                _check_structure(body)
                return _decoder.decode(body.decode())
        except UnicodeDecodeError as error:
            raise BadRequest("The body is not UTF-8.") from error
        except RecursionError as error:
            raise BadRequest("The body is nested too deeply.") from error
        except ValueError as error:
            raise BadRequest(f"The body is not JSON: {error}.") from error


def _check_structure(body: bytes) -> None:
    """Raises TooLarge if the body has over MAX_STRUCTURE_BYTES outside its strings.

    Millions of small values would hold up this server and a node, whereas a few long strings of the same size are
    cheap.
    """
    if len(body) > MAX_STRUCTURE_BYTES:
        # Without the escapes, each quote begins or ends a string, so every second part lies outside the strings.
        parts = body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', MAX_STRUCTURE_BYTES // 2)
        # `len(parts)` counts the quotes, so that millions of empty strings are refused too.
        if len(parts) + sum(map(len, parts[::2])) > MAX_STRUCTURE_BYTES:
            raise TooLarge(f"The body has over {MAX_STRUCTURE_BYTES} bytes outside its strings. Send fewer values.")


def _body_of(stream: Any) -> bytes:
    """Reads the whole body of a request. Raises TooLarge or BadRequest."""
    length = int(stream.META.get("CONTENT_LENGTH") or 0)
    if length > settings.MAX_BODY_BYTES:
        raise TooLarge(f"The body has {length} bytes; the limit is {settings.MAX_BODY_BYTES}.")
    try:
        body: bytes = stream.read()
    except UnreadablePostError as error:
        raise BadRequest("The body ended too early.") from error
    return body


class JSONRenderer(BaseRenderer):
    """Renders with msgspec, which is seven times as fast as DRF's renderer for a thousand rows."""

    media_type = "application/json"
    format = "json"
    charset = None

    def render(self, data: Any, accepted_media_type: str | None = None, renderer_context: Any = None) -> bytes:
        return b"" if data is None else json_numbers.encode_json(data)


class AlwaysJSON(BaseContentNegotiation):
    """Accepts only JSON in UTF-8, and answers in JSON whatever the Accept header says."""

    def select_parser(self, request: Request, parsers: Iterable[BaseParser]) -> BaseParser | None:
        kind, parameters = parse_header_parameters(request.content_type or "")
        charset = parameters.get("charset", "utf-8").lower()
        parser, *_ = parsers
        return parser if kind == parser.media_type and charset in ("utf-8", "utf8") else None

    def select_renderer(self, request: Request, renderers: Iterable[BaseRenderer], format_suffix: Any = None) -> Any:
        renderer, *_ = renderers
        return renderer, renderer.media_type


def read_body(data: Any, kind: Any) -> Any:
    """Returns parsed JSON as the Struct `kind`, or raises BadRequest or TooLarge.

    `kind` may also be a class that stands for one of several Structs, like `Transaction` in endpoints/transactions.py.
    It lists them in `variants`, and picks one in `choose(data)`.
    """
    if hasattr(kind, "variants"):
        kind = kind.choose(data)
    try:
        return msgspec.convert(data, kind)
    except INVALID as error:
        _explain(data, kind, "The request")
        raise BadRequest(f"The request is not valid: {error}.") from error


def read_file(request: Request, kind: Any) -> Any:
    """Returns the body as the File `kind`, or raises BadRequest, TooLarge or UnsupportedMediaType."""
    media_type = parse_header_parameters(request.content_type or "")[0]
    if media_type not in kind.media_types:
        raise UnsupportedMediaType(media_type, f"The Content-Type must be one of {', '.join(kind.media_types)}.")
    return kind(media_type, b"" if request.stream is None else _body_of(request.stream))


def read_query(query: QueryDict, kind: Any) -> Any:
    """Returns the query parameters as the Struct `kind`, or raises BadRequest."""
    fields = _fields(kind)
    data = {}
    for name, (text, *more) in query.lists():
        if name not in fields:
            raise BadRequest(f"The query parameter {name[:80]!r} is not known here.")
        if more:
            raise BadRequest(f"The query parameter {name!r} appears {len(more) + 1} times.")
        # A query string has only texts. One becomes a number or a boolean only if its field accepts that.
        literal = int(text) if re.fullmatch("[0-9]{1,19}", text) else {"true": True, "false": False}.get(text)
        data[name] = literal if literal is not None and _is_valid(literal, fields[name].type) else text
    return read_body(data, kind)


def read_path(value: Any, kind: Any, name: str) -> Any:
    """Returns a part of the path. If it does not fit `kind`, raises NotFound with the type's title or with `name`."""
    if not _is_valid(value, kind):
        raise NotFound(f"There is no {msgspec.json.schema(kind).get('title', name)} {str(value)[:80]!r}.")
    return value


def read_key(header: str | None) -> str:
    """Returns the Idempotency-Key in lower case, or "" if there is none. Raises BadRequest unless it is a UUID."""
    if header is None:
        return ""
    try:
        ids.key_of(header)
    except ValueError as error:
        raise BadRequest(f"The header Idempotency-Key is {header[:80]!r}: {error}.") from error
    return header.lower()


def check_text(text: str, what: str, statement: int) -> None:
    """Raises BadRequest if the text has a character that SQL cannot store.

    `what` names the text in the message, and `statement` is the index of its statement, or -1.
    """
    if "\0" in text:
        raise BadRequest(f"{what} contains a NUL character.", sqlstate="22021", statement=statement)
    if not text.isascii() and SURROGATE.search(text):
        raise BadRequest(f"{what} contains half a surrogate pair.", sqlstate="22021", statement=statement)


def _is_valid(value: Any, kind: Any) -> bool:
    try:
        msgspec.convert(value, kind)
    except INVALID:
        return False
    return True


def _explain(data: Any, kind: Any, what: str, statement: int = -1) -> None:
    """Raises an error that names the first field of `data` that does not fit the Struct `kind`.

    `what` names `data` in the message. If it finds no such field, it returns.
    """
    fields = _fields(kind)
    if not isinstance(data, dict):
        raise BadRequest(f"{what} must be a JSON object.", statement=statement)
    if unknown := [name for name in data if name not in fields]:
        raise BadRequest(f"{what} has a field that is not known: {unknown[0][:80]!r}.", statement=statement)
    for name, field in fields.items():
        fits = _is_valid(data[name], field.type) if name in data else not field.required
        if fits:
            continue
        value = data.get(name)
        expected = inspect.type_info(field.type)
        must_be = (getattr(expected, "extra", None) or {}).get("must_be")
        if isinstance(value, str) and not must_be:
            check_text(value, f'"{name}"', statement)
        if name == "statements" and isinstance(value, list):
            assert isinstance(expected, inspect.ListType)
            assert isinstance(expected.item_type, inspect.StructType)
            if expected.max_length is not None and len(value) > expected.max_length:
                raise TooLarge(f"The request has {len(value)} statements; the limit is {expected.max_length}.")
            for index, item in enumerate(value):
                if not _is_valid(item, expected.item_type.cls):
                    _explain(item, expected.item_type.cls, "A statement", index)
        raise BadRequest(f'"{name}" must be {must_be or _describe_type(expected)}.', statement=statement)


def _describe_type(expected: inspect.Type) -> str:
    """Returns the words that complete the message '"field" must be …'."""
    match expected:
        case inspect.Metadata():
            return _describe_type(expected.type)
        case inspect.UnionType():
            return " or ".join(map(_describe_type, expected.types))
        case inspect.LiteralType():
            return f"one of {', '.join(map(str, expected.values))}"
        case inspect.IntType(ge=int(), le=int()):
            return f"an integer from {expected.ge} to {expected.le}"
        case inspect.StrType(max_length=int()):
            return f"a text of {expected.min_length or 0} to {expected.max_length} characters"
        case inspect.StrType(min_length=1) | inspect.ListType(min_length=1):
            return f"{KINDS[type(expected)]} that is not empty"
    return KINDS.get(type(expected), "of the type that /api/docs/ shows")


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a JSON object for the decoder, and refuses a duplicate key."""
    members = dict(pairs)
    if len(members) != len(pairs):
        ((duplicate, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise BadRequest(f"The key {duplicate!r} appears twice in one object.")
    return members


def _float(text: str) -> Any:
    """Parses a JSON number with a fraction or an exponent, and refuses one that is too large for a double."""
    if math.isinf(float(text)):
        raise BadRequest(f"The number {text[:40]} is out of range.", sqlstate="22003")
    return json_numbers.parse_fraction(text)


def _integer(text: str) -> Any:
    """Parses a JSON integer, and refuses one of absurd length."""
    if len(text) > 1000:
        raise BadRequest("A number is out of range.", sqlstate="22003")
    return json_numbers.parse_integer(text)


def _constant(text: str) -> NoReturn:
    """Refuses NaN, Infinity and -Infinity, which Python's decoder would accept."""
    raise BadRequest(f"{text} is not JSON.")


_decoder = json.JSONDecoder(
    object_pairs_hook=_object, parse_float=_float, parse_int=_integer, parse_constant=_constant, strict=True
)
