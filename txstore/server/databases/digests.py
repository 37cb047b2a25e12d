"""Computes the digest of a request's statements for registered databases, which is stored with its idempotency key."""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec

from txstore.protocol.json_numbers import for_digest
from txstore.protocol.requests import Statement

ForeignStatements = Sequence[tuple[str, int, Statement]]
"""Each statement comes with the name of its database and its number in the request."""

# Earlier releases also digested all other fields of `Statement`, which always had these values.
_COMMON: tuple[Any, ...] = (True, False, False, None, False, False, {}, False, ("", "", ""), False, 0, 0, "", 0, False)
_FIELDS_050 = (*_COMMON, "serializable", (), None, False, False, ("", ""), None, False, None, "", False)
_FIELDS_040 = (*_COMMON, False, (), None, False, False)


def digest_of(statements: ForeignStatements) -> str:
    """Returns the digest that a new key gets."""
    return _digest(_fields(statements))


def earlier_digests_of(statements: ForeignStatements) -> list[str]:
    """Returns the digests that 0.5.0 and 0.4.0 have stored for the same request, and that cannot be converted."""
    given = for_digest(_fields(statements))
    return [_digest([(*fields, *rest) for fields in given]) for rest in (_FIELDS_050, _FIELDS_040)]


def _fields(statements: ForeignStatements) -> list[tuple[Any, ...]]:
    return [(name, index, one.sql, one.params, one.expect_rows) for name, index, one in statements]


def _digest(value: Any) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(value), digest_size=16).hexdigest()
