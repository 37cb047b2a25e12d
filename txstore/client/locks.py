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
from txstore.protocol.requests import Reply, Request, Statement


class LockMixin(ABC):
    """Adds the calls for named locks, leases and elections to the client. All times are in seconds."""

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
        """Returns the named lock `name`, which is not acquired yet. A `with` block acquires and releases it.

        - `name` is any printable text of up to 300 bytes.
        - `ttl` is how long a lease lasts, from 0.1 seconds to a day. A thread or task renews the lease, and the lock is
          lost if that fails for `ttl`.
        - `shared` lets any number of shared holders have the lock together.
        - `blocking` and `timeout` say whether `with` waits in a fair queue, and for how many seconds, before it raises
          `LockNotAvailable`. Here a `timeout` of None means for ever.
        - `holder` is the text that others see in `locks`. By default it names this machine and process.
        - `on_lost` is called without arguments by the renewing thread or task when it notices a loss.

        Pass the lock as the `fence` of a transaction, which then commits only while the lock is held.
        """
        holder = holder or f"{socket.gethostname()}:{os.getpid()}"
        return AsyncLock(self._leases, LockOptions(name, ttl, shared, holder, wait_timeout(blocking, timeout), on_lost))

    def campaign(
        self, name: str, ttl: float = 10.0, *, holder: str = "", on_lost: Callable[[], object] | None = None
    ) -> AsyncLock:
        """Returns the leadership of the election `name`, which is the exclusive lock of that name.

        A `with` block waits until this candidate is the leader, and resigns at its end. See `lock` for `ttl` (in
        seconds), `holder` and `on_lost`.
        """
        return self.lock(name, ttl, holder=holder, on_lost=on_lost)

    async def leader(self, name: str, timeout: float | None = None) -> Claim | None:
        """Returns the `Claim` of the leader of the election `name`, with its `holder` and `expires_at`.

        The leader is the exclusive holder of the lock of that name. Returns None if there is none.
        """
        lock_table.check_text("name", name)
        claims = await self.locks(name, limit=1, timeout=timeout)
        return claims[0] if claims and claims[0].is_held and not claims[0].is_shared else None

    async def _next_leader(self, name: str, current: Claim | None, timeout: float | None = None) -> Claim | None:
        """Waits until the leader is not `current`, and returns the new one or None. `timeout` applies to each poll."""
        # This compares the ids of the two claims, or None for no leader.
        while ((leader := await self.leader(name, timeout)) and leader.id) == (current and current.id):
            await self._channel.env.sleep(MAX_POLL_S)
        return leader

    async def watch_leader(self, name: str, timeout: float | None = None) -> AsyncIterator[Claim | None]:
        """Yields the leader of the election `name`, as `leader` returns it, and then each change, for ever.

        It polls four times a second, so it may miss a shorter term. `timeout` applies to each poll.
        """
        current = await self.leader(name, timeout)
        while True:
            yield current
            current = await self._next_leader(name, current, timeout)

    async def locks(self, name: str = "", limit: int = 1_000, timeout: float | None = None) -> list[Claim]:
        """Returns up to `limit` `Claim`s, each of which holds a named lock or waits for it.

        With a `name`, the claims are those to that lock. Otherwise they are those to all locks, in the order of their
        names. Holders come before their queue, and have `is_held`.
        """
        return await self._leases(timeout).claims(name, limit)

    async def take_lease(
        self, name: str, ttl: float, shared: bool = False, holder: str = "", wait: float = 0.0, tag: str = ""
    ) -> Lease:
        """Takes the lock `name` for `ttl` seconds, and returns its `Lease`, which the caller must renew and release.

        Pass the lease's `id` to `renew_lease` and `release_lease`, or as a `fence`. Its `token` is greater for every
        later holder. See `lock` for `shared` and `holder`. Raises `LockNotAvailable` if the lock is not free within
        `wait` seconds. With a `tag` of eight hexadecimal digits, the web server marks the leases of one API token.
        """
        return await self._leases(None).take(name, ttl, shared, holder, wait, tag=tag)

    async def renew_lease(self, lease: str, ttl: float, timeout: float | None = None) -> None:
        """Makes the lease with the id `lease` last for `ttl` seconds from now.

        Raises `LockLost` if the lease has ended, or belongs to another user.
        """
        await self._leases(timeout).renew(lease, ttl)

    async def release_lease(self, lease: str, timeout: float | None = None) -> bool:
        """Releases the lease with the id `lease`, and returns True. Returns False if this user had no such lease."""
        return await self._leases(timeout).release(lease)

    def _leases(self, timeout: float | None) -> LeaseClient:
        return LeaseClient(self._channel.env, self._channel.user, self._submit_for_lease, self._seconds(timeout))

    async def _submit_for_lease(self, statements: list[Statement], timeout_ms: int) -> Reply:
        return await Submission(self._channel, Request(statements, timeout_ms)).run()
