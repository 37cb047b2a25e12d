"""Takes, renews and releases leases. It keeps no state, so any process may continue with the id of a lease.

A claim that cannot be granted at once queues, and polls with snapshot reads, which take no locks. It polls often only
while few are ahead of it and the queue has just moved.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import NamedTuple

from txstore.client.asker import Asker
from txstore.client.locks import table
from txstore.client.locks.table import Claim, Wish
from txstore.client.submission import Submission
from txstore.client.surroundings import Deadline, Pauses
from txstore.errors import (
    UNDEFINED_TABLE,
    UNKNOWN,
    BadRequest,
    ExpectationFailed,
    Forbidden,
    LockLost,
    LockNotAvailable,
    StoreError,
    Unavailable,
)
from txstore.protocol.requests import Reply, Request, Statement

OWN = "txstore."
LEAST_TTL_S, MOST_TTL_S = 0.1, 86_400.0
QUEUED_S = 3.0  # a waiter that has died delays those behind it for at most this long
LEAST_POLL_S, MOST_POLL_S = 0.002, 0.25
LEAVE_S = 1.0  # the timeout for leaving the queue


class Lease(NamedTuple):
    """`token` is the timestamp of the grant, so a later holder has a greater one. The request for it was sent at
    `asked_at`, in seconds of this process's monotonic clock."""

    id: str
    token: int
    asked_at: float


class Leases:
    """`seconds` is the timeout of each request. The coroutines raise StoreError."""

    def __init__(self, asker: Asker, seconds: float) -> None:
        self.surroundings = asker.surroundings
        self._asker, self._seconds = asker, seconds

    async def take(self, name: str, ttl: float, shared: bool, holder: str, wait: float) -> Lease:
        """Waits for up to `wait` seconds, which may be 0 or infinite, and then raises LockNotAvailable. While it waits,
        it outlasts an unavailable cluster."""
        table.check_text("name", name)
        table.check_text("holder", holder, may_be_empty=True)
        _check_ttl(ttl)
        if self._asker.user and name.startswith(OWN):
            raise Forbidden(f"the locks whose names begin with {OWN!r} are the store's own; nothing was asked")
        if not wait >= 0:
            raise BadRequest(f"the time to wait for a lock cannot be {wait}; nothing was asked")
        taking = _Taking(self, Wish(name, secrets.token_hex(8), bool(shared), holder, self._asker.user), ttl)
        try:
            return await taking.run(Deadline(self.surroundings, wait))
        except StoreError:
            await taking.leave()
            raise
        except BaseException:  # a caller that is cancelled can send nothing itself
            self.surroundings.spawn(taking.leave())
            raise

    async def renew(self, lease: str, ttl: float) -> None:
        _check_ttl(ttl)
        try:
            await self._repeated(table.renew(lease, self._asker.user, ttl))
        except StoreError as error:
            raise LockLost.if_missed(error, table.name_of(lease)) from None

    async def release(self, lease: str) -> bool:
        """Returns False if it is certain that the lease had been deleted before."""
        try:
            reply, is_repeat = await self._repeated(table.release(lease, self._asker.user))
        except BadRequest as error:
            if error.info.sqlstate != UNDEFINED_TABLE:
                raise
            return False
        return is_repeat or reply.results_lost or reply.results[0].row_count > 0

    async def claims(self, name: str, limit: int) -> list[Claim]:
        try:
            reply = await self.submit(table.listing(name, limit))
        except BadRequest as error:
            if error.info.sqlstate != UNDEFINED_TABLE:
                raise
            return []
        return [Claim.of(row) for row in reply.results[0].rows]

    async def submit(self, statements: list[Statement], seconds: float = 0.0) -> Reply:
        return await Submission(self._asker, Request(statements, round(1_000 * (seconds or self._seconds)))).run()

    async def _repeated(self, statements: list[Statement]) -> tuple[Reply, bool]:
        """Sends statements that may happen twice once more, if the outcome is unknown. Returns whether it did."""
        try:
            return await self.submit(statements), False
        except StoreError as error:
            if error.info.outcome != UNKNOWN:
                raise
        return await self.submit(statements), True


class _Taking:
    """Serves one claim, from its first try to its grant."""

    def __init__(self, leases: Leases, wish: Wish, ttl: float) -> None:
        self._leases, self._wish, self._ttl = leases, wish, ttl
        self._now = leases.surroundings.now
        self._ticket = table.LAST
        self._may_have_row = False
        self._queued_at = -QUEUED_S
        self._ahead, self._moved_at = 0, self._now()

    async def run(self, deadline: Deadline) -> Lease:
        surroundings, failures = self._leases.surroundings, 0
        pauses = Pauses(surroundings)
        while True:
            try:
                if not self._ahead and (lease := await self._try()) is not None:
                    return lease
                if deadline.left() <= 0:
                    raise LockNotAvailable(f"another holds the lock {self._wish.name!r}, or waits for it")
                await self._wait(deadline)
            except StoreError as error:
                failures += 1
                is_unknown = error.info.outcome == UNKNOWN
                if error.info.sqlstate == UNDEFINED_TABLE:
                    await self._create_table()
                elif not (is_unknown or error.info.retryable):
                    raise
                elif not await pauses.pause(deadline.left()) and not (is_unknown and failures == 1):
                    raise Unavailable(f"the lock {self._wish.name!r} was not taken: {error}") from error

    async def leave(self) -> None:
        if self._may_have_row:
            with suppress(StoreError):
                await self._leases.submit(table.withdraw(self._wish), LEAVE_S)

    async def _try(self) -> Lease | None:
        nonce, asked_at, had_row, self._may_have_row = secrets.token_hex(8), self._now(), self._may_have_row, True
        try:
            reply = await self._leases.submit(table.grant(self._wish, self._ticket, nonce, self._ttl))
        except ExpectationFailed:
            self._may_have_row = had_row
            return None
        return Lease(table.lease_id(self._wish, nonce), reply.commit_ts, asked_at)

    async def _wait(self, deadline: Deadline) -> None:
        """Pauses, counts the claims ahead, and keeps its place behind them."""
        pause = LEAST_POLL_S * self._ahead**2 + (self._now() - self._moved_at) / 10
        await self._leases.surroundings.sleep(max(0.0, min(pause, MOST_POLL_S, deadline.left())))
        reply = await self._leases.submit(table.look(self._wish, self._ticket))
        self._ticket, ahead = min(self._ticket, reply.ts), len(reply.results[0].rows)
        if ahead != self._ahead:
            self._ahead, self._moved_at = ahead, self._now()
        if ahead and self._now() - self._queued_at > QUEUED_S / 3:
            self._may_have_row, asked_at = True, self._now()
            await self._leases.submit(table.queue(self._wish, self._ticket, QUEUED_S))
            self._queued_at = asked_at

    async def _create_table(self) -> None:
        await self._leases.submit([Statement(table.CREATE, of_program=True)])


def _check_ttl(ttl: float) -> None:
    if not LEAST_TTL_S <= ttl <= MOST_TTL_S:
        raise BadRequest(f"ttl is from {LEAST_TTL_S} to {MOST_TTL_S:.0f} seconds, not {ttl!r}; nothing was asked")
