"""Runs a view or a Celery task under a named lock (docs/how-to/locks.md).

    @locked("order-{order_id}", timeout=5)      # the name may use the function's arguments
    @transactional
    def ship(request, order_id):
        …

*Invariant*: if `transactional` begins a transaction within the function, it commits only while the lock is held.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, ParamSpec, TypeVar, cast

from django.http import HttpRequest, JsonResponse

from txstore import transactions
from txstore.client import Lock
from txstore.conf import get_cluster
from txstore.errors import LockLost, LockNotAvailable
from txstore.transactions import require_plain_function

P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger(__name__)


def locked(name: str, ttl: float = 30.0, **options: Any) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Returns a decorator that runs a function, a view or a Celery task while it holds a named lock.

    - `name`: the name of the lock. It is a format string that may use the function's arguments: `"order-{order_id}"`.
    - `ttl`: the seconds that the lease lasts, from 0.1 to a day. It is renewed in the background while the function
      runs.
    - `options`: the other arguments of `Cluster.lock`, which are `shared`, `blocking`, `timeout` (in seconds), `holder`
      and `on_lost`. By default, a call waits for the lock without a limit.

    Put the decorator below `@shared_task`, and above `@transactional`. The transaction then has a lock fence: its
    commit raises `LockLost` if the lease has ended. A loss that no commit has met is only logged. The lock fence does
    not cover the ORM.

    If the lock is not free in time, a view answers 409, and any other function raises `LockNotAvailable`. A call within
    a transaction raises `RuntimeError`, because that transaction would commit after the release. Decorating a coroutine
    function, a generator or a Celery task object raises `TypeError`.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        require_plain_function(function)
        signature = inspect.signature(function)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            if transactions.in_transaction():
                raise RuntimeError("take the lock before the transaction begins: put @locked above @transactional")
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            cluster = get_cluster()
            full_name = name.format_map({**kwargs, **bound.arguments})
            lock = cluster.lock(full_name, ttl, **options)
            if lock.acquire():
                with _holding(lock):
                    return function(*args, **kwargs)
            error = LockNotAvailable(f"another holds the lock {full_name!r}, or waits for it")
            # A view gets the request as its first argument, or as its second if it is a method.
            if not any(map(_is_request, args[:2])):
                raise error
            return cast(T, JsonResponse({"code": error.code, "detail": str(error)}, status=error.status))

        return wrapper

    return decorate


@contextmanager
def _holding(lock: Lock) -> Iterator[None]:
    """Makes an acquired lock the lock fence of the transactions that begin in the block, and then releases it.

    A lost lock is only logged, because it must not turn a function whose transaction has committed into a failure.
    """
    token = transactions.lock_fences.set((*transactions.lock_fences.get(), lock))
    try:
        yield
    finally:
        transactions.lock_fences.reset(token)
        try:
            lock.release()
        except LockLost as error:
            logger.warning("%s", error)


def _is_request(argument: object) -> bool:
    """Returns whether the argument is a request of Django, or one of DRF, which wraps Django's."""
    return isinstance(argument, HttpRequest) or isinstance(getattr(argument, "_request", None), HttpRequest)
