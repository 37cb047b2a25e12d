"""Cancels a session's running statement, because its client has asked for that or has gone, or its time is up.

*Invariant*: a write that may have committed is never reported as cancelled.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import TypeVar

from txstore.client.aio import AsyncCluster
from txstore.client.exchange import attempt_ids
from txstore.client.transaction import AsyncTransaction
from txstore.errors import DID_NOT_HAPPEN, StoreError
from txstore.protocol.requests import Reply
from txstore.server.pgwire.errors import STATEMENT_TIMEOUT, cancelled
from txstore.server.pgwire.settings import SessionSettings

CANCEL_EVERY_S = 0.1

T = TypeVar("T")


class Interrupts:
    def __init__(self, client: Callable[[], AsyncCluster], settings: SessionSettings) -> None:
        self.has_timed_out = False
        self.attempts: list[str] = []  # the ids of the one-shot write that is running
        self._client, self._settings = client, settings
        self._loop = asyncio.get_running_loop()
        self._deadline = inf
        self._interrupt: Callable[[], object] | None = None
        self._is_abandoned = self._is_pending = False

    def interrupt(self) -> None:
        """Cancels the running statement: at once if it waits for the store, or else before it next does."""
        self._is_pending = self._interrupt is None
        if self._interrupt is not None:
            self._interrupt()
            self._interrupt = None

    def clear_pending(self) -> None:
        """Call it when a statement begins, because an earlier request to cancel was not meant for it."""
        self._is_pending = False

    def start_clock(self) -> None:
        """Starts the time of a statement."""
        timeout_ms = self._settings.statement_timeout_ms
        self._deadline = self._loop.time() + timeout_ms / 1000 if timeout_ms else inf
        self.has_timed_out = False

    def _start_timer(self) -> asyncio.TimerHandle:
        deadline = min(self._deadline, self._loop.time() + self._settings.request_timeout_ms / 1000)
        return self._loop.call_at(deadline, self._on_timeout)

    def _on_timeout(self) -> None:
        if self._interrupt is not None:
            self.has_timed_out = True
            self.interrupt()

    def _error(self) -> StoreError:
        return cancelled(STATEMENT_TIMEOUT) if self.has_timed_out else cancelled()

    def abandon(self) -> None:
        """Cancels the running statement and all later ones, including COMMIT."""
        self._is_abandoned = True
        self.interrupt()

    def check_for_interrupts(self) -> None:
        self.has_timed_out = self._loop.time() >= self._deadline
        if self._is_pending or self._is_abandoned or self.has_timed_out:
            self._is_pending = False
            raise self._error()

    async def interruptible(self, work: Callable[[], Awaitable[T]]) -> T:
        self.check_for_interrupts()
        timer = self._start_timer()
        try:
            async with asyncio.timeout(None) as limit:
                self._interrupt = lambda: limit.reschedule(0)
                result = await work()
            self._is_pending |= limit.when() is not None  # the answer was quicker, but the statement may go on
            return result
        except TimeoutError:
            raise self._error() from None
        finally:
            timer.cancel()
            self._interrupt = None

    async def before_timeout(self, work: Awaitable[T]) -> T:
        """Waits for the client, which only a `statement_timeout` of its own choice limits."""
        if self._deadline == inf:
            return await work
        try:
            async with asyncio.timeout_at(self._deadline):
                return await work
        except TimeoutError:
            raise cancelled(STATEMENT_TIMEOUT) from None

    async def fenced_if_interrupted(self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs a one-shot write."""
        self.check_for_interrupts()
        self.attempts = []
        attempt_ids.set(self.attempts)
        timer = self._start_timer()
        try:
            return await self._run_fenceable(work, self.attempts)
        finally:
            timer.cancel()
            attempt_ids.set(None)
            self.attempts = []

    async def commit(self, txn: AsyncTransaction) -> Reply:
        """Its deferred checks may wait for locks. As in PostgreSQL, `statement_timeout` does not limit that."""
        if self._is_abandoned:
            raise cancelled()
        return await self._run_fenceable(txn.commit, [txn.id])

    async def _run_fenceable(self, work: Callable[[], Awaitable[T]], ids: list[str]) -> T:
        """The last of the `ids` may commit at any moment, so the store must decide whether a cancel came in time."""
        cancelling: list[asyncio.Task[None]] = []
        self._interrupt = lambda: cancelling.append(asyncio.create_task(self._cancel(ids)))
        try:
            return await work()
        except StoreError as error:
            raise self._error() if cancelling and error.info.outcome == DID_NOT_HAPPEN else error from None
        finally:
            self._interrupt = None
            for task in cancelling:
                task.cancel()

    async def _cancel(self, ids: list[str]) -> None:
        while True:
            with suppress(StoreError):
                if ids:
                    await self._client().cancel(ids[-1])
            await asyncio.sleep(CANCEL_EVERY_S)
