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
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.timing import ExponentialDelay
from txstore.transactions import TransactionDecorator, require_plain_function

P = ParamSpec("P")
T = TypeVar("T")

RETRY_TIMEOUT_S = 10.0  # no retry begins later than this after the first attempt
# The pause before a retry is random. Its upper bound begins at PAUSE_S, and doubles up to MAX_PAUSE_S.
PAUSE_S = 0.02
MAX_PAUSE_S = 1.0
RETRYABLE_SQLSTATES = ("40001", "40P01")  # serialization failure, deadlock


class _MultiDatabaseDecorator(TransactionDecorator[None]):
    """The base class of the decorators that take a list of database aliases. It ignores an alias that is repeated."""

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
    """Runs a function or a `with` block in one transaction over several PostgreSQL databases.

        @distributed_atomic(using=["default", "billing"])
        def check_out(order): ...

    All databases commit or none does, even after a crash. What you write to the store with `current_transaction()`
    commits with them. Callbacks of Django's `transaction.on_commit` run after all have committed.

    - `using`: a list of aliases from the setting `DATABASES`. Each database must allow prepared transactions
      (`max_prepared_transactions`). One alias may instead be the store itself, with `"ENGINE": "txstore.backend"`.
    - `savepoint`: whether a nested block makes savepoints, as in Django's `atomic`.
    - `durable`: whether the block must be the outermost one, as in `atomic`.

    A nested block joins the outer one, and rolls back only its own changes if it raises. It may name only databases
    that the outer one names.

    After a deadlock, a serialization failure or a conflict in the store, the outermost decorated function is retried
    for up to ten seconds (`RETRY_TIMEOUT_S`). A `with` block raises the error instead.

    Besides the exceptions of your own code and Django's database errors, it raises:

    - `TypeError` if `using` is empty or a string, or if the function is a coroutine function, a generator or a Celery
      task object.
    - `RuntimeError` if a database is not PostgreSQL or is already in a transaction, if the block lies within
      `transactional`, or if a nested block is `durable` or names a further database.
    - `BadRequest` if a database has no free slot for a prepared transaction.
    - another `StoreError` if the store does not confirm the decision to commit. `info.outcome` says whether the
      transaction happened. If that is unknown, recovery later commits it in all databases or in none.
    """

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
    """Runs a function or a `with` block on one read-only snapshot of several PostgreSQL databases.

        with distributed_snapshot(using=["default", "billing"]): ...

    `using` is a list of aliases from the setting `DATABASES`. Each transaction of `distributed_atomic` is visible in
    all of these databases or in none. Their commits wait only while the snapshot is being taken. The snapshot does not
    cover the store's own tables.

    It raises:

    - `TypeError` if `using` is empty or a string, or if the function is a coroutine function, a generator or a Celery
      task object.
    - `RuntimeError` if a database is not PostgreSQL, is a standby, or is already in a transaction.
    - Django's `OperationalError` if an unsettled distributed transaction prevents the snapshot for ten seconds.
    """

    def _call(self, function: Callable[[], T]) -> T:
        with consistent_snapshot(self._using):
            return function()

    def _begin(self) -> AbstractContextManager[None]:
        return consistent_snapshot(self._using)


def retrying_atomic[**P, T](using: str | Callable[P, T] = DEFAULT_DB_ALIAS) -> Any:
    """Decorates a view or a task like Django's `atomic`, and runs it again if a retry may succeed.

        @retrying_atomic  # or @retrying_atomic("alias")
        def cancel(request, pk): ...

    `using` is an alias from the setting `DATABASES`. The decorator works with any PostgreSQL backend, and needs no
    settings of txstore. It is not a context manager.

    After a deadlock, a serialization failure or a connection that breaks before COMMIT, it runs the function again, for
    up to ten seconds (`RETRY_TIMEOUT_S`). Then it raises the last error. So send mails and start tasks with
    `transaction.on_commit`. Within another atomic block it only makes a savepoint, and does not retry.

    Raises `TypeError` for a coroutine function, a generator or a Celery task object; put it below `@shared_task`.
    """
    if callable(using):  # the decorator is used without parentheses
        return retrying_atomic()(using)

    @contextmanager
    def begin(retry: RetryState) -> Iterator[None]:
        with transaction.atomic(using):
            # This hook runs first, so the failure of a later hook cannot cause a retry of committed work.
            transaction.on_commit(lambda: setattr(retry, "is_committed", True), using)
            try:
                yield
            except Error:
                # COMMIT is sent outside this `try`, so a connection that is broken here has committed nothing.
                retry.is_disconnected = bool(getattr(transaction.get_connection(using).connection, "broken", False))
                raise

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        require_plain_function(function)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            call = partial(function, *args, **kwargs)
            if transaction.get_autocommit(using):  # there is no outer transaction
                return _with_retries(begin, call)
            with transaction.atomic(using):
                return call()

        # With ATOMIC_REQUESTS, Django would wrap the view in an outer transaction, which rules out retries.
        transaction.non_atomic_requests(using=using)(wrapper)
        return wrapper

    return decorate


def _with_retries[T](begin: Callable[[RetryState], AbstractContextManager[None]], function: Callable[[], T]) -> T:
    """Calls the function within the block that `begin` opens, and repeats both while a retry is safe and may help."""
    retry = RetryState()
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    pause = ExponentialDelay(PAUSE_S, MAX_PAUSE_S)
    while True:
        retry.is_disconnected = False
        try:
            with begin(retry):
                return function()
        except (Error, StoreError) as error:
            if retry.is_committed or not (retry.is_disconnected or _is_retryable(error)) or time.monotonic() > deadline:
                raise
        time.sleep(random.uniform(0, pause.seconds))
        pause.double()


def _is_retryable(error: Error | StoreError) -> bool:
    """Returns whether the transaction changed nothing and a retry may succeed."""
    if isinstance(error, StoreError):
        return error.info.retryable and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
    return sqlstate(error) in RETRYABLE_SQLSTATES
