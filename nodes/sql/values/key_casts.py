"""Converts the keys of a join that casts between a text and an integer or a UUID, such as `object_id = id::text`.

Generic foreign keys, as in Django, Rails and Laravel, store the id of a row of any table as a text.

*Invariant*: the result has every value that PostgreSQL's cast gives, and every value whose cast is one of the texts.
It may have more, because it only decides which rows are read.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Sequence
from contextlib import suppress

from nodes.sql.schema import BIGINT, TEXT, UUID
from nodes.sql.values import types
from txstore.protocol.requests import Value

LONGEST_TEXT = 36  # of an integer or a UUID

_LEADING_ZEROS = re.compile(r"\A([+-]?)[0_]*(?=[0-9])")


def is_convertible(source: str, target: str) -> bool:
    """Returns whether one of the types is a text, and the other an integer or a UUID."""
    return {types.family(source), types.family(target)} in ({TEXT, BIGINT}, {TEXT, UUID})


def converted(values: Sequence[Value], target: str) -> list[Value]:
    """Returns the values as those of the type `target`, without NULL and without those that no such value has."""
    if types.family(target) == TEXT:
        return [str(value) for value in values if value is not None]
    keys: list[Value] = []
    for text in [value.strip() for value in values if isinstance(value, str)]:
        with suppress(ValueError):
            if target == UUID:
                keys.append(str(uuid.UUID(text)))
            elif -(1 << 63) <= (number := int(_LEADING_ZEROS.sub(r"\1", text), 0)) < 1 << 63:
                keys.append(number)
    return keys
