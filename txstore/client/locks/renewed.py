"""Holds a lock, and renews its lease in the background. `txstore.client.aio.Lock` is this class.

*Invariant*: `is_held` counts a lease from before its request was sent. So it turns false before the store's time ends
the lease, unless that time jumps ahead or this machine is suspended. Only a fence protects data in those cases.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Self

from txstore.client.locks.leases import Lease, Leases
from txstore.client.surroundings import Turn
from txstore.errors import HAPPENED, BadRequest, LockLost, LockNotAvailable, StoreError

RENEW_SHARE = 1 / 3  # of the ttl
AGAIN_S = 0.05  # the pause after a renewal has failed

log = logging.getLogger("txstore.client.django_settings")


@dataclass(frozen=True)
class Terms:
    """`wait` is in seconds, like `ttl`. `LockCalls.lock` describes the others."""

    name: str
    ttl: float
    shared: bool
    holder: str
    wait: float
    on_lost: Callable[[], object] | None


@dataclass
class _Tenure:
    """Lasts from one grant to its release or loss."""

    lease: Lease
    until: float
    released: Turn
    is_released: bool = False
    is_lost: bool = False


class Renewed:
    """`async with` acquires and releases it. One task uses it at a time, and it is not reentrant."""

    def __init__(self, leases: Callable[[float | None], Leases], terms: Terms) -> None:
        self._leases, self._terms = leases, terms
        self._surroundings = leases(None).surroundings
        self._tenure: _Tenure | None = None

    async def __aenter__(self) -> Self:
        await self._take(self._terms.wait)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        """Raises LockLost if the lock was lost within the block, unless the block has raised an error of its own."""
        try:
            await self.release()
        except LockLost:
            if error is None:
                raise

    @property
    def is_held(self) -> bool:
        return self._tenure is not None and not self._tenure.is_released and not self.is_lost

    @property
    def is_lost(self) -> bool:
        """Returns whether the last lease has ended before its release. That is final."""
        if (tenure := self._tenure) is None:
            return False
        if not tenure.is_released and self._surroundings.now() >= tenure.until:
            tenure.is_lost = True
        return tenure.is_lost

    @property
    def lease(self) -> str:
        """Returns the id of the last lease, which another process can use as a fence."""
        return self._granted().lease.id

    @property
    def token(self) -> int:
        """Returns a number that is greater for every later holder. Other systems can use it to refuse former ones."""
        return self._granted().lease.token

    async def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Returns False if the lock is not free in time. Without arguments, it waits as `lock` was told to."""
        try:
            await self._take(waiting_time(blocking, self._terms.wait if timeout is None else timeout))
        except LockNotAvailable:
            return False
        return True

    async def release(self) -> None:
        """Raises LockLost if the lock was lost before. If no node answers, the lease just expires."""
        tenure, was_lost = self._tenure, self.is_lost
        if tenure is None or tenure.is_released:
            return
        tenure.is_released = True
        tenure.released.call()
        with suppress(StoreError):
            was_lost |= not await self._leases(None).release(tenure.lease.id)
        if was_lost:
            tenure.is_lost = True
            words = f"the lock {self._terms.name!r} was lost before its release. Fenced writes were safe"
            raise LockLost(f"{words}, but other work may have overlapped with another holder's", outcome=HAPPENED)

    async def _take(self, wait: float) -> None:
        terms = self._terms
        if self.is_held:
            raise BadRequest(f"this object already holds the lock {terms.name!r}; nothing was asked")
        with suppress(LockLost):
            await self.release()
        lease = await self._leases(None).take(terms.name, terms.ttl, terms.shared, terms.holder, wait)
        self._tenure = tenure = _Tenure(lease, lease.asked_at + terms.ttl, self._surroundings.turn())
        self._surroundings.spawn(self._renew(tenure))

    async def _renew(self, tenure: _Tenure) -> None:
        ttl, now = self._terms.ttl, self._surroundings.now
        while True:
            await tenure.released.wait(max(AGAIN_S * min(ttl, 1), tenure.until - (1 - RENEW_SHARE) * ttl - now()))
            asked_at = now()
            if tenure.is_released or tenure.is_lost or asked_at >= tenure.until:
                break
            try:
                await self._leases(min(max(tenure.until - asked_at, 0.01), 10.0)).renew(tenure.lease.id, ttl)
                tenure.until = asked_at + ttl
            except LockLost:
                break
            except StoreError as error:
                log.info("the lock %r was not renewed: %s", self._terms.name, error)
        if not tenure.is_released:
            tenure.is_lost = True
            log.warning("the lock %r is lost, because its lease was not renewed in time", self._terms.name)
            if self._terms.on_lost is not None:
                self._terms.on_lost()

    def _granted(self) -> _Tenure:
        if self._tenure is None:
            raise BadRequest(f"the lock {self._terms.name!r} has not been acquired; nothing was asked")
        return self._tenure


def waiting_time(blocking: bool, timeout: float | None) -> float:
    return 0.0 if not blocking else math.inf if timeout is None else timeout
