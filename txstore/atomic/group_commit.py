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
from txstore.atomic.decisions import Decided, Part
from txstore.client.django_settings import cluster
from txstore.errors import Conflict, ConstraintViolation, OutcomeUnknown, StoreError

FULL_PARTS = 20  # nodes plan the INSERT of a larger group in a helper process, which is slower
TIMEOUT_S, LEAST_TIMEOUT_S = 10.0, 1.0
TOO_SLOW = "it took so long to commit that recovery has rolled it back; nothing happened"


class _Waiting(NamedTuple):
    parts: Sequence[Part]
    deadline: float
    answer: SimpleQueue[Decided | StoreError]


_queue = SimpleQueue[_Waiting]()


def decide(parts: Sequence[Part]) -> Decided:
    """Inserts the decision for these parts. Raises Conflict if recovery was first, or another StoreError."""
    waiting = _Waiting(parts, time.monotonic() + TIMEOUT_S, SimpleQueue())
    _queue.put(waiting)
    answer = waiting.answer.get()
    if isinstance(answer, StoreError):
        raise answer
    return answer


def write_forever() -> None:
    while True:
        group = [_queue.get()]
        while sum(len(each.parts) for each in group) < FULL_PARTS and not _queue.empty():
            group.append(_queue.get())
        _write(group)


def _write(group: Sequence[_Waiting]) -> None:
    timeout = max(LEAST_TIMEOUT_S, group[0].deadline - time.monotonic())
    try:
        insert = decisions.insert([part for each in group for part in each.parts])
        id = cluster().execute_many([insert], timeout=timeout).id
    except ConstraintViolation:
        for each in group:  # one late decision must not fail the others
            if len(group) > 1:
                _write([each])
            else:
                each.answer.put(Conflict(TOO_SLOW))
    except Exception as error:
        failure = error if isinstance(error, StoreError) else OutcomeUnknown(f"the decision met a fault: {error!r}")
        for each in group:
            each.answer.put(StoreError.of(deepcopy(failure.info)))
    else:
        for place, each in enumerate(group):
            each.answer.put(Decided(id, place))


def _forget_parent() -> None:
    """The parent process still writes the decisions that were waiting at the fork."""
    global _queue
    _queue = SimpleQueue()


os.register_at_fork(after_in_child=_forget_parent)
