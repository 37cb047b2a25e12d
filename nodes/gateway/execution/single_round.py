"""Commits a one-shot request in a *single round*: its fragments travel with the commit, and no step precedes that.

An evaluator can offer such a round if it knows all its writes beforehand: the shards always do (executor.py), and the
event loop does for an INSERT or an UPDATE by key (inline_plans.py). If a shard refuses the round for a reason that
steps may overcome, `StatementRun` restarts the statements in steps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from nodes.core.txn.gateway.attempt import Aborted, Attempt, Sender, Validator
from nodes.core.txn.messages import WOULD_WAIT, RefusalCause
from nodes.gateway.execution.statements import Rows
from nodes.sql.fragments import Fragment
from nodes.sql.gather.read_context import FragmentsByShard
from txstore.errors import LockNotAvailable
from txstore.protocol.requests import Results

BUSY_MS = 100  # an inline plan waits this long for a lock; most one-shot requests release theirs sooner
ResultsOf = Callable[[Rows, int, int], Awaitable[Results]]  # takes the shards' rows, the user and a deadline


class SingleRound:
    """The fragments (`parts`) that one attempt runs and commits. `results_of` makes the results from their rows, or
    raises the StoreError of a statement.

    Its only shard commits it in one phase. With several, the gateway sees the results before it decides.
    """

    def __init__(self, parts: FragmentsByShard, results_of: ResultsOf) -> None:
        self.parts = parts
        self.results_of = results_of
        self.orders_errors = False  # see `Attempt`
        self.waits_briefly = False  # after BUSY_MS without a lock, it leaves the wait to steps
        self.fallback_errors: tuple[str, ...] = ()  # the classes of SQLSTATEs that only steps may report
        self.accesses: list[tuple[int, Fragment]] = []  # for the statistics, unless the statements have these fragments
        self.lock_timeout_ms = 0  # this and the next two are as in `Execute`
        self.is_nonserializable = False
        self.probes = False

    def attempt(
        self,
        txn: bytes,
        priority: bytes,
        deadline: int,
        sender: Sender,
        validate: Validator,
        callback: Callable[[Any], None],
    ) -> Attempt:
        """Returns the attempt that sends it. The arguments are those of `Attempt`."""
        wait_ms = self.lock_timeout_ms
        if self.waits_briefly:
            wait_ms = min(wait_ms or BUSY_MS, BUSY_MS)
        attempt = Attempt(txn, priority, self.parts, deadline, sender, validate, callback, lock_timeout_ms=wait_ms)
        attempt.orders_errors = self.orders_errors
        attempt.is_nonserializable = self.is_nonserializable
        attempt.probes = self.probes
        return attempt

    def needs_steps(self, aborted: Aborted) -> bool:
        """Returns whether its attempt has failed for a reason that steps may overcome."""
        error = aborted.refusal.error
        if aborted.refusal.cause != RefusalCause.FAILED or error is None:
            return False
        if error.sqlstate == LockNotAvailable.sqlstate:
            return self.waits_briefly
        return error == WOULD_WAIT or error.sqlstate.startswith(self.fallback_errors)
