"""Defines the error tree. Each error has a stable `code`, an `outcome` and says whether a retry can help.

These are the main kinds, with their HTTP statuses. docs/reference/errors.md lists all codes.

    StoreError
    ├── BadRequest        400  the request's fault; nothing happened          (sqlstate says what)
    ├── Conflict          409  aborted in favour of another transaction; retryable
    ├── ConstraintViolation, ExpectationFailed, TransactionAborted
    │                     409  a constraint or a row count was not met, or the transaction was aborted
    ├── LockNotAvailable  409  a row (with NOWAIT) or a named lock is taken; nothing happened
    ├── LockLost          409  the lease of a named lock has ended; nothing happened
    ├── SnapshotTooOld    409  a read of a time whose history is gone
    ├── Forbidden         403  it belongs to another user, or needs a permission; nothing happened
    ├── NotFound          404  no such transaction
    ├── TooLarge          413  a size limit was exceeded
    ├── KeyReused         422  the idempotency key belongs to another request
    ├── TooManyRequests   429  the user has reached a limit on concurrent work; nothing happened
    ├── Unavailable       503  no quorum, overloaded; certainly did not happen; retryable
    │   └── DiskFull      503  the disks have no room for it
    ├── OutcomeUnknown    504  it may have happened: ask by `transaction`
    └── ResultsLost            it happened, its rows were lost (Python client only)

An error crosses the wire as `ErrorInfo` and becomes the same class again (`StoreError.of`).
`outcome` is one of HAPPENED, DID_NOT_HAPPEN, UNKNOWN.

`Corrupt`, `SyncFailed`, `ReplicaStopped` and `StoreDamaged` are outside the tree. They describe faults within a node.
"""

from __future__ import annotations

import errno
import logging
from enum import StrEnum
from typing import Any, ClassVar

import msgspec

_log = logging.getLogger("txstore.statements")


class TxnOutcome(StrEnum):
    """The outcome of a transaction: it committed, it did not, or that is not known. Each member equals its string."""

    HAPPENED = "happened"
    DID_NOT_HAPPEN = "did_not_happen"
    UNKNOWN = "unknown"

    __repr__ = str.__repr__  # users see a plain string


MAX_CHARACTERS = 1_000  # longer error messages are shortened

TRANSIENT_ERRNOS = (
    errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EPERM, errno.EACCES,
    errno.EMFILE, errno.ENFILE, errno.ENOMEM,
)  # fmt: skip
"""These errors mean a full or unwritable disk, or a lack of descriptors or memory. The same call succeeds once the
cause is fixed, so the process can keep running."""
UNDEFINED_TABLE = "42P01"  # a sqlstate
UNIQUE_VIOLATION = "23505"  # likewise
LOCK_TIMED_OUT = "timed_out"  # the cause of a conflict in which a transaction waited for a lock until near its deadline
IS_STATEMENT_TIMEOUT = "is_statement_timeout"  # a key of `ErrorInfo.detail`; a cancel has the same sqlstate, 57014


class ConflictInfo(msgspec.Struct, array_like=True, frozen=True):
    """Says to whom and where a transaction lost a conflict. You find it in `error.info.conflict`.

    - `transaction`: the winner's id, or "" if there was none.
    - `table`: the table whose rows both needed.
    - `key`: the primary key values of a row, a prefix of them for a range of rows, or none for the whole table.
    - `waited_ms`: how long the loser had waited for locks on that shard.
    - `cause`: `deadlock`, `wounded` (an older transaction needed its locks), `timed_out`, `table_changed` (DDL changed
      the table after the statement was planned) or `not_available` (NOWAIT met a lock).
    - `help`: advice for the user.
    """

    transaction: str = ""
    table: str = ""
    key: list[Any] = []
    waited_ms: int = 0
    cause: str = ""
    help: str = ""


class ErrorInfo(msgspec.Struct, array_like=True):
    """Holds the details of a `StoreError`, as `error.info`. An error also crosses the wire in this form.

    - `code`: the stable name of the kind of error, such as `conflict`.
    - `message`: a description for people.
    - `sqlstate`: PostgreSQL's five-character code, or "" if none applies.
    - `outcome`: what became of the transaction: `happened`, `did_not_happen` or `unknown`.
    - `retryable`: whether the same request may succeed later.
    - `transaction`: the id of the transaction, or "" if it is not known.
    - `statement`: the index of the failed statement in its request, from 0, or -1 if it is not known.
    - `conflict`: a `ConflictInfo` if the transaction lost to another one, or else None.
    - `detail`: further facts by name, such as `constraint`, `hint`, `position` or `retry_after_s`. `age` is the signed
      priority of an aborted transaction, which a retry can pass to `Cluster.transaction`.
    """

    code: str
    message: str
    sqlstate: str = ""
    outcome: TxnOutcome = TxnOutcome.DID_NOT_HAPPEN
    retryable: bool = False
    transaction: str = ""
    statement: int = -1
    conflict: ConflictInfo | None = None
    detail: dict[str, Any] = {}


def truncate_message(message: str) -> str:
    """Cuts the middle out of a long message. A message may quote a huge value, and several nodes keep a copy."""
    excess = len(message) - MAX_CHARACTERS
    if excess <= 0:
        return message
    tail_length = 200
    return f"{message[: MAX_CHARACTERS - tail_length]} … {excess} more … {message[-tail_length:]}"


class StoreError(Exception):
    """The base class of every error that the store reports to a caller.

    `info` is an `ErrorInfo` with the details. Before you repeat a request, look at `info.outcome` and `info.retryable`.
    The class attributes `code`, `outcome`, `retryable` and `sqlstate` are only the defaults for these details, and
    `status` is the HTTP status of the error in the REST API.

    The constructor takes the message, and any other fields of `ErrorInfo` as keywords. It shortens a message of more
    than 1,000 characters. A plain `StoreError` has the code `internal`, and reports a failure of the server.
    """

    status: ClassVar[int] = 500
    code: ClassVar[str] = "internal"
    outcome: ClassVar[TxnOutcome] = TxnOutcome.DID_NOT_HAPPEN
    retryable: ClassVar[bool] = False
    sqlstate: ClassVar[str] = ""

    def __init__(self, message: str, **fields: Any) -> None:
        message = truncate_message(message)
        super().__init__(message)
        defaults = {"code": self.code, "sqlstate": self.sqlstate, "outcome": self.outcome, "retryable": self.retryable}
        self.info = ErrorInfo(message=message, **{**defaults, **fields})

    @staticmethod
    def of(info: ErrorInfo) -> StoreError:
        """Returns the error that `info` describes, as an instance of the class for its code.

        An unknown code gives a plain `StoreError`. The error gets a copy of `info`, because those who handle it add
        their own transaction and statement.
        """
        error = _CLASS_OF_CODE.get(info.code, StoreError)(info.message)
        error.info = msgspec.structs.replace(info)
        return error


class BadRequest(StoreError):
    """The request has invalid SQL, types, parameters or structure. Nothing happened, and a retry will fail too.

    `info.sqlstate` says what is wrong, such as 42601 for bad SQL or 42P01 for an unknown table.
    """

    status = 400
    code = "bad_request"


class NotSupported(BadRequest):
    """PostgreSQL supports this SQL, but this store does not. The message names the missing feature."""

    code = "not_supported"
    sqlstate = "0A000"


class Conflict(StoreError):
    """The transaction lost to another one, and was aborted. Nothing happened, and a retry can help.

    It was in a deadlock, timed out waiting for a lock, or was wounded, which means that an older transaction needed its
    locks. `info.conflict` names the cause, the other transaction and the rows.
    """

    status = 409
    code = "conflict"
    sqlstate = "40001"
    retryable = True


class ConstraintViolation(StoreError):
    """A row violates a constraint, so the statement changed nothing.

    `info.sqlstate` names the kind: a duplicate key (23505), a foreign key (23503), NOT NULL (23502) or CHECK (23514). A
    deferred constraint fails the commit instead, and the transaction is rolled back.
    """

    status = 409
    code = "constraint"
    sqlstate = "23000"


class ExpectationFailed(StoreError):
    """A statement changed or returned another number of rows than its `expect_rows` demands.

    Nothing happened. `info.statement` is the index of that statement.
    """

    status = 409
    code = "expectation_failed"
    sqlstate = "02000"

    @classmethod
    def of_rows(cls, expected: int, actual: int, **fields: Any) -> ExpectationFailed:
        """Returns the error for a statement with this row count. `fields` are further fields of `ErrorInfo`."""
        noun = "row" if expected == 1 else "rows"
        return cls(f"expected {expected} {noun}, the statement has {actual}", **fields)


class TransactionAborted(StoreError):
    """The transaction was aborted, or cannot continue.

    If a caller has fenced the transaction (`Cluster.fence`), the abort is final. If the store aborted it while it was
    in doubt, as after the failure of a node, `info.retryable` is true. For an interactive transaction, `info.sqlstate`
    gives the reason:

    | sqlstate | reason |
    |---|---|
    | 25P01 | It is not open, because it ended or its node restarted. Ask for its status. |
    | 25P02 | An earlier statement failed. Roll back, fully or to a savepoint. |
    | 25P03, 25P04 | It was idle or open for too long, and was rolled back. |
    | 40000, 40001 | It was rolled back, fenced, or aborted by the store. |
    """

    status = 409
    code = "aborted"
    sqlstate = "40000"


class LockNotAvailable(StoreError):
    """A statement with NOWAIT met another transaction's lock, or a named lock was not free in time.

    Nothing happened, and the client never retries it. An interactive transaction can continue after a rollback to a
    savepoint.
    """

    status = 409
    code = "lock_not_available"
    sqlstate = "55P03"


class LockLost(StoreError):
    """The lease of a named lock has expired or was released, so another process may hold the lock.

    A transaction that had the lock as its `fence` did not happen: take the lock again, and read your data again. The
    release of a lost lock raises this error too, but with the outcome `happened`, because the block under the lock has
    run.
    """

    status = 409
    code = "lock_lost"
    sqlstate = "55000"

    @classmethod
    def from_lease_check(cls, error: StoreError, lock: str) -> StoreError:
        """Translates the `error` of a statement that expects to find a lease of the lock with the name `lock`.

        Returns a `LockLost` if the lease or the whole table of locks is missing, and otherwise `error` itself.
        """
        if not isinstance(error, ExpectationFailed) and error.info.sqlstate != UNDEFINED_TABLE:
            return error
        message = f"the lease of the lock {lock!r} has expired or was released, so nothing happened"
        return cls(f"{message}: take the lock again, and read your data again")


class SnapshotTooOld(StoreError):
    """The requested time is before the retained history, or before the table existed.

    The history is kept for ten minutes by default (`history_kept_ms`). Nothing was changed; read at a later time.
    """

    status = 409
    code = "snapshot_too_old"
    sqlstate = "72000"


class Forbidden(StoreError):
    """The user may not do this, for example because another user owns the transaction. Nothing happened."""

    status = 403
    code = "forbidden"
    sqlstate = "42501"


class NotFound(StoreError):
    """The named object does not exist, such as a table, a path, or a transaction id from another cluster."""

    status = 404
    code = "not_found"


class TooLarge(StoreError):
    """The request is larger than a limit allows (docs/reference/limits.md); nothing happened."""

    status = 413
    code = "too_large"
    sqlstate = "54000"


class KeyReused(StoreError):
    """The idempotency key belongs to another request, which has committed under it. Nothing happened; use a new key.

    Over REST, the key is the header `Idempotency-Key`.
    """

    status = 422
    code = "key_reused"
    sqlstate = "22023"


class TooManyRequests(StoreError):
    """The user has reached a limit that protects other users, and nothing happened.

    The message names the limit. Wait for `info.detail["retry_after_s"]` seconds, or end other work.
    """

    status = 429
    code = "too_many_requests"
    sqlstate = "53400"
    retryable = True

    def __init__(self, message: str, retry_after_s: int = 1, **fields: Any) -> None:
        super().__init__(message, **{"detail": {"retry_after_s": retry_after_s}, **fields})


class Unavailable(StoreError):
    """The cluster had no quorum, leader or capacity by the deadline. The request certainly did not happen.

    Try again later. If `info.retryable` is false, the answer to a statement in an interactive transaction was lost.
    That statement may have run, but nothing is committed: roll the transaction back.
    """

    status = 503
    code = "unavailable"
    sqlstate = "57P03"
    retryable = True


class DiskFull(Unavailable):
    """The request needs disk space that the nodes lack, and certainly did not happen.

    The message names the nodes. Free some space there, or use DROP, TRUNCATE or DELETE, which work until the last few
    megabytes are gone.
    """

    code = "disk_full"
    sqlstate = "53100"


class OutcomeUnknown(StoreError):
    """The answer was lost, and the transaction may have committed. Do not repeat it blindly.

    If the request has an idempotency key, send it again. Otherwise pass `info.transaction` to `Cluster.txn_status`, or
    to `Cluster.fence`, which settles the outcome. If that id is empty, check the data.
    """

    status = 504
    code = "outcome_unknown"
    sqlstate = "08007"
    outcome = TxnOutcome.UNKNOWN


class ResultsLost(StoreError):
    """The transaction is committed, but the answer with its rows was lost. Do not repeat it.

    Only those calls of the Python client that return nothing but results raise this, such as `execute`. `execute_many`
    returns a reply with `results_lost` instead.
    """

    status = 500
    code = "results_lost"
    sqlstate = "08006"
    outcome = TxnOutcome.HAPPENED


class AuthenticationFailed(StoreError):
    """The client and a node have refused each other when they connected. The message says why.

    For example, the credential's certificate belongs to another cluster, has expired or was revoked, or the two run
    incompatible versions of txstore.
    """

    status = 401
    code = "unauthenticated"
    sqlstate = "28000"


class Corrupt(Exception):
    """Data on disk differs from what was written. The process that finds it must stop and say so."""


def internal_error(error: Exception) -> StoreError:
    """Logs a bug that a statement triggered, and returns the error for the client. A `MemoryError` gives `TooLarge`.

    The node must survive, because clients would send the same statement to the next node and crash them all.
    """
    if isinstance(error, MemoryError):  # a worker process has a limit
        return TooLarge("the statement needs too much memory; nothing happened", sqlstate="53200")
    _log.error("a statement triggered a bug: %r", error, exc_info=error)
    message = f"this statement triggers a bug in the store ({type(error).__name__}), which the node's log describes"
    return StoreError(f"{message}; nothing happened", sqlstate="XX000")


class SyncFailed(OSError):
    """Syncing a file to disk has failed, so written data may be lost.

    A second sync would not reveal the loss. So the process exits, and rewrites the data when it restarts.
    """


class ReplicaStopped(Exception):
    """A replica cannot apply an entry of its log. It stops and says why, because it must never skip one."""


class StoreDamaged(ReplicaStopped):
    """The store of a replica does not hold what was written to it, so the replica needs a new store."""


_CLASSES: list[type[StoreError]] = [
    BadRequest, NotSupported, Conflict, ConstraintViolation, ExpectationFailed, TransactionAborted, Forbidden, NotFound,
    TooLarge, LockNotAvailable, SnapshotTooOld, KeyReused, TooManyRequests, Unavailable, OutcomeUnknown, ResultsLost,
    AuthenticationFailed, LockLost, DiskFull,
]  # fmt: skip
_CLASS_OF_CODE = {cls.code: cls for cls in _CLASSES}
