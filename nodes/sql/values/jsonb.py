"""Converts a JSONB parameter to the text that PostgreSQL prints for it, which is the form that the engine stores.

*Left out*: repeated keys, NUL, numbers that Python prints differently, and documents that may be deep.
"""

from __future__ import annotations

import json
from typing import Any

MAX_CONTAINERS = 200


def normalized(text: str) -> str | None:
    """Returns None if PostgreSQL must read the text, which includes every invalid one."""
    if "\\u0000" in text or text.count("[") + text.count("{") > MAX_CONTAINERS:
        return None
    try:
        found = _encode(_decode(text))
        found.encode()  # this refuses half of a surrogate pair
    except ValueError:
        return None
    return found


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(sorted(pairs, key=lambda pair: (len(pair[0].encode()), pair[0])))
    if len(found) < len(pairs):
        raise ValueError("a key is repeated")
    return found


def _fraction(text: str) -> float:
    if repr(float(text)) != text or "e" in text or text == "-0.0":
        raise ValueError("PostgreSQL prints other digits")
    return float(text)


_decode = json.JSONDecoder(object_pairs_hook=_object, parse_float=_fraction).decode
_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode
