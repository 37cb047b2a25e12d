"""Translates a PostgreSQL error to the matching API error, with PostgreSQL's own message.

Messages without an SQLSTATE come from the client library and may contain the address, so callers never see them.
"""

from __future__ import annotations

from typing import Any

from django.db import Error

from txstore.atomic.databases import sqlstate
from txstore.errors import (
    BadRequest,
    Conflict,
    ConstraintViolation,
    LockNotAvailable,
    NotSupported,
    OutcomeUnknown,
    StoreError,
    Unavailable,
)

# A key is an SQLSTATE or its class.
CLASSES: dict[str, type[StoreError]] = {
    "40001": Conflict,
    "40P01": Conflict,
    "55P03": LockNotAvailable,
    "0A": NotSupported,
    "23": ConstraintViolation,
    "08": Unavailable,
    "53": Unavailable,
    "57": Unavailable,
}
BROKEN = ("", "08", "57P")  # the session has ended, so a running COMMIT may have succeeded


def translate(error: Error, database: str, may_have_happened: bool) -> StoreError:
    """`database` is "" if it is unknown. `may_have_happened` means that a single database was committing."""
    cause = error.__cause__
    code = sqlstate(error)
    fields: dict[str, Any] = {"sqlstate": code or "08006", "detail": {"database": database} if database else {}}
    where = f"the database {database}" if database else "a database"
    if may_have_happened and any(code == start or (start and code.startswith(start)) for start in BROKEN):
        words = f"the session at {where} ended while it committed. Only an Idempotency-Key lets you look up the outcome"
        return OutcomeUnknown(words, **fields)
    if not code:
        return Unavailable(f"the session at {where} ended; nothing happened", **fields)
    words = getattr(getattr(cause, "diag", None), "message_primary", None) or str(error)
    kind = CLASSES.get(code) or CLASSES.get(code[:2], BadRequest)
    return kind(words, **fields)
