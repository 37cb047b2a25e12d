"""Builds named locks, leases and elections from the transactions of lock_table.py.

A *claim* asks for a lock. Once granted, it is a *lease*, which ends after its `ttl` in seconds unless it is renewed. A
*lock fence* makes a transaction commit only while a lease holds. The Python client and the nodes' SQL sessions both use
this module.

`LeaseClient` keeps no state, so any process may continue with the id of a lease. `AsyncLock` renews its lease in the
background. A claim that cannot be granted at once queues, and polls with snapshot reads, which take no locks. It polls
often only while few are ahead of it and the queue has just moved.

*Invariant*: `is_held` turns false before the store ends the lease. It measures the ttl from the moment before the
request was sent, and the store only from when the request ran. That fails if the store's time jumps ahead or this
machine is suspended, and then only a lock fence protects data.
See docs/architecture/features.md#named-locks.
"""

from __future__ import annotations

import logging
import math
import re
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import NamedTuple, Self

from txstore import errors
from txstore.errors import TxnOutcome
from txstore.protocol import library_sql, lock_table
from txstore.protocol.lock_table import Claim, ClaimRequest
from txstore.protocol.requests import Reply, Statement
from txstore.protocol.timing import Backoff, Deadline, TaskEnvironment, Wakeup

RESERVED_PREFIX = library_sql.OWN_LOCKS
MIN_TTL_S = 0.1
MAX_TTL_S = 86_400.0
WAITER_TTL_S = 3.0  # a waiter that has died delays those behind it for at most this long
MIN_POLL_S = 0.002
MAX_POLL_S = 0.25
WITHDRAW_TIMEOUT_S = 1.0  # the timeout for leaving the queue
RENEW_FRACTION = 1 / 3  # a lease is renewed when this part of its ttl has passed
RETRY_S = 0.05  # the pause after a renewal has failed
log = logging.getLogger("txstore.client")

Submit = Callable[[list[Statement], int], Awaitable[Reply]]  # runs a transaction, with a timeout in milliseconds

# SQL sessions use this to notice a cancel, and to pass the other waiters where that resolves a deadlock.
OnPoll = Callable[[], Awaitable[bool]]
"""Runs before each try, and may end the wait by raising a StoreError. After True, a claim waits only for the
holders."""


class Lease(NamedTuple):
    """A granted claim to a lock, with the `id` by which it is renewed, released, or used as a lock fence.

    `token` is the timestamp of the grant, so a later holder has a greater one. The request for it was sent at
    `sent_at`, in seconds of this process's monotonic clock.
    """

    id: str
    token: int
    sent_at: float


class LeaseClient:
    """Takes, renews, releases and lists leases for one `user`.

    `seconds` is the timeout of each request to the store. The coroutines raise StoreError.
    """

    def __init__(self, env: TaskEnvironment, user: int, submit: Submit, seconds: float) -> None:
        self.env = env
        self._user = user
        self._submit = submit
        self._seconds = seconds

    async def take(
        self,
        name: str,
        ttl: float,
        shared: bool,
        holder: str,
        wait: float,
        on_poll: OnPoll | None = None,
        tag: str = "",
    ) -> Lease:
        """Takes the lock `name` for `ttl` seconds, and returns the lease. `holder` is the text that others see in the
        claim.

        It waits for up to `wait` seconds, which may be 0 or infinite, and then raises LockNotAvailable. If the cluster
        is unavailable, it keeps trying for that time, and then raises Unavailable.
        """
        lock_table.check_text("name", name)
        lock_table.check_text("holder", holder, may_be_empty=True)
        _check_ttl(ttl)
        if tag and not re.fullmatch(f"[0-9a-f]{{{lock_table.TAG_DIGITS}}}", tag):
            raise errors.BadRequest(f"a tag has {lock_table.TAG_DIGITS} hexadecimal digits; nothing was asked")
        if self._user and name.startswith(RESERVED_PREFIX):
            message = f"the locks whose names begin with {RESERVED_PREFIX!r} are the store's own; nothing was asked"
            raise errors.Forbidden(message)
        if not wait >= 0:  # unlike `wait < 0`, this also refuses NaN
            raise errors.BadRequest(f"the time to wait for a lock cannot be {wait}; nothing was asked")
        request = ClaimRequest(name, secrets.token_hex(8), bool(shared), holder, self._user, tag)
        acquisition = _Acquisition(self, request, ttl, on_poll)
        try:
            return await acquisition.run(Deadline(self.env, wait))
        except errors.StoreError:
            await acquisition.withdraw()
            raise
        except BaseException:  # a caller that is cancelled can send nothing itself
            self.env.spawn(acquisition.withdraw())
            raise

    async def renew(self, lease: str, ttl: float) -> None:
        """Makes the lease with this id last for `ttl` seconds from now. Raises LockLost if it has ended."""
        _check_ttl(ttl)
        try:
            await self._submit_idempotent(lock_table.renew(lease, self._user, ttl))
        except errors.StoreError as error:
            raise errors.LockLost.from_lease_check(error, lock_table.name_of(lease)) from None

    async def release(self, lease: str) -> bool:
        """Ends the lease with this id. Returns False if it is certain that the lease had been deleted before.

        After a lost answer, that cannot be told, and it returns True.
        """
        try:
            reply, is_repeat = await self._submit_idempotent(lock_table.release(lease, self._user))
        except errors.BadRequest as error:
            if error.info.sqlstate != errors.UNDEFINED_TABLE:
                raise
            return False
        return is_repeat or reply.results_lost or reply.results[0].row_count > 0

    async def claims(self, name: str, limit: int) -> list[Claim]:
        """Returns up to `limit` claims to the lock `name`, or to all locks for "". Holders come before their queue."""
        try:
            reply = await self.submit(lock_table.listing(name, limit))
        except errors.BadRequest as error:
            if error.info.sqlstate != errors.UNDEFINED_TABLE:
                raise
            return []
        return [Claim.of(row) for row in reply.results[0].rows]

    async def submit(self, statements: list[Statement], seconds: float = 0.0) -> Reply:
        """Runs the statements as one transaction. `seconds` replaces the timeout, unless it is 0."""
        return await self._submit(statements, round(1_000 * (seconds or self._seconds)))

    async def _submit_idempotent(self, statements: list[Statement]) -> tuple[Reply, bool]:
        """Runs statements that may safely happen twice, and sends them once more if the outcome is unknown.

        Returns the reply, and whether they were sent again.
        """
        try:
            return await self.submit(statements), False
        except errors.StoreError as error:
            if error.info.outcome != TxnOutcome.UNKNOWN:
                raise
        return await self.submit(statements), True


class _Acquisition:
    """Serves one claim, from its first try to its grant."""

    def __init__(self, leases: LeaseClient, request: ClaimRequest, ttl: float, on_poll: OnPoll | None) -> None:
        self._leases = leases
        self._request = request
        self._ttl = ttl
        self._on_poll = on_poll
        self._now = leases.env.now
        self._ticket = lock_table.NO_TICKET  # its place in the queue; lower ones come first
        self._may_have_row = False  # in the table of locks, so that `withdraw` must delete it
        self._queued_at = -WAITER_TTL_S  # when it last wrote its row in the queue
        self._ahead = 0  # the number of claims that must end before this one is granted
        self._moved_at = self._now()  # when that number last changed

    async def run(self, deadline: Deadline) -> Lease:
        """Tries and waits until the claim is granted. Raises LockNotAvailable or Unavailable after the deadline."""
        env = self._leases.env
        failures = 0
        backoff = Backoff(env)
        while True:
            if self._on_poll is not None and await self._on_poll():
                self._ticket = 0  # no waiter has an earlier ticket, so this skips the queue
            try:
                if not self._ahead and (lease := await self._try_acquire()) is not None:
                    return lease
                if deadline.left() <= 0:
                    raise errors.LockNotAvailable(f"another holds the lock {self._request.name!r}, or waits for it")
                await self._wait(deadline)
            except errors.StoreError as error:
                failures += 1
                is_unknown = error.info.outcome == TxnOutcome.UNKNOWN
                if error.info.sqlstate == errors.UNDEFINED_TABLE:
                    await self._create_table()
                elif not (is_unknown or error.info.retryable):
                    raise
                # If the first failure has an unknown outcome, the claim gets one more try, even without time left.
                elif not await backoff.pause(deadline.left()) and not (is_unknown and failures == 1):
                    raise errors.Unavailable(f"the lock {self._request.name!r} was not taken: {error}") from error

    async def withdraw(self) -> None:
        """Deletes the claim's row, if it may have one. If that fails, the row just expires."""
        if self._may_have_row:
            with suppress(errors.StoreError):
                await self._leases.submit(lock_table.withdraw(self._request), WITHDRAW_TIMEOUT_S)

    async def _try_acquire(self) -> Lease | None:
        """Tries the grant once. Returns None if another claim is in the way."""
        nonce = (self._request.tag + secrets.token_hex(8))[:16]
        sent_at = self._now()
        had_row = self._may_have_row
        self._may_have_row = True
        try:
            reply = await self._leases.submit(lock_table.grant(self._request, self._ticket, nonce, self._ttl))
        except errors.ExpectationFailed:
            self._may_have_row = had_row
            return None
        return Lease(lock_table.lease_id(self._request, nonce), reply.commit_ts, sent_at)

    async def _wait(self, deadline: Deadline) -> None:
        """Pauses, counts the claims ahead, and keeps its place behind them."""
        # The pause grows with the number of claims ahead, and with the time for which that number has not changed.
        pause = MIN_POLL_S * self._ahead**2 + (self._now() - self._moved_at) / 10
        await self._leases.env.sleep(max(0.0, min(pause, MAX_POLL_S, deadline.left())))
        reply = await self._leases.submit(lock_table.claims_ahead(self._request, self._ticket))
        self._ticket = min(self._ticket, reply.ts)  # the timestamp of its first poll becomes its ticket
        ahead = len(reply.results[0].rows)
        if ahead != self._ahead:
            self._ahead = ahead
            self._moved_at = self._now()
        # A waiter's row expires too, so it is written again after a third of its lifetime.
        if ahead and self._now() - self._queued_at > WAITER_TTL_S / 3:
            sent_at = self._now()
            self._may_have_row = True
            await self._leases.submit(lock_table.queue(self._request, self._ticket, WAITER_TTL_S))
            self._queued_at = sent_at

    async def _create_table(self) -> None:
        await self._leases.submit([Statement(library_sql.LOCK_CREATE, is_internal=True)])


def _check_ttl(ttl: float) -> None:
    if not MIN_TTL_S <= ttl <= MAX_TTL_S:
        raise errors.BadRequest(f"ttl is from {MIN_TTL_S} to {MAX_TTL_S:.0f} seconds, not {ttl!r}; nothing was asked")


@dataclass(frozen=True)
class LockOptions:
    """The arguments with which an `AsyncLock` was made. `LockMixin.lock` in txstore/client/locks.py describes them.

    `wait` is how long `async with` waits for the lock. It is in seconds, like `ttl`.
    """

    name: str
    ttl: float
    shared: bool
    holder: str
    wait: float
    on_lost: Callable[[], object] | None


@dataclass
class _HeldLease:
    """The state of an `AsyncLock` from one grant to its release or loss.

    The lease counts as held `until` that time of the monotonic clock. `released` wakes the task that renews it.
    """

    lease: Lease
    until: float
    released: Wakeup
    is_released: bool = False
    is_lost: bool = False


class AsyncLock:
    """A named lock, whose lease is renewed in the background while it is held.

    `async with` acquires and releases it. One task uses it at a time, and it is not reentrant. `leases` returns a
    client whose requests have the given timeout in seconds, or the default for None.
    """

    def __init__(self, leases: Callable[[float | None], LeaseClient], options: LockOptions) -> None:
        self._leases = leases
        self._options = options
        self._env = leases(None).env
        self._held: _HeldLease | None = None
        self.on_poll: OnPoll | None = None

    async def __aenter__(self) -> Self:
        await self._take(self._options.wait)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Releases the lock.

        Raises LockLost if the lock was lost within the block, unless the block has raised an error of its own.
        """
        try:
            await self.release()
        except errors.LockLost:
            if error is None:
                raise

    @property
    def is_held(self) -> bool:
        return self._held is not None and not self._held.is_released and not self.is_lost

    @property
    def is_lost(self) -> bool:
        """Returns whether the last lease has ended before its release. That is final."""
        if (held := self._held) is None:
            return False
        if not held.is_released and self._env.now() >= held.until:
            held.is_lost = True
        return held.is_lost

    @property
    def lease(self) -> str:
        """Returns the id of the last lease, which another process can use as a lock fence."""
        return self._granted().lease.id

    @property
    def token(self) -> int:
        """Returns a number that is greater for every later holder. Other systems can use it to refuse former ones."""
        return self._granted().lease.token

    async def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Takes the lock, and returns False if it is not free in time.

        It waits for `timeout` seconds, or not at all unless it is `blocking`. Without a timeout, it waits for the
        `wait` with which the lock was made.
        """
        try:
            await self._take(wait_timeout(blocking, self._options.wait if timeout is None else timeout))
        except errors.LockNotAvailable:
            return False
        return True

    async def release(self) -> None:
        """Releases the lock, unless it is already released. If no node answers, the lease just expires.

        Raises LockLost if the lock was lost before.
        """
        held = self._held
        was_lost = self.is_lost
        if held is None or held.is_released:
            return
        held.is_released = True
        held.released.set()
        with suppress(errors.StoreError):
            was_lost |= not await self._leases(None).release(held.lease.id)
        if was_lost:
            held.is_lost = True
            message = f"the lock {self._options.name!r} was lost before its release. Fenced writes were safe"
            reason = f"{message}, but other work may have overlapped with another holder's"
            raise errors.LockLost(reason, outcome=TxnOutcome.HAPPENED)

    async def _take(self, wait: float) -> None:
        options = self._options
        if self.is_held:
            raise errors.BadRequest(f"this object already holds the lock {options.name!r}; nothing was asked")
        # An earlier lease that was lost may still have its row.
        with suppress(errors.LockLost):
            await self.release()
        lease = await self._leases(None).take(
            options.name, options.ttl, options.shared, options.holder, wait, self.on_poll
        )
        self._held = held = _HeldLease(lease, lease.sent_at + options.ttl, self._env.new_wakeup())
        self._env.spawn(self._renew(held))

    async def _renew(self, held: _HeldLease) -> None:
        """Renews a lease, in a background task, until it is released or lost."""
        ttl = self._options.ttl
        now = self._env.now
        while True:
            min_pause_s = RETRY_S * min(ttl, 1)
            renew_at = held.until - (1 - RENEW_FRACTION) * ttl
            await held.released.wait(max(min_pause_s, renew_at - now()))
            sent_at = now()
            if held.is_released or held.is_lost or sent_at >= held.until:
                break
            try:
                timeout_s = min(max(held.until - sent_at, 0.01), 10.0)  # the rest of the lease, within limits
                await self._leases(timeout_s).renew(held.lease.id, ttl)
                held.until = sent_at + ttl
            except errors.LockLost:
                break
            except errors.StoreError as error:
                log.info("the lock %r was not renewed: %s", self._options.name, error)
        if not held.is_released:
            held.is_lost = True
            log.warning("the lock %r is lost, because its lease was not renewed in time", self._options.name)
            if self._options.on_lost is not None:
                self._options.on_lost()

    def _granted(self) -> _HeldLease:
        if self._held is None:
            raise errors.BadRequest(f"the lock {self._options.name!r} has not been acquired; nothing was asked")
        return self._held


def wait_timeout(blocking: bool, timeout: float | None) -> float:
    """Returns the seconds to wait for a lock: 0 unless it is `blocking`, and infinity for a `timeout` of None."""
    if not blocking:
        return 0.0
    return math.inf if timeout is None else timeout
