"""`distributed_atomic` extends `django.db.transaction.atomic` to several PostgreSQL databases.

    @distributed_atomic(using=["default", "billing"])
    def check_out(order): ...

    with distributed_atomic(using=["default", "billing"]): ...
    with distributed_snapshot(using=["default", "billing"]): ...      # reads one consistent snapshot

All databases commit or none does, even after a crash. See docs/tutorials/postgres.md for usage and coordinator.py for
the steps. Like Django's `atomic`, it does not support coroutine functions.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial, wraps
from typing import Any, ParamSpec, TypeVar

from django.db import DEFAULT_DB_ALIAS, Error, transaction

from txstore.atomic.coordinator import RetryState, block, is_open
from txstore.atomic.databases import sqlstate
from txstore.atomic.snapshot import consistent_snapshot
from txstore.errors import DID_NOT_HAPPEN, StoreError
from txstore.transactions import TransactionDecorator, require_plain_function

P = ParamSpec("P")
T = TypeVar("T")

RETRY_TIMEOUT_S = 10.0  # no retry begins later than this after the first attempt
PAUSE_S = 0.02
MAX_PAUSE_S = 1.0
RETRYABLE_SQLSTATES = ("40001", "40P01")  # serialization failure, deadlock


class _MultiDatabaseDecorator(TransactionDecorator[None]):
    def __init__(self, using: Sequence[str]) -> None:
        if isinstance(using, str) or not using:
            raise TypeError('`using` must be a list of databases, such as ["default", "billing"]')
        self._using = list(dict.fromkeys(using))

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        wrapper = super().__call__(function)
        for alias in self._using:  # ATOMIC_REQUESTS must not wrap a decorated view in another transaction
            transaction.non_atomic_requests(using=alias)(wrapper)
        return wrapper


class distributed_atomic(_MultiDatabaseDecorator):  # noqa: N801 (it is used as a function)
    """Runs a function or a `with` block in one transaction over the database aliases in `using`. A nested block joins
    the outer one, and rolls back only its own changes if it raises. `savepoint` and `durable` work as in `atomic`.

    After a deadlock, a serialization failure or a conflict in the store, the outermost decorated function is retried
    for up to RETRY_TIMEOUT_S. A `with` block raises the error instead."""

    def __init__(self, using: Sequence[str], *, savepoint: bool = True, durable: bool = False) -> None:
        super().__init__(using)
        self._savepoint = savepoint
        self._durable = durable

    def _call(self, function: Callable[[], T]) -> T:
        if is_open():
            with self._begin():
                return function()
        return _with_retries(partial(block, self._using), function)

    def _begin(self) -> AbstractContextManager[None]:
        return block(self._using, savepoint=self._savepoint, durable=self._durable)


class distributed_snapshot(_MultiDatabaseDecorator):  # noqa: N801 (it is used as a function)
    """Runs a function or a `with` block on one read-only snapshot of the databases. Each distributed transaction is
    visible in all of them or in none."""

    def _call(self, function: Callable[[], T]) -> T:
        with consistent_snapshot(self._using):
            return function()

    def _begin(self) -> AbstractContextManager[None]:
        return consistent_snapshot(self._using)


def retrying_atomic(using: str | Callable[P, T] = DEFAULT_DB_ALIAS) -> Any:
    """Decorates a view or a task like `atomic`, with or without a database alias. After a deadlock, a serialization
    failure or a connection that breaks before COMMIT, it runs the function again, for up to RETRY_TIMEOUT_S. Within
    another atomic block it only makes a savepoint. It works with any PostgreSQL backend, and needs no settings."""
    if callable(using):
        return retrying_atomic()(using)

    @contextmanager
    def begin(retry: RetryState) -> Iterator[None]:
        with transaction.atomic(using):
            transaction.on_commit(lambda: setattr(retry, "is_committed", True), using)  # a later hook may fail
            try:
                yield
            except Error:
                retry.is_disconnected = bool(getattr(transaction.get_connection(using).connection, "broken", False))
                raise

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        require_plain_function(function)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            call = partial(function, *args, **kwargs)
            if transaction.get_autocommit(using):
                return _with_retries(begin, call)
            with transaction.atomic(using):
                return call()

        transaction.non_atomic_requests(using=using)(wrapper)
        return wrapper

    return decorate


def _with_retries(begin: Callable[[RetryState], AbstractContextManager[None]], function: Callable[[], T]) -> T:
    retry = RetryState()
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    pause = PAUSE_S
    while True:
        retry.is_disconnected = False
        try:
            with begin(retry):
                return function()
        except (Error, StoreError) as error:
            if retry.is_committed or not (retry.is_disconnected or _is_retryable(error)) or time.monotonic() > deadline:
                raise
        time.sleep(random.uniform(0, pause))
        pause = min(2 * pause, MAX_PAUSE_S)


def _is_retryable(error: Error | StoreError) -> bool:
    """Returns whether the transaction changed nothing and a retry may succeed."""
    if isinstance(error, StoreError):
        return error.info.retryable and error.info.outcome == DID_NOT_HAPPEN
    return sqlstate(error) in RETRYABLE_SQLSTATES
