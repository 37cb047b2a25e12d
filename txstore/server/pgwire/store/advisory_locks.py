"""Implements PostgreSQL's advisory locks with the store's named locks (docs/how-to/locks.md).

*Invariant*: a write is fenced by the advisory locks that its session held then, unless it is DDL in autocommit.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from txstore.client.aio import AsyncCluster
from txstore.client.lock_table import claim_of
from txstore.client.locks import AsyncLock
from txstore.client.transaction import AsyncTransaction
from txstore.errors import BadRequest, LockLost, NotSupported, StoreError, TooManyRequests
from txstore.protocol.classifier import UTILITY
from txstore.protocol.requests import Column, NamedLockWait
from txstore.server.pgwire.commands import ADVISORY, SqlCommand, first_call, split
from txstore.server.pgwire.errors import DEADLOCK_DETECTED, sql_error
from txstore.server.pgwire.users import UserState

TTL_S = 10.0
MAX_LOCKS = 200  # that one user holds or waits for, because each costs a write every few seconds
REPORT_EVERY_S = 0.25  # a wait is reported to the deadlock detector after this long, and then this often
REPORT_TIMEOUT_S = 2.0


class AdvisoryCall(NamedTuple):
    """`key` is a SELECT that returns the function's arguments as an array."""

    function: str
    key: SqlCommand
    column: Column

    @property
    def unlocks(self) -> bool:
        """Such a call cannot be cancelled once it has begun, because nothing could undo it."""
        return "unlock" in self.function


class LockUse(NamedTuple):
    is_shared: bool
    is_xact: bool


@dataclass
class _HeldLock:
    lock: AsyncLock
    is_shared: bool
    uses: Counter[LockUse] = field(default_factory=Counter)


def parse_call(command: SqlCommand) -> AdvisoryCall | None:
    """Recognizes a SELECT that has only one call of such a function."""
    if command.kind != UTILITY and command.tokens:
        with suppress(BadRequest):
            function, arguments, tokens = first_call(command, ADVISORY)
            (key,) = split(f"SELECT ARRAY[{arguments}]::bigint[]")
            type = "BOOLEAN" if "try" in function or "unlock" in function else "VOID"
            column = Column(tokens.name() if tokens.take("as") else function, type)
            tokens.end()
            return AdvisoryCall(function, key, column)
    return None


class AdvisoryLocks:
    """Holds the advisory locks of one session. As in PostgreSQL, each lock call needs its own unlock."""

    def __init__(self, user: UserState, client: Callable[[], AsyncCluster], on_lost: Callable[[], None]) -> None:
        self._user, self._client, self._on_lost = user, client, on_lost
        self._held: dict[str, _HeldLock] = {}

    @property
    def fence(self) -> tuple[AsyncLock, ...]:
        return tuple([each.lock for each in self._held.values()])

    @property
    def claims(self) -> list[str]:
        return [claim_of(each.lock.lease) for each in self._held.values()]

    @property
    def outlast_transaction(self) -> bool:
        return any(n and not use.is_xact for each in self._held.values() for use, n in each.uses.items())

    async def run(
        self, call: AdvisoryCall, key: str | None, seconds: float, txn: AsyncTransaction | None
    ) -> str | None:
        """Returns the function's result as a text. It waits for at most `seconds`, and raises StoreError. `txn` is the
        session's open transaction, which a deadlock aborts."""
        numbers = (key or "").strip("{}").split(",")
        if len(numbers) > 2 or not all(each == "NULL" or each.lstrip("-").isdecimal() for each in numbers):
            raise sql_error("42883", f"{call.function} takes one bigint, or two integers")
        if "NULL" in numbers:
            return None
        name, use = f"advisory:{','.join(numbers)}", LockUse("shared" in call.function, "xact" in call.function)
        if call.unlocks:
            return "t" if await self._unlock(name, use) else "f"
        if "try" in call.function:
            return "t" if await self._lock(name, use, 0.0, txn) else "f"
        if not await self._lock(name, use, seconds, txn):
            raise sql_error("55P03", "canceling statement due to lock timeout: the advisory lock is not free")
        return ""

    def keep_for_transaction(self) -> None:
        """A transaction that writes needs its locks as the fence of its commit, even if it unlocks them before."""
        for held in self._held.values():
            held.uses[LockUse(held.is_shared, is_xact=True)] = 1

    async def release(self, is_xact: bool) -> None:
        """Ends all uses by the transaction, or all by the session. If no node answers, the leases just expire."""
        deadline = asyncio.get_running_loop().time() + TTL_S
        for name, held in list(self._held.items()):
            held.uses = Counter({use: n for use, n in held.uses.items() if use.is_xact != is_xact})
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):  # a lock stops its renewal before it waits
                    await self._release_if_unused(name)

    async def _lock(self, name: str, use: LockUse, seconds: float, txn: AsyncTransaction | None) -> bool:
        if name not in self._held and not await self._acquire(name, use.is_shared, seconds, txn):
            return False
        if self._held[name].is_shared and not use.is_shared:
            raise NotSupported("an exclusive advisory lock while the session holds the shared one: release that first")
        self._held[name].uses[use] += 1
        return True

    async def _acquire(self, name: str, is_shared: bool, seconds: float, txn: AsyncTransaction | None) -> bool:
        user = self._user
        if user.advisory_locks >= MAX_LOCKS:
            raise TooManyRequests(f"this user holds or awaits {MAX_LOCKS} advisory locks, which is the limit")
        lock = self._client().lock(name, TTL_S, shared=is_shared, holder=user.account.name[:70], on_lost=self._on_lost)
        user.advisory_locks += 1
        try:
            if seconds and (txn or self._held):  # nobody can wait for a session that holds nothing
                acquiring = _ReportedWait(self._client(), name, is_shared, self.claims, txn).acquire(lock, seconds)
            else:
                acquiring = lock.acquire(timeout=seconds)
            if await acquiring:
                self._held[name] = _HeldLock(lock, is_shared)
        finally:
            user.advisory_locks -= name not in self._held
        return name in self._held

    async def _unlock(self, name: str, use: LockUse) -> bool:
        if name not in self._held or not self._held[name].uses[use]:
            return False
        self._held[name].uses[use] -= 1
        await self._release_if_unused(name)
        return True

    async def _release_if_unused(self, name: str) -> None:
        if not self._held[name].uses.total():
            self._user.advisory_locks -= 1
            with suppress(LockLost):
                await self._held.pop(name).lock.release()


class _ReportedWait:
    """Waits for a lock, and keeps the deadlock detector informed. The reports go through the session's transaction, or
    else through an empty one of its own."""

    def __init__(
        self, client: AsyncCluster, name: str, is_shared: bool, claims: list[str], txn: AsyncTransaction | None
    ) -> None:
        self._client, self._name, self._is_shared, self._claims = client, name, is_shared, claims
        self._txn, self._is_own_txn = txn, txn is None
        self._has_reported = False

    async def acquire(self, lock: AsyncLock, seconds: float) -> bool:
        """Returns False if the lock is not free in time. After an error, it is not held either."""
        acquiring = asyncio.create_task(lock.acquire(timeout=seconds))
        reporting = asyncio.create_task(self._report_during(acquiring, lock))
        try:
            await asyncio.shield(reporting)  # a call that is cancelled would ruin the session's transaction
            return acquiring.result()
        except BaseException:
            acquiring.cancel()
            await asyncio.gather(acquiring, reporting, return_exceptions=True)
            with suppress(LockLost):
                await lock.release()
            raise

    async def _report_during(self, acquiring: asyncio.Task[bool], lock: AsyncLock) -> None:
        while not (await asyncio.wait([acquiring], timeout=REPORT_EVERY_S))[0]:
            try:
                lock.skips_queue |= await self._report(await self._wait())
            except StoreError as error:
                if error.info.sqlstate == DEADLOCK_DETECTED or not self._is_own_txn:
                    raise
                await self._drop_txn()
        if self._txn is not None and self._is_own_txn:
            with suppress(StoreError):
                await self._txn.commit()
        elif self._has_reported and not self._is_own_txn:
            await self._report(None)

    async def _drop_txn(self) -> None:
        """Its last report would otherwise count until the node's idle timeout."""
        txn, self._txn = self._txn, None
        if txn is not None:
            with suppress(StoreError):
                await txn.rollback()

    async def _wait(self) -> NamedLockWait | None:
        try:
            claims = await self._client.locks(self._name, MAX_LOCKS, REPORT_TIMEOUT_S)
        except StoreError:
            return None
        holders = [each for each in claims if each.is_held]
        is_queued = self._is_shared and all(each.is_shared for each in holders)
        return NamedLockWait(self._name, [each.id for each in holders], is_queued)

    async def _report(self, wait: NamedLockWait | None) -> bool:
        self._txn = self._txn or self._client.transaction(REPORT_TIMEOUT_S)
        self._txn.held_locks, self._has_reported = self._claims, True
        return await self._txn.report_wait(wait)
