"""Provides the blocking lock, which runs the coroutines of `Renewed` in the caller's thread."""

from __future__ import annotations

from types import TracebackType

from txstore.client.locks.renewed import Renewed
from txstore.client.threads import run


class Lock:
    """`with` acquires and releases it. A thread renews its lease. `Renewed` describes the methods."""

    def __init__(self, renewed: Renewed) -> None:
        self._renewed = renewed

    def __enter__(self) -> Lock:
        run(self._renewed.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        run(self._renewed.__aexit__(kind, error, at))

    @property
    def is_held(self) -> bool:
        return self._renewed.is_held

    @property
    def is_lost(self) -> bool:
        return self._renewed.is_lost

    @property
    def lease(self) -> str:
        return self._renewed.lease

    @property
    def token(self) -> int:
        return self._renewed.token

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        return run(self._renewed.acquire(blocking, timeout))

    def release(self) -> None:
        run(self._renewed.release())
