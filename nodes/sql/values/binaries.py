"""Parses and formats BYTEA and UUID as PostgreSQL does. A NULL argument gives NULL.

The engine stores a BYTEA as a blob, and a UUID as its canonical lower-case text, which sorts like its 16 bytes.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable
from typing import Any

from nodes.sql.values.semantics import SqlError
from txstore.errors import BadRequest

_HEX_PAIRS = re.compile(r"(?:[0-9a-fA-F]{256}|[0-9a-fA-F]{2}|[ \t\n\r])*+")  # long runs are faster
_ESCAPES = re.compile(rb"\\(\\|[0-3][0-7]{2})?")
_UUID = re.compile(r"(?:[0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}")


def text_to_bytes(text: str | None) -> bytes | None:
    """Parses hex digits after `\\x`, or else text with `\\\\` and octal escapes. Raises 22P02 or 22023."""
    if text is None:
        return None
    if not text.startswith("\\x"):
        return _ESCAPES.sub(_unescaped, text.encode())
    digits = text[2:]
    if _HEX_PAIRS.fullmatch(digits) is None:
        invalid = re.search(r"[^0-9a-fA-F \t\n\r]", digits)
        if invalid is not None:
            raise SqlError("22023", f'invalid hexadecimal digit: "{invalid[0]}"')
        raise SqlError("22023", "invalid hexadecimal data: odd number of digits")
    return bytes.fromhex(digits)


def _unescaped(escape: re.Match[bytes]) -> bytes:
    if escape[1] is None:
        raise SqlError("22P02", "invalid input syntax for type bytea")
    return b"\\" if escape[1] == b"\\" else bytes([int(escape[1], 8)])


def bytes_to_text(value: bytes | None) -> str | None:
    return None if value is None else "\\x" + value.hex()


def from_base64(text: str) -> bytes:
    """Decodes bytes that came as JSON. Raises BadRequest (22P02)."""
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError) as error:
        raise BadRequest(f"a parameter of type bytea takes base64: {error}", sqlstate="22P02") from error


def text_to_uuid(text: str | None) -> str | None:
    """Parses 32 hex digits, with optional braces and an optional hyphen after every four. Raises 22P02."""
    if text is None:
        return None
    inner = text[1:-1] if text[:1] == "{" and text[-1:] == "}" else text
    if _UUID.fullmatch(inner) is None:
        raise SqlError("22P02", f'invalid input syntax for type uuid: "{text}"')
    digits = inner.replace("-", "").lower()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def joined(left: bytes | None, right: bytes | None) -> bytes | None:
    """Concatenates blobs. SQLite's own || would return text."""
    return None if left is None or right is None else left + right


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {"pg_bytes_joined": (2, joined)}
