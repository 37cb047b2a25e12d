"""Provides the blocking interactive transaction, which runs the coroutines of `Interactive` in the caller's thread."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, TypeVar

from txstore.client.session import Interactive
from txstore.client.threads import run
from txstore.protocol.requests import Begun, Reply

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    call: Callable[Concatenate[Interactive, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Transaction, P], T]:
    @wraps(call)
    def blocking(txn: Transaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(call(txn._interactive, *args, **kwargs))

    return blocking


class Transaction:
    """`with` begins the transaction, and commits or rolls back at the end. Use it from one thread at a time."""

    def __init__(self, interactive: Interactive) -> None:
        self._interactive = interactive

    def __enter__(self) -> Transaction:
        run(self._interactive.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        run(self._interactive.__aexit__(kind, error, at))

    @property
    def id(self) -> str:
        """Returns the id, which is empty before `begin`."""
        return self._interactive.id

    @property
    def begun(self) -> Begun | None:
        """Returns the time limits, or None before `begin` and if another program began the transaction."""
        return self._interactive.begun

    @property
    def reply(self) -> Reply | None:
        """Returns the result of `commit`, or None before it."""
        return self._interactive.reply

    begin = _blocking(Interactive.begin)
    execute = _blocking(Interactive.execute)
    execute_many = _blocking(Interactive.execute_many)
    query = _blocking(Interactive.query)
    submit = _blocking(Interactive.submit)
    savepoint = _blocking(Interactive.savepoint)
    rollback_to = _blocking(Interactive.rollback_to)
    commit = _blocking(Interactive.commit)
    rollback = _blocking(Interactive.rollback)
