"""Writes the decisions of this process, several in one transaction of the store when threads commit at the same time.

Nobody waits for a group to fill: a group consists of the decisions that arrived while the previous one was written.

*Invariant*: each decision gets the outcome of the one transaction that may have inserted its rows.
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
    branches: Sequence[Branch]
    deadline: float
    result: SimpleQueue[DecisionRef | StoreError]


_queue = SimpleQueue[_PendingDecision]()


def decide(branches: Sequence[Branch]) -> DecisionRef:
    """Inserts the decision for these branches. Raises Conflict if recovery was first, or another StoreError."""
    pending = _PendingDecision(branches, time.monotonic() + TIMEOUT_S, SimpleQueue())
    _queue.put(pending)
    result = pending.result.get()
    if isinstance(result, StoreError):
        raise result
    return result


def write_forever() -> None:
    while True:
        group = [_queue.get()]
        while sum(len(each.branches) for each in group) < MAX_GROUP_BRANCHES and not _queue.empty():
            group.append(_queue.get())
        _write(group)


def _write(group: Sequence[_PendingDecision]) -> None:
    timeout = max(MIN_TIMEOUT_S, group[0].deadline - time.monotonic())
    try:
        insert = decisions.insert([branch for each in group for branch in each.branches])
        id = library_cluster().execute_many([insert], timeout=timeout).id
    except ConstraintViolation:
        for each in group:  # one late decision must not fail the others
            if len(group) > 1:
                _write([each])
            else:
                each.result.put(Conflict(TOO_SLOW))
    except Exception as error:
        failure = error if isinstance(error, StoreError) else OutcomeUnknown(f"the decision met a fault: {error!r}")
        for each in group:
            each.result.put(StoreError.of(deepcopy(failure.info)))
    else:
        for position, each in enumerate(group):
            each.result.put(DecisionRef(id, position))


def _reset_after_fork() -> None:
    """The parent process still writes the decisions that were waiting at the fork."""
    global _queue
    _queue = SimpleQueue()


os.register_at_fork(after_in_child=_reset_after_fork)
