"""Cancels a session's running statement, because its client has asked for that or has gone.

*Invariant*: a write that may have committed is never reported as cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from nodes.client.aio import Cluster
from nodes.client.exchange import attempt_ids
from nodes.errors import DID_NOT_HAPPEN, StoreError
from txstore.pgwire.errors import cancelled

CANCEL_EVERY_S = 0.1

T = TypeVar("T")


class Interrupts:
    def __init__(self, client: Callable[[], Cluster]) -> None:
        self._client = client
        self._interrupt: Callable[[], object] | None = None
        self._is_abandoned = self._is_pending = False

    def interrupt(self) -> None:
        """Cancels the running statement: at once if it waits for the store, or else before it next does. A COMMIT goes
        on."""
        self._is_pending = self._interrupt is None
        if self._interrupt is not None:
            self._interrupt()
            self._interrupt = None

    def forget(self) -> None:
        """Call it when a statement begins, because an earlier request to cancel was not meant for it."""
        self._is_pending = False

    def abandon(self) -> None:
        """Cancels the running statement and all later ones, including COMMIT."""
        self._is_abandoned = True
        self.interrupt()

    def refuse_if_abandoned(self) -> None:
        if self._is_abandoned:
            raise cancelled()

    def refuse_if_interrupted(self) -> None:
        if self._is_pending or self._is_abandoned:
            self._is_pending = False
            raise cancelled()

    async def interruptible(self, work: Callable[[], Awaitable[T]]) -> T:
        self.refuse_if_interrupted()
        try:
            async with asyncio.timeout(None) as limit:
                self._interrupt = lambda: limit.reschedule(0)
                return await work()
        except TimeoutError:
            raise cancelled() from None
        finally:
            self._interrupt = None

    async def fenced_if_interrupted(self, work: Callable[[], Awaitable[T]]) -> T:
        """A write may commit at any moment, so the store must decide whether cancelling it came in time."""
        self.refuse_if_interrupted()
        ids, cancelling = list[str](), list[asyncio.Task[None]]()
        attempt_ids.set(ids)
        self._interrupt = lambda: cancelling.append(asyncio.create_task(self._cancel(ids)))
        try:
            return await work()
        except StoreError as error:
            raise cancelled() if cancelling and error.info.outcome == DID_NOT_HAPPEN else error from None
        finally:
            self._interrupt = None
            attempt_ids.set(None)
            for task in cancelling:
                task.cancel()

    async def _cancel(self, ids: list[str]) -> None:
        while True:
            with suppress(StoreError):
                if ids:
                    await self._client().cancel(ids[-1])
            await asyncio.sleep(CANCEL_EVERY_S)
