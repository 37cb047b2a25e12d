"""Converts a JSONB parameter to the text that PostgreSQL prints for it, which is the form that the engine stores.

*Left out*: repeated keys, NUL, numbers that Python prints differently, and documents with many containers.
"""

from __future__ import annotations

import json
from typing import Any

MAX_CONTAINERS = 200  # a document with more arrays and objects may be nested too deeply


def normalized(text: str) -> str | None:
    """Returns PostgreSQL's text for the document, or None if only PostgreSQL can read it. An invalid text gives None
    too.
    """
    if "\\u0000" in text or text.count("[") + text.count("{") > MAX_CONTAINERS:
        return None
    try:
        printed = _encode(_decode(text))
        printed.encode()  # this refuses half of a surrogate pair
    except ValueError:
        return None
    return printed


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Orders the keys of an object as JSONB does: by their length in bytes, and then by their text."""
    members = dict(sorted(pairs, key=lambda pair: (len(pair[0].encode()), pair[0])))
    if len(members) < len(pairs):
        raise ValueError("a key is repeated")
    return members


def _fraction(text: str) -> float:
    """Reads a number with a fraction, if Python and PostgreSQL both print it as it is written. Raises ValueError
    otherwise.
    """
    if repr(float(text)) != text or "e" in text or text == "-0.0":
        raise ValueError("PostgreSQL prints other digits")
    return float(text)


_decode = json.JSONDecoder(object_pairs_hook=_object, parse_float=_fraction).decode
_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode
