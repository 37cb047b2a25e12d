"""Computes the digest of a request's statements for registered databases, which is stored with its idempotency key."""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec

from txstore.protocol.json_numbers import for_digest
from txstore.protocol.requests import Statement

# Earlier releases also digested all other fields of `Statement`, which always had these values.
_COMMON: tuple[Any, ...] = (True, False, False, None, False, False, {}, False, ("", "", ""), False, 0, 0, "", 0, False)
_FIELDS_050 = (*_COMMON, "serializable", (), None, False, False, ("", ""), None, False, None, "", False)
_FIELDS_040 = (*_COMMON, False, (), None, False, False)


def digests_of(statements: Sequence[tuple[str, int, Statement]]) -> list[str]:
    """Returns the digest that a new key gets, and then those that 0.5.0 and 0.4.0 have stored for the same request.

    Each statement comes with the name of its database and its number in the request.
    """
    given = for_digest([(name, index, one.sql, one.params, one.expect_rows) for name, index, one in statements])
    return [_digest([(*fields, *rest) for fields in given]) for rest in ((), _FIELDS_050, _FIELDS_040)]


def _digest(value: Any) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(value), digest_size=16).hexdigest()
