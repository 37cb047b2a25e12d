"""Runs a view or a Celery task under a named lock (docs/how-to/locks.md).

    @locked("order-{order_id}", timeout=5)      # the name may use the function's arguments
    @transactional
    def ship(request, order_id):
        …

*Invariant*: a transaction of `transactional` that begins within commits only while the lock is held.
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
    """Returns a decorator, and takes the arguments of `Cluster.lock`. If the lock is not free in time, a view answers
    409, and any other function raises LockNotAvailable. A call within a transaction raises RuntimeError, because that
    would commit after the release."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        require_plain_function(function)
        signature = inspect.signature(function)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            if transactions.in_transaction():
                raise RuntimeError("take the lock before the transaction begins: put @locked above @transactional")
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            lock = get_cluster().lock(full_name := name.format_map({**kwargs, **bound.arguments}), ttl, **options)
            if lock.acquire():
                with _holding(lock):
                    return function(*args, **kwargs)
            error = LockNotAvailable(f"another holds the lock {full_name!r}, or waits for it")
            if not any(map(_is_request, args[:2])):
                raise error
            return cast(T, JsonResponse({"code": error.code, "detail": str(error)}, status=error.status))

        return wrapper

    return decorate


@contextmanager
def _holding(lock: Lock) -> Iterator[None]:
    """A loss must not turn a function whose transaction has committed into a failure."""
    token = transactions.fences.set((*transactions.fences.get(), lock))
    try:
        yield
    finally:
        transactions.fences.reset(token)
        try:
            lock.release()
        except LockLost as error:
            logger.warning("%s", error)


def _is_request(argument: object) -> bool:
    """DRF wraps Django's request."""
    return isinstance(argument, HttpRequest) or isinstance(getattr(argument, "_request", None), HttpRequest)
