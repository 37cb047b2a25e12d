"""Limits how long SQL may run on a node's event loop, where other work waits for it.

Statements that access rows by key run on the loop, because they usually take microseconds. But a single LIKE can take a
second, so they get a time budget. Each of our scalar functions whose cost grows with its arguments first checks the
budget and the size of the arguments (values/functions.py). `BudgetExceeded` interrupts the statement before it has
changed anything, and a worker process runs it again (nodes/workers).

*Invariant*: at most one such call, with short arguments, runs between two checks of the clock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

from txstore.errors import TooLarge
from txstore.protocol.limits import MAX_MESSAGE_BYTES

# The most bytes that a statement may copy into its keys or rows, on the event loop and anywhere (`check_copies`).
MAX_COPIED_ON_LOOP = 256 << 10
MAX_COPIED = MAX_MESSAGE_BYTES
# The total characters or bytes of a call's arguments. Measured: no function takes over 1 ms at this size.
MAX_ARGUMENT_BYTES = 1_000


class BudgetExceeded(Exception):
    """The work exceeds the time budget and must move to a worker process."""


class TimeBudget:
    """Tracks a time budget, which is unlimited outside `limited_to`. `clock` returns monotonic seconds.

    The time begins at the first check, because most work ends before that, and reading the clock is a system call."""

    __slots__ = ("_deadline", "_seconds", "clock")

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self.clock = clock
        self._seconds = 0.0
        self._deadline = 0.0

    def limited_to(self, milliseconds: float) -> TimeBudget:
        """Starts the budget, and returns it as a context manager that ends it.

        It is written by hand, because one join enters it a dozen times, and `contextlib.contextmanager` is slower.
        """
        self.begin(milliseconds)
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.end()

    def begin(self, milliseconds: float) -> None:
        """Starts the budget. 0 means unlimited."""
        self._seconds = milliseconds / 1000
        self._deadline = 0.0

    def end(self) -> None:
        self._seconds = 0.0

    @property
    def is_limited(self) -> bool:
        return self._seconds != 0.0

    def is_exhausted(self) -> bool:
        """Returns whether the time is up. The first call after `begin` starts the clock."""
        if self._seconds == 0.0:
            return False
        now = self.clock()
        self._deadline = self._deadline or now + self._seconds
        return now >= self._deadline

    def check(self, values: tuple[Any, ...], max_bytes: int = MAX_ARGUMENT_BYTES) -> None:
        """Raises BudgetExceeded if the budget is spent or the arguments of the next call (`values`) are too long."""
        if self._seconds == 0.0:
            return
        size = 0
        for value in values:
            if value.__class__ is str or value.__class__ is bytes:
                size += len(value)
        if size > max_bytes or self.is_exhausted():
            raise BudgetExceeded


LOOP_BUDGET = TimeBudget(time.thread_time)
"""The gateway uses this budget to evaluate expressions and inline plans, and to merge rows. It counts CPU time,
or else a busy machine would move short work to the workers, and so become busier."""


def length_of(values: Iterable[Any]) -> int:
    """Returns the total length of the texts and bytes among the values."""
    size = 0
    for value in values:
        if value.__class__ is str or value.__class__ is bytes:
            size += len(value)
    return size


def check_copies(values: Iterable[Any]) -> None:
    """Checks the total length of the values that a statement is about to copy.

    A short statement can repeat a long value in many keys or rows, and each becomes a copy. Raises BudgetExceeded if
    these are too long for the event loop, and TooLarge if they are too long for any process.
    """
    size = length_of(values)
    if size > MAX_COPIED_ON_LOOP and LOOP_BUDGET.is_limited:
        raise BudgetExceeded
    if size > MAX_COPIED:
        raise TooLarge(f"the keys or rows that a statement names have over {MAX_COPIED} bytes together: split it")
