"""Defines the client's calls for named locks and elections (txstore/protocol/leases.py)."""

from __future__ import annotations

import os
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable

from txstore.client.pool import UserChannel
from txstore.client.submission import Submission
from txstore.protocol import lock_table
from txstore.protocol.leases import MAX_POLL_S, AsyncLock, Lease, LeaseClient, LockOptions, wait_timeout
from txstore.protocol.lock_table import Claim
from txstore.protocol.requests import Reply, Request


class LockMixin(ABC):
    """All times are in seconds."""

    _channel: UserChannel

    @abstractmethod
    def _seconds(self, timeout: float | None) -> float: ...

    def lock(
        self,
        name: str,
        ttl: float = 30.0,
        *,
        shared: bool = False,
        blocking: bool = True,
        timeout: float | None = None,
        holder: str = "",
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        """Returns a lock, which `with` acquires and releases. It is lost if its lease is not renewed for `ttl`.

        `with` waits in a fair queue for up to `timeout`, or not at all unless it is `blocking`, and then raises
        LockNotAvailable. Any number of `shared` holders may have the lock together. Others see `holder`, which is by
        default this machine and process. The renewing thread or task calls `on_lost` when it notices a loss.
        """
        holder = holder or f"{socket.gethostname()}:{os.getpid()}"
        return AsyncLock(self._leases, LockOptions(name, ttl, shared, holder, wait_timeout(blocking, timeout), on_lost))

    def campaign(
        self, name: str, ttl: float = 10.0, *, holder: str = "", on_lost: Callable[[], object] | None = None
    ) -> AsyncLock:
        """Returns the leadership of an election, which is the exclusive lock `name`. Its release resigns."""
        return self.lock(name, ttl, holder=holder, on_lost=on_lost)

    async def leader(self, name: str, timeout: float | None = None) -> Claim | None:
        """Returns the exclusive holder of the lock, if it has one."""
        lock_table.check_text("name", name)
        found = await self.locks(name, limit=1, timeout=timeout)
        return found[0] if found and found[0].is_held and not found[0].is_shared else None

    async def _next_leader(self, name: str, current: Claim | None, timeout: float | None = None) -> Claim | None:
        """Waits until the leader is not the known one, and returns it. `timeout` applies to each poll."""
        while ((found := await self.leader(name, timeout)) and found.id) == (current and current.id):
            await self._channel.env.sleep(MAX_POLL_S)
        return found

    async def watch_leader(self, name: str, timeout: float | None = None) -> AsyncIterator[Claim | None]:
        """Yields the leader, and then each change. It polls four times a second, so it may miss a shorter term."""
        current = await self.leader(name, timeout)
        while True:
            yield current
            current = await self._next_leader(name, current, timeout)

    async def locks(self, name: str = "", limit: int = 1_000, timeout: float | None = None) -> list[Claim]:
        """Returns the claims to one lock, or to all in the order of their names. Holders come before their queue."""
        return await self._leases(timeout).claims(name, limit)

    async def take_lease(
        self, name: str, ttl: float, shared: bool = False, holder: str = "", wait: float = 0.0
    ) -> Lease:
        """Takes a lock whose lease the caller must renew. Raises LockNotAvailable after waiting for `wait`."""
        return await self._leases(None).take(name, ttl, shared, holder, wait)

    async def renew_lease(self, lease: str, ttl: float, timeout: float | None = None) -> None:
        """Makes the lease last for `ttl` from now. Raises LockLost if it has ended, or belongs to another user."""
        await self._leases(timeout).renew(lease, ttl)

    async def release_lease(self, lease: str, timeout: float | None = None) -> bool:
        """Returns False if this user had no such lease."""
        return await self._leases(timeout).release(lease)

    def _leases(self, timeout: float | None) -> LeaseClient:
        return LeaseClient(self._channel.env, self._channel.user, self._submit_for_lease, self._seconds(timeout))

    async def _submit_for_lease(self, request: Request) -> Reply:
        return await Submission(self._channel, request).run()
