"""Implements PostgreSQL's advisory locks with the store's named locks (docs/how-to/locks.md).

A statement stops at the first lock that its session does not have. The session *reserves* that lock, and runs the
statement again. Only the calls of its last run count, and other reserved locks are released (decision 023).

*Invariant*: a write is fenced by the advisory locks that its session held then, unless it is DDL in autocommit.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple
from urllib.parse import quote

from txstore.client.aio import AsyncCluster
from txstore.client.lock_table import claim_of
from txstore.client.locks import AsyncLock
from txstore.client.transaction import AsyncTransaction
from txstore.errors import LockLost, NotSupported, StoreError, TooManyRequests
from txstore.protocol.effects import EXCLUSIVE, SHARED, TRY_LOCK, UNLOCK, XACT_LOCK, Effect
from txstore.protocol.requests import DEFAULT_DATABASE, NamedLockWait
from txstore.server.pgwire.errors import DEADLOCK_DETECTED, sql_error
from txstore.server.pgwire.settings import LOCK_TIMEOUT, SessionSettings
from txstore.server.pgwire.users import UserState

TTL_S = 10.0
MAX_LOCKS = 200  # that one user holds or waits for, because each costs a write every few seconds
REPORT_EVERY_S = 0.25  # a wait is reported to the deadlock detector after this long, and then this often
REPORT_TIMEOUT_S = 2.0


class LockUse(NamedTuple):
    is_shared: bool
    is_xact: bool


@dataclass
class _HeldLock:
    lock: AsyncLock
    is_shared: bool
    uses: Counter[LockUse] = field(default_factory=Counter)


class AdvisoryLocks:
    """Holds the advisory locks of one session. As in PostgreSQL, each lock call needs its own unlock."""

    def __init__(
        self,
        user: UserState,
        settings: SessionSettings,
        client: Callable[[], AsyncCluster],
        on_lost: Callable[[], None],
    ) -> None:
        self._user, self._client, self._on_lost = user, client, on_lost
        self._settings = settings
        self._held: dict[str, _HeldLock] = {}  # by key; a reserved one has no uses
        self.busy = Counter[str]()  # how many of the running statement's tries of each lock fail
        self.lasting_calls = 0  # counts the calls that no rollback undoes

    @property
    def fence(self) -> tuple[AsyncLock, ...]:
        return tuple([each.lock for each in self._held.values()])

    @property
    def claims(self) -> list[str]:
        return [claim_of(each.lock.lease) for each in self._held.values()]

    @property
    def outlast_transaction(self) -> bool:
        return any(n and not use.is_xact for each in self._held.values() for use, n in each.uses.items())

    def facts(self) -> dict[str, object]:
        """Returns its part of `Statement.session` (nodes/postgres/setup/60-session.sql)."""
        counts = {
            f"{key} {mode}": held.uses[LockUse(mode == SHARED, is_xact=False)]
            for key, held in self._held.items()
            for mode in ([SHARED] if held.is_shared else [SHARED, EXCLUSIVE])
        }
        return {"locks": counts, "granted": list(counts), "busy": self.busy}

    async def reserve(self, request: Effect, txn: AsyncTransaction | None) -> None:
        """Takes the lock at which a statement has stopped, or notes that it is busy. Raises StoreError. `txn` is the
        session's open transaction, which a deadlock aborts."""
        if request.name in self._held:
            raise NotSupported("an exclusive advisory lock while the session holds the shared one: release that first")
        seconds = 0.0 if request.kind == TRY_LOCK else self._settings.timeouts_ms[LOCK_TIMEOUT] / 1000 or inf
        if not await self._acquire(request.name, request.value == SHARED, seconds, txn):
            if seconds:
                raise sql_error("55P03", "canceling statement due to lock timeout: the advisory lock is not free")
            lock = f"{request.name} {request.value}"
            self.busy[lock] += self.busy[lock] + 1  # many rows may have this key, but a loop must get it in the end

    def count(self, call: Effect) -> None:
        """Counts a LOCK, an XACT_LOCK or an UNLOCK. `release_unused` must follow."""
        self.lasting_calls += call.kind != XACT_LOCK
        if (held := self._held.get(call.name)) is not None:
            use = LockUse(call.value == SHARED, call.kind == XACT_LOCK)
            held.uses[use] = max(0, held.uses[use] + (-1 if call.kind == UNLOCK else 1))
        elif call.kind == UNLOCK and not call.name:
            self._end_uses(is_xact=False)

    def keep_for_transaction(self) -> None:
        """A transaction that writes needs its locks as the fence of its commit, even if it unlocks them before."""
        for held in self._held.values():
            if held.uses.total():
                held.uses[LockUse(held.is_shared, is_xact=True)] = 1

    async def release(self, is_xact: bool) -> None:
        """Ends all uses by the transaction, or all by the session."""
        self.lasting_calls += not is_xact
        self._end_uses(is_xact)
        await self.release_unused()

    def _end_uses(self, is_xact: bool) -> None:
        for held in self._held.values():
            held.uses = Counter({use: n for use, n in held.uses.items() if use.is_xact != is_xact})

    async def release_unused(self, spared: Container[str] = ()) -> bool:
        """Returns whether there were such locks. If no node answers, their leases just expire."""
        if not self._held:
            return False
        unused = [key for key, held in self._held.items() if not held.uses.total() and key not in spared]
        deadline = asyncio.get_running_loop().time() + TTL_S
        for key in unused:
            self._user.advisory_locks -= 1
            with suppress(TimeoutError, LockLost):
                async with asyncio.timeout_at(deadline):  # a lock stops its renewal before it waits
                    await self._held.pop(key).lock.release()
        return bool(unused)

    async def _acquire(self, key: str, is_shared: bool, seconds: float, txn: AsyncTransaction | None) -> bool:
        database = self._settings.context.database
        name = f"advisory:{key}" if database == DEFAULT_DATABASE else f"advisory:{key}@{quote(database)}"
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
                self._held[key] = _HeldLock(lock, is_shared)
        finally:
            user.advisory_locks -= key not in self._held
        return key in self._held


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
            await asyncio.wait([reporting])  # this never cancels it, which would ruin the session's transaction
            reporting.result()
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
