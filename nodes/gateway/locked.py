"""Runs a transaction of several steps that no client holds open: from its first step to its commit."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nodes.core.txn import ages
from nodes.core.txn.attempt import Aborted, Accept, Attempt, Committed, Last
from nodes.core.txn.messages import ENDED, FAILED, TOO_LATE, WOUNDED, Refused
from nodes.core.txn.session import Session
from nodes.gateway.access import Steps
from nodes.gateway.attempts import HOME, Attempts
from nodes.gateway.services import Services
from nodes.gateway.statements import StalePlan
from nodes.gateway.tasks import Future, Task
from nodes.reports.trace import Record
from nodes.sql.schema import Fragment
from txstore.errors import StoreError, Unavailable

CANCELLED = "57014"  # the time is up, or nobody waits for the work any more
NOTHING = Fragment(0, "", [], [], [], writes=False, point=True)
Work = Callable[[Steps], Awaitable[None]]


def last_steps(session: Session) -> dict[str, Last]:
    """Ends the session, and returns the step with which an Attempt commits it on each shard."""
    return {shard: Last(asked.number + 1, asked.keep, asked.term) for shard, asked in session.end().items()}


async def attempt_in_steps(
    gateway: Services,
    txn: bytes,
    age: bytes,
    home: str,
    record: Record | None,
    deadline: int,
    work: Work,
    accept: Accept,
) -> Any:
    """Runs `work` and commits. Returns the end of the attempt (nodes/core/txn/attempt.py); an error of `work` is an
    abort. Raises StalePlan after rolling back."""
    attempts, worked = gateway.attempts, Future[Refused | StalePlan | None]()
    session = attempts.stepping[txn] = Session(txn, age, home, gateway.surroundings, on_lost=worked.resolve)

    async def run() -> Refused | StalePlan | None:
        try:
            await work(steps)
            if not session.shards:  # a commit needs a participant
                await steps.run({"s1": [NOTHING]}, deadline)
        except StoreError as error:
            return Refused(txn, home, FAILED, error=error.info)
        except StalePlan as stale:
            return stale
        return None

    steps = Steps(session, record)
    task = Task(run(), worked.resolve)
    worked.stops.append(lambda: None)
    failure: Refused | StalePlan | None
    try:
        failure = await worked
    except StoreError as cancelled:
        failure = Refused(txn, home, ENDED, error=cancelled.info)
    del attempts.stepping[txn]
    if failure is not None:
        session.roll_back()
        task.cancel(Unavailable("the attempt has ended", sqlstate=CANCELLED))
        if isinstance(failure, StalePlan):
            raise failure
        return Aborted(failure)
    last, ended = last_steps(session), Future[Any]()
    attempts.begin(
        Attempt(txn, age, {shard: [] for shard in last}, deadline, gateway.surroundings, accept, ended.resolve, last)
    )
    end = await ended
    del attempts.running[txn]
    return end


async def run_alone(gateway: Services, user: int, deadline: int, work: Work, age: bytes = b"") -> None:
    """Runs `work` in a transaction of its own, and again after a conflict. Raises StalePlan or a StoreError, which says
    that nothing happened, because no caller shows the effects of such a transaction to a client.

    A caller that holds locks meanwhile must lend its `age`. Otherwise `work` could wait behind a transaction that
    waits for the caller, and no wound would end that cycle."""
    attempts = gateway.attempts
    while True:
        await attempts.draw(deadline)
        txn = attempts.mint(HOME, user)
        age = age or ages.dated(attempts.heard, txn)
        end = await attempt_in_steps(gateway, txn, age, HOME, None, deadline, work, partial(_accept, attempts, txn))
        if isinstance(end, Committed):
            return
        if not isinstance(end, Aborted):
            raise Unavailable("a part of the schema change was not done by the deadline; nothing happened")
        is_cancelled = end.refusal.error is not None and end.refusal.error.sqlstate == CANCELLED
        if is_cancelled or end.refusal.cause not in (WOUNDED, ENDED, TOO_LATE):
            raise attempts.failure(end)[0]


def _accept(attempts: Attempts, txn: bytes, rows: object, then: Callable[[Refused | None], None]) -> None:
    then(attempts.refuse_outdated(txn))
