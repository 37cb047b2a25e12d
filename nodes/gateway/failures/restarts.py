"""Runs a statement again after a failure that can be mended. `Reason` lists these (docs/architecture/sql.md#restarts).

Something must change before the next run, and the *owner* of that thing decides. A failure that one owner declines goes
on to the next, and at last to the client:

| owner | changes |
|---|---|
| `StatementRun`, in a transaction | the plan, the locks, the search and the snapshot of a statement |
| `OneShotRequest` | the attempt, or the plan of a request that has no steps |
| a session's `Requester` | nothing: it waits for a transient error to pass |
| `SessionRunner` | the advisory locks, and the rows of statistics views |
| `AutoRetry` | the whole implicit transaction of a session |

*Invariant*: a run that fails for one of these reasons has left no writes behind, and has sent no rows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum, auto

from msgspec.structs import replace

from nodes.core.txn.messages import is_concurrent_update
from nodes.gateway.failures.errors import StalePlan
from nodes.sql.interruptions import SelectLocks, SelectWrites, stopped_statement
from txstore.errors import DiskFull, SnapshotTooOld, StoreError, TooLarge, TooManyRequests, TxnOutcome
from txstore.protocol.requests import Statement


class Reason(Enum):
    """Why a statement runs again. Each comment gives the cause, and then what the owner does before the next run."""

    STALE_PLAN = auto()  # a table has changed, or a shard has split: plan again
    TOO_LARGE = auto()  # the shards cannot run it in one piece: let PostgreSQL run it in pages
    WRITES = auto()  # a function of a SELECT writes: run it as a write
    NEEDS_STEPS = auto()  # one round of messages was not enough: run it in several (execution/multi_step.py)
    LOST_CONFLICT = auto()  # its attempt was aborted: make another with the same priority
    GAVE_WAY = auto()  # it was part of a deadlock: release its locks, and wait for the other transaction
    BUFFERED_ENTRIES = auto()  # it needs index entries that the gateway has held back: write them first
    SEARCH_ABANDONED = auto()  # its way to find rows has failed: release its locks, try the next (isolation.py)
    ROW_CHANGED = auto()  # a row is newer than its snapshot: keep its locks, and take a new snapshot
    SNAPSHOT_TOO_OLD = auto()  # a stale read does not fit its plan: take a fresh snapshot
    STOPPED = auto()  # it lacks an advisory lock, or the rows of a statistics view: provide that first
    TRANSIENT_ERROR = auto()  # such as a shard without a leader: pause


class Restart(Exception):
    """An exception that ends a run although nothing is wrong with the statement, so that `with_restarts` starts the
    next.
    """

    def __init__(self, reason: Reason) -> None:
        self.reason = reason


Prepare = Callable[[Reason, Exception], Awaitable[bool]]


async def with_restarts[T](run: Callable[[], Awaitable[T]], prepare: Prepare) -> T:
    """Calls `run` until it succeeds, and returns its result.

    After a failure that has a `Reason`, `prepare(reason, failure)` returns whether it has made the next run ready. If
    it has not, or if there is no such reason, the failure is raised.
    """
    while True:
        try:
            return await run()
        except (Restart, StalePlan, StoreError) as raised:
            failure: Exception = raised
        reason = reason_of(failure)
        if reason is None or not await prepare(reason, failure):
            raise failure


def reason_of(failure: Exception) -> Reason | None:
    """Returns why another run might succeed after this failure, or None if it is final."""
    if isinstance(failure, Restart):
        return failure.reason
    if isinstance(failure, StalePlan):
        return Reason.STALE_PLAN
    return _reason_of_error(failure) if isinstance(failure, StoreError) else None


def _reason_of_error(error: StoreError) -> Reason | None:
    if error.info.outcome != TxnOutcome.DID_NOT_HAPPEN:
        return None
    if type(error) in _REASONS:
        return _REASONS[type(error)]
    if is_concurrent_update(error.info):
        return Reason.ROW_CHANGED
    if stopped_statement(error.info) is not None:
        return Reason.STOPPED
    return Reason.TRANSIENT_ERROR if error.info.retryable or error.info.sqlstate in _RETRYABLE else None


# These are the SQLSTATEs serialization_failure, deadlock_detected and cannot_connect_now. Within a transaction, such
# errors are not `retryable` by themselves.
_RETRYABLE = ("40001", "40P01", "57P03")
_REASONS: dict[type, Reason | None] = {
    TooLarge: Reason.TOO_LARGE,
    SelectLocks: Reason.WRITES,
    SelectWrites: Reason.WRITES,
    SnapshotTooOld: Reason.SNAPSHOT_TOO_OLD,
    TooManyRequests: None,  # other work of the user must end first
    DiskFull: None,  # somebody must make room first
}


def in_pages(statements: list[Statement]) -> list[Statement]:
    """Returns copies of the statements that are marked to be planned as gathered ones: PostgreSQL then runs them, page
    by page where it can, in place of the shards.
    """
    return [replace(statement, in_pages=True) for statement in statements]


def mark_as_writes(statements: list[Statement], error: SelectWrites) -> list[Statement]:
    """Makes the statements count as writes, and returns them. The one that has raised `error` will draw the same random
    values again.
    """
    for statement in statements:
        statement.writes = True
    statements[max(0, error.info.statement)].random_seed = error.seed
    return statements
