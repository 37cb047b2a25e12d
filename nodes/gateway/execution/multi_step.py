"""Runs a transaction of several steps that no client holds open: from its first step to its commit.

A *step* is one round of messages to the shards, which keep its locks and writes. The caller passes the transaction's
body as a coroutine function (`TxnBody`). `attempt_in_steps` runs it once, for a one-shot request. `run_internal_txn`
runs it until it commits, for work of the gateway itself, such as filling an index. A client's open transaction shares
only `commit_steps` with them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nodes.constants import ORACLE_GROUP
from nodes.core.txn import priorities
from nodes.core.txn.gateway.attempt import Aborted, Attempt, Committed, FinalStep, Unknown, Unreachable, Validator
from nodes.core.txn.gateway.session import TxnSession
from nodes.core.txn.messages import RefusalCause, Refused
from nodes.gateway.dispatch.attempts import AttemptRegistry
from nodes.gateway.execution.access import NO_OP, LockingAccess, across_splits
from nodes.gateway.execution.services import Services
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.tasks import Future, Task
from nodes.recorders.trace import AttemptRecord
from nodes.sql.gather.read_context import FragmentsByShard
from txstore.errors import StoreError, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import TxnState, TxnStatus

CANCELLED = "57014"  # query_canceled: the time is up, or nobody waits for the work any more
TxnBody = Callable[[LockingAccess], Awaitable[None]]


def commit_steps(
    gateway: Services, session: TxnSession, deadline: int, validate: Validator, callback: Callable[[Any], None]
) -> None:
    """Ends the session, and begins the `Attempt` that commits it: in one phase if it has stayed on its anchor shard,
    and otherwise through its commit group (docs/architecture/transactions.md#two-phase-commit).

    If it has not written, nothing is logged, unless the session `needs_decision`.
    """
    txn = session.txn
    shards = session.end()
    if not shards:
        callback(Committed(0, {}, 0))
        return
    read_only = not (session.may_have_written or session.needs_decision)
    last = {shard: FinalStep(steps.step + 1, steps.base_step, steps.incarnation) for shard, steps in shards.items()}
    parts: FragmentsByShard = {shard: [] for shard in last}
    at_anchor = session.may_commit_at_anchor and gateway.attempts.refuse_outdated(txn) is None
    on_ended = partial(_on_anchor_answer, gateway, deadline, callback) if at_anchor else callback
    attempt = Attempt(
        txn, session.priority, parts, deadline, gateway.host, validate, on_ended, last, read_only, at_anchor=at_anchor
    )
    attempt.has_all_votes = session.has_all_votes
    gateway.attempts.begin(attempt)


def _on_anchor_answer(gateway: Services, deadline: int, callback: Callable[[Any], None], outcome: object) -> None:
    """Passes on the outcome of a one-phase commit, but confirms an abort with a fence, whose status overrides it.

    A refusal may come from a deposed leader, while another copy of the last step commits.
    """
    if not isinstance(outcome, Aborted):
        callback(outcome)
        return
    txn = outcome.refusal.txn
    anchor = ids.anchor_of(txn)

    def on_fenced(status: TxnStatus | StoreError) -> None:
        if isinstance(status, StoreError) or status.state not in (TxnState.COMMITTED, TxnState.ABORTED):
            callback(Unknown(f"{anchor} has refused the commit, but did not confirm that"))
        elif status.state == TxnState.COMMITTED:
            callback(Committed(status.commit_ts, {anchor: []}, status.commit_ts))
        else:
            callback(outcome)

    gateway.rpc.fence_at_anchor(txn, deadline, on_fenced)


async def attempt_in_steps(
    gateway: Services,
    txn: bytes,
    priority: bytes,
    commit_group: str,
    record: AttemptRecord | None,
    deadline: int,
    work: TxnBody,
    validate: Validator,
) -> Any:
    """Runs `work` as the transaction `txn`, and commits it.

    Returns the outcome of the attempt (nodes/core/txn/gateway/attempt.py); an error of `work` is an abort. Raises
    StalePlan after rolling back. `validate` gets the votes of two phases, and may still refuse the commit. `record` is
    the trace, if there is one.
    """
    attempts = gateway.attempts
    begun_at = gateway.host.now
    # The steps end with None or with their failure. A shard that aborts the transaction ends them early.
    steps_ended = Future[Refused | StalePlan | None]()
    session = attempts.sessions[txn] = TxnSession(
        txn, priority, commit_group, gateway.host, on_lost=steps_ended.resolve
    )

    async def run() -> Refused | StalePlan | None:
        try:
            await work(access)
            if session.needs_decision and not session.shards:  # a decision needs a participant
                await across_splits(gateway.host, partial(_join_any_shard, gateway, access, deadline))
        except StoreError as error:
            return Refused(txn, commit_group, RefusalCause.FAILED, error=error.info)
        except StalePlan as stale:
            return stale
        return None

    access = LockingAccess(gateway.host, session, record)
    task = Task(run(), steps_ended.resolve)
    steps_ended.cancellers.append(lambda: None)  # this makes the wait cancellable; the rollback follows below
    failure: Refused | StalePlan | None
    try:
        failure = await steps_ended
    except StoreError as cancelled:
        failure = Refused(txn, commit_group, RefusalCause.ENDED, error=cancelled.info)
    del attempts.sessions[txn]
    if failure is not None:
        session.roll_back()
        task.cancel(Unavailable("the attempt has ended", sqlstate=CANCELLED))
        if isinstance(failure, StalePlan):
            raise failure
        has_time_left = gateway.host.now < deadline
        if (
            failure.cause == RefusalCause.ENDED
            and has_time_left
            and gateway.host.is_overdue(begun_at, deadline, session.shards)
        ):
            return Unreachable(list(session.shards) or [ORACLE_GROUP])  # a majority is lost, so no retry can help
        return Aborted(failure)
    ended = Future[Any]()
    commit_steps(gateway, session, deadline, validate, ended.resolve)
    outcome = await ended
    attempts.running.pop(txn, None)
    return outcome


async def _join_any_shard(gateway: Services, access: LockingAccess, deadline: int) -> None:
    await access.run({gateway.statements.any_shard(): [NO_OP]}, deadline)


async def run_internal_txn(gateway: Services, user: int, deadline: int, work: TxnBody, priority: bytes = b"") -> None:
    """Runs `work` in a transaction of its own, and again after a conflict.

    Raises StalePlan or a StoreError. The error says "nothing happened" even if the commit's outcome is unknown. That is
    true for the client, because such a transaction only does preparatory work, such as filling a hidden index.

    A caller that holds locks meanwhile must pass its `priority`. The deadlock detector connects the two transactions by
    it (deadlocks.py), and would otherwise miss the cycle in which `work` waits for a transaction that waits for the
    caller.
    """

    def decided_work(access: LockingAccess) -> Awaitable[None]:
        access.session.needs_decision = True
        return work(access)

    attempts = gateway.attempts
    while True:
        await attempts.fetch_timestamp(deadline)
        commit_group = attempts.choose_coordinator()
        txn = attempts.new_txn_id(commit_group, user)
        if not priority or not priorities.has_timestamp(priority):
            priority = priorities.timestamp_priority(attempts.newest_ts, priority or txn)
        validate = partial(refuse_if_outdated, attempts, txn)
        outcome = await attempt_in_steps(gateway, txn, priority, commit_group, None, deadline, decided_work, validate)
        if isinstance(outcome, Committed):
            return
        if not isinstance(outcome, Aborted):
            raise Unavailable("a part of the schema change was not done by the deadline; nothing happened")
        is_cancelled = outcome.refusal.error is not None and outcome.refusal.error.sqlstate == CANCELLED
        if is_cancelled or outcome.refusal.cause not in (
            RefusalCause.WOUNDED,
            RefusalCause.DEADLOCK,
            RefusalCause.ENDED,
            RefusalCause.TXN_TOO_OLD,
        ):
            raise attempts.failure(outcome, may_read=lambda table: False)[0]


def refuse_if_outdated(
    attempts: AttemptRegistry, txn: bytes, rows: object, callback: Callable[[Refused | None], None]
) -> None:
    """Is the `Validator` of a transaction whose rows need no check."""
    callback(attempts.refuse_outdated(txn))
