"""What is a decorator and a context manager, for any number of calls and blocks, in any number of threads."""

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

_entered: ContextVar[tuple[AbstractContextManager[Any], ...]] = ContextVar("txstore.client.blocks", default=())
"""The blocks that this thread, or task, is in; the innermost comes last."""


class Blocks(ABC, Generic[T]):
    """A subclass says how a decorated function is called, and what a block is."""

    @abstractmethod
    def _call(self, function: Callable[[], R]) -> R:
        """What the function gives, called within a block, or within several, one after the other."""

    @abstractmethod
    def _begin(self) -> AbstractContextManager[T]:
        """A new block."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        if any(is_late(function) for is_late in LATE):
            words = "does not do its work in the call, so no transaction can hold it; for coroutines there is"
            raise TypeError(f"{function.__qualname__} {words} nodes.client.aio")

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
