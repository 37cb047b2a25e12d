"""Computes the digests that 0.4.0 and 0.5.0 have stored with idempotency keys.

No upgrade can convert them, because a digest does not reveal its request. So a request that meets such a key is
digested as those versions did it. They took the JSON numbers 1.10 and 1.1 for the same parameter.
"""

from __future__ import annotations

import hashlib
import math
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec
from msgspec.msgpack import Ext

OLD_DIGEST_BYTES = 16

_SHORT_CHARACTERS = 15  # a float keeps the value of a number that is not longer
# The digest of a statement for a registered database also covered its other fields, which always had these values.
_COMMON: tuple[Any, ...] = (True, False, False, None, False, False, {}, False, ("", "", ""), False, 0, 0, "", 0, False)
_FIELDS_050 = (*_COMMON, "serializable", (), None, False, False, ("", ""), None, False, None, "", False)
_FIELDS_040 = (*_COMMON, False, (), None, False, False)


def old_request_digest(content: tuple[Any, ...]) -> bytes:
    """Returns the digest of a request's `content` (nodes/gateway/dispatch/idempotency.py) in both versions."""
    return _digest(msgspec.msgpack.encode(_with_floats(content), order="sorted"))


def old_foreign_digests(statements: list[tuple[Any, ...]]) -> list[str]:
    """Returns each version's digest of statements for other databases (monitoring/server/databases/digests.py)."""
    given = _with_floats(statements)
    forms = [[(*fields, *rest) for fields in given] for rest in (_FIELDS_050, _FIELDS_040)]
    return [_digest(msgspec.msgpack.encode(form)).hex() for form in forms]


def _digest(encoded: bytes) -> bytes:
    return hashlib.blake2b(encoded, digest_size=OLD_DIGEST_BYTES).digest()


def _with_floats(value: Any) -> Any:
    """Returns a value in which each number that is just another spelling of a float is that float."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), ext_hook=_spelled_float)


def _spelled_float(code: int, data: memoryview) -> float | Ext:
    text = str(data, "ascii")
    if math.isfinite(number := float(text)):
        # Programs print a float in its shortest form, or with 16 or 17 digits.
        spellings = (Decimal(format(number, form)) for form in ("", ".16g", ".17g"))
        with suppress(InvalidOperation):  # the exponent is too large for a Decimal
            if len(text) <= _SHORT_CHARACTERS or not number or Decimal(text) in spellings:
                return number
    return Ext(code, bytes(data))
