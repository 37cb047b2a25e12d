"""Defines the error tree. Each error has a stable `code`, an `outcome` and says whether a retry can help.

    StoreError
    ├── BadRequest        400  the request's fault; nothing happened          (sqlstate says what)
    ├── Conflict          409  aborted: conflict, deadlock, constraint, expectation
    ├── LockNotAvailable  409  a row (with NOWAIT) or a named lock is taken; nothing happened
    ├── LockLost          409  the lease of a named lock has ended; nothing happened
    ├── SnapshotTooOld    409  a read below the horizon: that history is gone
    ├── Forbidden         403  it belongs to another user, or needs a permission; nothing happened
    ├── NotFound          404  no such transaction
    ├── TooLarge          413  a size limit was exceeded
    ├── KeyReused         422  the idempotency key belongs to another request
    ├── TooManyRequests   429  the user has reached a limit on concurrent work; nothing happened
    ├── Unavailable       503  no quorum, overloaded; certainly did not happen; retryable
    ├── OutcomeUnknown    504  it may have happened: ask by `transaction`
    └── ResultsLost            it happened, its rows were lost (Python client only)

An error crosses the wire as `ErrorInfo` and becomes the same class again (`StoreError.of`).
`outcome` is one of HAPPENED, DID_NOT_HAPPEN, UNKNOWN.
"""

from __future__ import annotations

import errno
import logging
from typing import Any, ClassVar

import msgspec

_log = logging.getLogger("txstore.statements")

HAPPENED = "happened"
DID_NOT_HAPPEN = "did_not_happen"
UNKNOWN = "unknown"

MAX_CHARACTERS = 1_000  # longer error messages are shortened

TRANSIENT_ERRNOS = (
    errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EPERM, errno.EACCES,
    errno.EMFILE, errno.ENFILE, errno.ENOMEM,
)  # fmt: skip
"""These errors mean a full or unwritable disk, or a lack of descriptors or memory. The same call succeeds once the
cause is fixed, so the process can keep running."""
UNDEFINED_TABLE = "42P01"  # a sqlstate
LOCK_TIMED_OUT = "timed_out"  # the cause of a conflict in which a transaction waited for a lock until near its deadline


class ConflictInfo(msgspec.Struct, array_like=True, frozen=True):
    """Describes a lost conflict. `transaction` is the winner's id, or "". `key` has the primary key values of a row, a
    prefix of them for a range, or none for the whole `table`. `waited_ms` is the loser's lock wait on that shard.
    `cause` is deadlock, wounded, timed_out, table_changed or not_available. `help` is advice for the user."""

    transaction: str = ""
    table: str = ""
    key: list[Any] = []
    waited_ms: int = 0
    cause: str = ""
    help: str = ""


class ErrorInfo(msgspec.Struct, array_like=True):
    """Carries a StoreError over the wire. `transaction` is an id or "", and `statement` an index from 0, or -1."""

    code: str
    message: str
    sqlstate: str = ""
    outcome: str = DID_NOT_HAPPEN
    retryable: bool = False
    transaction: str = ""
    statement: int = -1
    conflict: ConflictInfo | None = None
    detail: dict[str, Any] = {}


def truncate_message(message: str) -> str:
    """Cuts the middle out of a long message. A message may quote a huge value, and several nodes keep a copy."""
    excess = len(message) - MAX_CHARACTERS
    return message if excess <= 0 else f"{message[: MAX_CHARACTERS - 200]} … {excess} more … {message[-200:]}"


class StoreError(Exception):
    """Every error that a caller can get derives from this class. `info` holds the details."""

    status: ClassVar[int] = 500
    code: ClassVar[str] = "internal"
    outcome: ClassVar[str] = DID_NOT_HAPPEN
    retryable: ClassVar[bool] = False
    sqlstate: ClassVar[str] = ""

    def __init__(self, message: str, **fields: Any) -> None:
        message = truncate_message(message)
        super().__init__(message)
        defaults = {"code": self.code, "sqlstate": self.sqlstate, "outcome": self.outcome, "retryable": self.retryable}
        self.info = ErrorInfo(message=message, **{**defaults, **fields})

    @staticmethod
    def of(info: ErrorInfo) -> StoreError:
        """Rebuilds the error that `info` describes. An unknown code gives a plain StoreError. The error gets a copy,
        because those who handle it add their own transaction and statement."""
        error = _CLASS_OF_CODE.get(info.code, StoreError)(info.message)
        error.info = msgspec.structs.replace(info)
        return error


class BadRequest(StoreError):
    """The request has invalid SQL, types, parameters or structure. Nothing happened, and a retry will fail too."""

    status = 400
    code = "bad_request"


class NotSupported(BadRequest):
    """PostgreSQL supports this SQL, but this store does not. The message names the missing feature."""

    code = "not_supported"
    sqlstate = "0A000"


class Conflict(StoreError):
    """The transaction was in a deadlock, was wounded, or timed out waiting for a lock. A retry can help."""

    status = 409
    code = "conflict"
    sqlstate = "40001"
    retryable = True


class ConstraintViolation(StoreError):
    """A row violates a PRIMARY KEY (23505), NOT NULL (23502) or CHECK (23514) constraint."""

    status = 409
    code = "constraint"
    sqlstate = "23000"


class ExpectationFailed(StoreError):
    """`expect_rows` was not met."""

    status = 409
    code = "expectation_failed"
    sqlstate = "02000"

    @classmethod
    def of_rows(cls, expected: int, found: int, **fields: Any) -> ExpectationFailed:
        return cls(f"expected {expected} rows, the statement has {found}", **fields)


class TransactionAborted(StoreError):
    """The transaction was aborted. A fence is final, but an abort by its commit group while in doubt is `retryable`."""

    status = 409
    code = "aborted"
    sqlstate = "40000"


class LockNotAvailable(StoreError):
    """A statement with NOWAIT met another transaction's lock, or a named lock was not free in time. Nothing happened,
    and the client never retries it."""

    status = 409
    code = "lock_not_available"
    sqlstate = "55P03"


class LockLost(StoreError):
    """The lease of a named lock has expired or was released, so another may hold the lock. A fenced transaction did
    not happen. The release of such a lock raises this with the outcome HAPPENED, because its block has run."""

    status = 409
    code = "lock_lost"
    sqlstate = "55000"

    @classmethod
    def from_lease_check(cls, error: StoreError, lock: str) -> StoreError:
        """Takes the error of a statement that expects a lease of this lock. Returns LockLost if it found none."""
        if not isinstance(error, ExpectationFailed) and error.info.sqlstate != UNDEFINED_TABLE:
            return error
        message = f"the lease of the lock {lock!r} has expired or was released, so nothing happened"
        return cls(f"{message}: take the lock again, and read your data again")


class SnapshotTooOld(StoreError):
    """The requested time is older than the retained history. Nothing was changed; read at a later time."""

    status = 409
    code = "snapshot_too_old"
    sqlstate = "72000"


class Forbidden(StoreError):
    """The user may not do this, for example because another user owns the transaction. Nothing happened."""

    status = 403
    code = "forbidden"
    sqlstate = "42501"


class NotFound(StoreError):
    """The named object does not exist, such as an unknown path or an id from another cluster."""

    status = 404
    code = "not_found"


class TooLarge(StoreError):
    """The request is larger than a limit allows (docs/reference/limits.md); nothing happened."""

    status = 413
    code = "too_large"
    sqlstate = "54000"


class KeyReused(StoreError):
    """The idempotency key (`Idempotency-Key`) belongs to another request. Nothing happened; use a new key."""

    status = 422
    code = "key_reused"
    sqlstate = "22023"


class TooManyRequests(StoreError):
    """The user has reached a limit that protects other users. Nothing happened. Wait for `info.detail["retry_after_s"]`
    seconds, or end other work."""

    status = 429
    code = "too_many_requests"
    sqlstate = "53400"
    retryable = True

    def __init__(self, message: str, retry_after_s: int = 1, **fields: Any) -> None:
        super().__init__(message, **{"detail": {"retry_after_s": retry_after_s}, **fields})


class Unavailable(StoreError):
    """The cluster had no quorum, leader or capacity by the deadline. The request certainly did not happen."""

    status = 503
    code = "unavailable"
    sqlstate = "57P03"
    retryable = True


class OutcomeUnknown(StoreError):
    """The answer was lost, and the transaction may have committed. Ask for the status of `info.transaction`."""

    status = 504
    code = "outcome_unknown"
    sqlstate = "08007"
    outcome = UNKNOWN


class ResultsLost(StoreError):
    """The transaction is committed, but the answer with its rows was lost (only the Python client raises it)."""

    status = 500
    code = "results_lost"
    sqlstate = "08006"
    outcome = HAPPENED


class AuthenticationFailed(StoreError):
    """A certificate is wrong, expired or revoked."""

    status = 401
    code = "unauthenticated"
    sqlstate = "28000"


class Corrupt(Exception):
    """Durable data is not what was written; the process must stop and say so."""


def internal_error(error: Exception) -> StoreError:
    """Logs a bug that a statement triggered, and returns the client's error. The node must survive, because clients
    would send the same statement to the next node and crash them all."""
    if isinstance(error, MemoryError):  # a worker process has a limit
        return TooLarge("the statement needs too much memory; nothing happened", sqlstate="53200")
    _log.error("a statement triggered a bug: %r", error, exc_info=error)
    message = f"this statement triggers a bug in the store ({type(error).__name__}), which the node's log describes"
    return StoreError(f"{message}; nothing happened", sqlstate="XX000")


class SyncFailed(OSError):
    """Written data may be lost, and a second sync would not reveal it. The process exits, and rewrites it on
    restart."""


class ReplicaStopped(Exception):
    """A replica cannot apply an entry of its log. It stops and says why, because it must never skip one."""


class StoreDamaged(ReplicaStopped):
    """The store of a replica does not hold what was written to it: the replica needs another one."""


_CLASSES: list[type[StoreError]] = [
    BadRequest, NotSupported, Conflict, ConstraintViolation, ExpectationFailed, TransactionAborted, Forbidden, NotFound,
    TooLarge, LockNotAvailable, SnapshotTooOld, KeyReused, TooManyRequests, Unavailable, OutcomeUnknown, ResultsLost,
    AuthenticationFailed, LockLost,
]  # fmt: skip
_CLASS_OF_CODE = {cls.code: cls for cls in _CLASSES}
