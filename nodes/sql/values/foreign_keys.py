"""Compares the values of a foreign key, which PostgreSQL does as values of the parent's type.

The engine stores most types as PostgreSQL's text, and equal values may have different texts, such as the intervals `1
day` and `24:00:00`. `key` gives them one form, and `compared` is the engine's SQL for that form.

*Invariant*: a child's value and a parent's value have the same `key` if and only if PostgreSQL finds them equal.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

from nodes.sql.schema import BIGINT, DATE, DOUBLE, NUMERIC, TEXT, TIMESTAMP
from nodes.sql.values import arrays, collations, datetimes, numerics, types
from nodes.sql.values.engine_literals import literal
from txstore.protocol.requests import Value

CHARACTER = "CHARACTER"

_STRING_OR_DECIMAL = re.compile(r'("(?:[^"\\]|\\.)*+")|\.\d++', re.S)
_INTERVAL_PART = re.compile(r"([+-]?\d+) (year|mon|day)|([+-]?)(\d+):(\d+):(\d+)\.?(\d*)")
_FIELD = re.compile(r'[(,](?:"((?:[^"]|"")*+)"|([^,)]*+))')
_LEXEME_OR_WEIGHTS = re.compile(r"('[^']*+')|:[*A-D]++")
_DAYS = {"year": 360, "mon": 30, "day": 1}  # PostgreSQL compares intervals with these lengths


def _without_zeros(text: str) -> str:
    """Drops the zeros at the end of all fractions in JSON or in a range."""
    return _STRING_OR_DECIMAL.sub(lambda match: match[1] or match[0].rstrip("0").rstrip("."), text)


def _length(interval: str) -> str:
    """Returns the length of an interval in microseconds. That is a text, because it may need over 64 bits."""
    total = 0
    for count, unit, sign, hours, minutes, seconds, fraction in _INTERVAL_PART.findall(interval):
        if unit:
            total += int(count) * _DAYS[unit] * datetimes.DAY
        else:
            total += int(f"{sign}{int(hours) * 3600 + int(minutes) * 60 + int(seconds)}{fraction.ljust(6, '0')}")
    return interval if interval in datetimes.INFINITE else str(total)


def _element(type: str, text: str) -> Value:
    """Returns the key of an array's element or a record's field, from its text. The float -0 equals 0."""
    return "0" if type in types.FLOATS and text == "-0" else key(type, type, text)


def _array(element: str, text: str) -> str:
    """Returns the key of an array whose elements have the type `element`. Its bounds, such as `[0:1]=`, count too."""
    return text[: text.index("{")] + arrays.to_text(arrays.parse(text, partial(_element, element)), str)


def _record(field_types: list[str], text: str) -> str:
    """Returns the key of a composite value, as a JSON list of the keys of its fields."""
    # The first group of a match is a quoted field, and the second a plain one, which is NULL if it is empty.
    fields = [
        match[2] or None if match[1] is None else match[1].replace('""', '"').replace("\\\\", "\\")
        for match in _FIELD.finditer(text)
    ]
    return json.dumps([field and _element(type, field) for type, field in zip(field_types, fields, strict=True)])


# These compute the key for each type whose equal values can have different texts. CHAR ignores spaces at its end, and
# TSQUERY ignores weights.
_KEYS: dict[str, Callable[[Any], Value]] = {
    CHARACTER: lambda text: text.rstrip(" "),
    NUMERIC: lambda value: numerics.key(str(value)),
    "INTERVAL": _length,
    "TSQUERY": lambda text: _LEXEME_OR_WEIGHTS.sub(r"\1", text),
    **dict.fromkeys(("JSONB", "NUMRANGE", "NUMMULTIRANGE"), _without_zeros),
}
_ARRAYS = tuple([f"{name}[]" for name in (*_KEYS, *types.FLOATS)])  # prefixes of the array types that need a key
# These pairs of a child's and a parent's family can be compared, besides equal ones.
_MIXED = (
    (TEXT, CHARACTER), (CHARACTER, TEXT), (BIGINT, NUMERIC), (BIGINT, DOUBLE), (DATE, TIMESTAMP), (TIMESTAMP, DATE),
    ("NAME", TEXT), ("BIT", "BIT VARYING"), ("BIT VARYING", "BIT"),
)  # fmt: skip


def can_compare(child: str, parent: str) -> bool:
    """Returns whether the shards can compare a child's column and a parent's column with these types."""
    return types.family(child) == types.family(parent) or (types.family(child), types.family(parent)) in _MIXED


def expand_type(type: str, field_types: Callable[[str], list[str]]) -> str:
    """Replaces the name of a composite type by a JSON list of its fields' types, because a shard does not know them.

    An array of the type `(a INT, b TEXT)` becomes `["INT", "TEXT"][]`. Other types keep their names.
    """
    if type.endswith("[]"):
        return f"{expand_type(type[:-2], field_types)}[]"
    fields = [] if types.is_built_in(type) or type == '"CHAR"' else field_types(type)
    return json.dumps([expand_type(field, field_types) for field in fields]) if fields else type


@lru_cache(maxsize=1024)
def _converter(type: str, parent: str) -> Callable[[Any], Value] | None:
    """Returns the function that computes `key`, or None if the stored value is its own key.

    `parent` is a folding (collations.py), or a type as `expand_type` writes it.
    """
    if collations.is_folding(parent):
        return partial(collations.fold, parent)
    if parent.startswith(_ARRAYS) or parent.startswith("["):
        return partial(_array, parent[:-2]) if parent.endswith("[]") else partial(_record, json.loads(parent))
    if type in types.INTEGERS and parent in types.FLOATS:
        return types.encoder(parent)
    return _KEYS.get(parent) or _KEYS.get(type)


def key(type: str, parent: str, value: Value) -> Value:
    """Returns the form in which a value of `type` is compared with those of the type `parent`."""
    convert = _converter(type, parent)
    return value if convert is None or value is None else convert(value)


def compared(sql: str, type: str, parent: str) -> str:
    """Returns the engine's SQL for the `key` of a column. An index with the same SQL can serve the search."""
    if collations.is_folding(parent):
        return collations.folded_sql(parent, sql)
    if CHARACTER in (type, parent):
        return f"rtrim({sql})"
    if type == NUMERIC:
        return f"pg_numeric_key({sql})"
    if _converter(type, parent) is None:
        return sql
    return f"pg_reference_key({literal(type)}, {literal(parent)}, {sql})"


SCALARS: dict[str, tuple[int, Callable[..., Any]]] = {"pg_reference_key": (3, key)}
