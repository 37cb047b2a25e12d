"""`distributed_atomic` extends `django.db.transaction.atomic` to several PostgreSQL databases.

    @distributed_atomic(using=["default", "billing"])
    def check_out(order): ...

    with distributed_atomic(using=["default", "billing"]): ...
    with distributed_snapshot(using=["default", "billing"]): ...      # reads one consistent snapshot

All databases commit or none does, even after a crash. See docs/postgres.md for usage and coordinator.py for the steps.
Like Django's `atomic`, it does not support coroutine functions.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import ParamSpec, TypeVar

from django.db import Error, transaction

from txstore.atomic.coordinator import Call, block, is_open
from txstore.atomic.databases import sqlstate
from txstore.atomic.snapshot import one_moment
from txstore.client.blocks import Blocks
from txstore.errors import DID_NOT_HAPPEN, StoreError

P = ParamSpec("P")
T = TypeVar("T")

CALLED_AGAIN_S = 10.0  # no retry begins later than this after the first attempt
PAUSE_S, MAX_PAUSE_S = 0.02, 1.0
LOST = ("40001", "40P01")  # serialization failure, deadlock


class _OfDatabases(Blocks[None]):
    def __init__(self, using: Sequence[str]) -> None:
        if isinstance(using, str) or not using:
            raise TypeError('`using` must be a list of databases, such as ["default", "billing"]')
        self._using = list(dict.fromkeys(using))

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        within = super().__call__(function)
        for alias in self._using:  # ATOMIC_REQUESTS must not wrap a decorated view in another transaction
            transaction.non_atomic_requests(using=alias)(within)
        return within


class distributed_atomic(_OfDatabases):  # noqa: N801 (it is used as a function)
    """Runs a function or a `with` block in one transaction over the database aliases in `using`. A nested block joins
    the outer one, and rolls back only its own changes if it raises. `savepoint` and `durable` work as in `atomic`.

    After a deadlock, a serialization failure or a conflict in the store, the outermost decorated function is retried
    for up to CALLED_AGAIN_S. A `with` block raises the error instead."""

    def __init__(self, using: Sequence[str], *, savepoint: bool = True, durable: bool = False) -> None:
        super().__init__(using)
        self._options = {"savepoint": savepoint, "durable": durable}

    def _call(self, function: Callable[[], T]) -> T:
        if is_open():
            with self._begin():
                return function()
        call, until, pause = Call(), time.monotonic() + CALLED_AGAIN_S, PAUSE_S
        while True:
            try:
                with block(self._using, call):
                    return function()
            except (Error, StoreError) as error:
                if call.is_committed or not _is_lost(error) or time.monotonic() > until:
                    raise
            time.sleep(random.uniform(0, pause))
            pause = min(2 * pause, MAX_PAUSE_S)

    def _begin(self) -> AbstractContextManager[None]:
        return block(self._using, **self._options)


class distributed_snapshot(_OfDatabases):  # noqa: N801 (it is used as a function)
    """Runs a function or a `with` block on one read-only snapshot of the databases. Each distributed transaction is
    visible in all of them or in none."""

    def _call(self, function: Callable[[], T]) -> T:
        with one_moment(self._using):
            return function()

    def _begin(self) -> AbstractContextManager[None]:
        return one_moment(self._using)


def _is_lost(error: Error | StoreError) -> bool:
    """Returns whether the transaction changed nothing and a retry may succeed."""
    if isinstance(error, StoreError):
        return error.info.retryable and error.info.outcome == DID_NOT_HAPPEN
    return sqlstate(error) in LOST
