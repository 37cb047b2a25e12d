"""Writes the decisions of this process, several in one transaction of the store when threads commit at the same time.

A *decision* is the set of rows that commits a distributed transaction's prepared branches (decisions.py).

Nobody waits for a group to fill: a group consists of the decisions that arrived while the previous one was written.

*Invariant*: each decision gets the outcome of the one transaction that may have inserted its rows. A decision is sent
again only after a violated constraint, which shows that the first transaction inserted nothing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from copy import deepcopy
from queue import SimpleQueue
from typing import NamedTuple

from txstore.atomic import decisions
from txstore.atomic.decisions import Branch, DecisionRef
from txstore.conf import library_cluster
from txstore.errors import Conflict, ConstraintViolation, OutcomeUnknown, StoreError

MAX_GROUP_BRANCHES = 20  # nodes plan the INSERT of a larger group in a worker process, which is slower
TIMEOUT_S = 10.0
MIN_TIMEOUT_S = 1.0
TOO_SLOW = "it took so long to commit that recovery has rolled it back; nothing happened"


class _PendingDecision(NamedTuple):
    """A decision that waits for the writing thread.

    `deadline` is a value of `time.monotonic()`. The deciding thread blocks until `result` gets its one item.
    """

    branches: Sequence[Branch]
    deadline: float
    result: SimpleQueue[DecisionRef | StoreError]


_queue = SimpleQueue[_PendingDecision]()


def decide(branches: Sequence[Branch], leases: tuple[str, ...] = ()) -> DecisionRef:
    """Has the writing thread insert the decision for these branches, and waits until that is committed.

    A decision with `leases` commits only while these are held, or raises LockLost. So it joins no group.

    Raises Conflict if the decision comes too late, because it has expired or recovery has aborted a branch. Any other
    StoreError says in its `outcome` whether the decision was inserted.
    """
    pending = _PendingDecision(branches, time.monotonic() + TIMEOUT_S, SimpleQueue())
    if leases:
        _write([pending], leases)
    else:
        _queue.put(pending)
    result = pending.result.get()
    if isinstance(result, StoreError):
        raise result
    return result


def write_forever() -> None:
    """Writes the waiting decisions, group by group. `recovery.watch` runs this in one thread of each process."""
    while True:
        group = [_queue.get()]
        while sum(len(pending.branches) for pending in group) < MAX_GROUP_BRANCHES and not _queue.empty():
            group.append(_queue.get())
        _write(group)


def _write(group: Sequence[_PendingDecision], leases: tuple[str, ...] = ()) -> None:
    """Inserts the group's decisions in one transaction, and gives each its result or its own copy of the error."""
    timeout = max(MIN_TIMEOUT_S, group[0].deadline - time.monotonic())
    try:
        insert = decisions.insert([branch for pending in group for branch in pending.branches])
        txn_id = library_cluster().execute_many([insert], timeout=timeout, fence=leases).id
    except ConstraintViolation:
        # A row has expired, or recovery has put an abort record in its place.
        for pending in group:  # one late decision must not fail the others
            if len(group) > 1:
                _write([pending])
            else:
                pending.result.put(Conflict(TOO_SLOW))
    except Exception as error:
        failure = error if isinstance(error, StoreError) else OutcomeUnknown(f"the decision met a fault: {error!r}")
        for pending in group:
            pending.result.put(StoreError.of(deepcopy(failure.info)))
    else:
        for position, pending in enumerate(group):
            pending.result.put(DecisionRef(txn_id, position))


def _reset_after_fork() -> None:
    """Gives a child process an empty queue. The parent still writes the decisions that were waiting at the fork."""
    global _queue
    _queue = SimpleQueue()


os.register_at_fork(after_in_child=_reset_after_fork)
