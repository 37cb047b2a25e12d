"""Lists why a statement runs again: a *restart* (docs/architecture/sql.md#restarts).

`with_restarts` is the loop. `StatementRun` decides on each restart, and changes what must change first
(execution/executor.py). Steps without a plan can only give way, or meet buffered entries (`LockingAccess.start_over`).

Any other failure ends the run. It may still lead to a new one, but that is no restart: a transaction of several calls
may be *retried* as a whole (dispatch/retries.py), and a session sends a statement anew once it has what that has
stopped for (sessions/store/runner.py).

*Invariant*: a run that fails for one of these reasons has left no writes behind, and has sent no rows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum, auto

from msgspec.structs import replace

from nodes.core.txn.messages import is_concurrent_update
from nodes.gateway.failures.errors import StalePlan
from nodes.pgwire.errors import QUERY_CANCELED
from nodes.sql.interruptions import SelectLocks, SelectWrites
from txstore.errors import SnapshotTooOld, StoreError, TooLarge, TxnOutcome
from txstore.protocol.requests import Statement

PrepareRestart = Callable[[Exception], Awaitable[bool]]  # see `with_restarts`


class Reason(Enum):
    """Why a statement runs again. Each comment gives the cause, and then what happens before the next run."""

    STALE_PLAN = auto()  # a table has changed, or a shard has split: plan again
    TOO_LARGE = auto()  # the shards cannot run it in one piece: let PostgreSQL run it in pages
    WRITES = auto()  # a function of a SELECT writes: run it as a write
    GAVE_WAY = auto()  # it was part of a deadlock: release its locks, and wait for the other transaction
    BUFFERED_ENTRIES = auto()  # it needs index entries that the gateway has held back: write them first
    SEARCH_ABANDONED = auto()  # its way to find rows has failed: release its locks, try the next (isolation.py)
    ROW_CHANGED = auto()  # a row is newer than its snapshot: keep its locks, and take a new snapshot
    REPLAY_FAILED = auto()  # stored rows refuse the DDL of its code: let that code meet the error (replay.py)
    SNAPSHOT_TOO_OLD = auto()  # a stale read does not fit its plan: take a fresh snapshot
    NEEDS_STEPS = auto()  # a shard has refused its single round: keep the plans, and run them in steps
    ABORTED = auto()  # its request has lost a conflict, and retries: keep the plans
    NOT_SHORT = auto()  # a known read needs PostgreSQL, more time or more memory: leave the short path


class Restart(Exception):
    """An exception that ends a run although nothing is wrong with the statement, so that the next one starts."""

    def __init__(self, reason: Reason) -> None:
        self.reason = reason


async def with_restarts[T](run_once: Callable[[], Awaitable[T]], prepare_restart: PrepareRestart) -> T:
    """Calls `run_once` until it succeeds, or until `prepare_restart` returns False for its failure.

    The preparation may send steps itself. If it fails, that counts as the failure of a run.
    """
    failure: Exception | None = None
    while True:
        try:
            if failure is None or await prepare_restart(failure):
                return await run_once()
        except (Restart, StalePlan, StoreError) as raised:
            failure = raised
        else:
            raise failure


def reason_of(failure: Exception) -> Reason | None:
    """Returns why another run might succeed after this failure, or None if it is final."""
    if isinstance(failure, Restart):
        return failure.reason
    if isinstance(failure, StalePlan):
        return Reason.STALE_PLAN
    if not isinstance(failure, StoreError) or failure.info.outcome != TxnOutcome.DID_NOT_HAPPEN:
        return None
    return Reason.ROW_CHANGED if is_concurrent_update(failure.info) else _REASONS.get(type(failure))


_REASONS: dict[type, Reason] = {
    TooLarge: Reason.TOO_LARGE,
    SelectLocks: Reason.WRITES,
    SelectWrites: Reason.WRITES,
    SnapshotTooOld: Reason.SNAPSHOT_TOO_OLD,
}


def may_pass(failure: Exception) -> bool:
    """Returns whether this is an error that a later run may not have, such as a timeout."""
    return isinstance(failure, StoreError) and (failure.info.retryable or failure.info.sqlstate == QUERY_CANCELED)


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
