"""Computes the digest of a request's statements for registered databases, which is stored with its idempotency key."""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec

from txstore.protocol.old_digests import old_foreign_digests
from txstore.protocol.requests import Statement

ForeignStatements = Sequence[tuple[str, int, Statement]]
"""Each statement comes with the name of its database and its number in the request."""


def digest_of(statements: ForeignStatements) -> str:
    """Returns the digest that a new key gets."""
    return hashlib.blake2b(msgspec.msgpack.encode(_fields(statements)), digest_size=16).hexdigest()


def earlier_digests_of(statements: ForeignStatements) -> list[str]:
    """Returns the digests that 0.5.0 and 0.4.0 have stored for the same request."""
    return old_foreign_digests(_fields(statements))


def _fields(statements: ForeignStatements) -> list[tuple[Any, ...]]:
    return [(name, index, one.sql, one.params, one.expect_rows) for name, index, one in statements]
