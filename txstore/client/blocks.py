"""Provides a base class for objects that are both a decorator and a reentrant, thread-safe context manager."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial, wraps
from types import TracebackType
from typing import Any, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

LATE = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)

_entered: ContextVar[tuple[AbstractContextManager[Any], ...]] = ContextVar(
    "txstore.client.blocks", default=()
)
"""Holds the open blocks of this thread or task. The innermost comes last."""


def refuse_late(function: Callable[..., Any]) -> None:
    """Raises TypeError for a coroutine function or a generator."""
    if any(is_late(function) for is_late in LATE):
        words = "runs after its call has returned, so it cannot be in a transaction or hold a lock; for coroutines, use"
        raise TypeError(f"{function.__qualname__} {words} txstore.client.aio")


class Blocks(ABC, Generic[T]):
    """A subclass says how a decorated function is called, and what a block is."""

    @abstractmethod
    def _call(self, function: Callable[[], R]) -> R:
        """Calls the function in a block, possibly several times, and returns its result."""

    @abstractmethod
    def _begin(self) -> AbstractContextManager[T]:
        """Returns a new block."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        refuse_late(function)

        @wraps(function)
        def within(*args: P.args, **kwargs: P.kwargs) -> R:
            return self._call(partial(function, *args, **kwargs))

        return within

    def __enter__(self) -> T:
        entered = self._begin()
        found = entered.__enter__()
        _entered.set((*_entered.get(), entered))
        return found

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        *outer, entered = _entered.get()
        _entered.set(tuple(outer))
        entered.__exit__(kind, error, at)
