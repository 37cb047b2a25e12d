"""Implements PostgreSQL's advisory locks with the store's named locks (docs/how-to/locks.md).

A statement runs in the embedded PostgreSQL, which cannot take these locks. So the statement stops at the first lock
that its session does not have, and is undone. The session *reserves* that lock, which means that it takes it without
counting a call, and runs the statement again. Only the calls of the last run count, and a reserved lock that this has
not used is released (docs/architecture/sql.md#effects).

A named lock is a lease, which the session renews in the background, and can lose. So a write has a *lock fence*: it
commits only on the condition that the leases still hold.

*Invariant*: a write's lock fence has the advisory locks that its session held when it wrote.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple
from urllib.parse import quote

from nodes.gateway.interactive import InteractiveTxn
from nodes.gateway.sessions.base.users import UserState
from nodes.gateway.sessions.store.interrupts import NEVER, Interrupts
from nodes.gateway.sessions.store.requests import TIMEOUT_MS, Requester
from nodes.gateway.tasks import Future
from nodes.pgwire.errors import DEADLOCK_DETECTED, sql_error
from nodes.pgwire.settings import LOCK_TIMEOUT, SessionSettings
from txstore.errors import LockLost, NotSupported, StoreError, TooManyRequests, Unavailable
from txstore.protocol.effects import AdvisoryMode, Effect, EffectKind
from txstore.protocol.leases import AsyncLock
from txstore.protocol.lock_table import claim_of, conditions_of
from txstore.protocol.relay import AdvisoryLock
from txstore.protocol.requests import DEFAULT_DATABASE, NamedLockWait, Statement

TTL_S = 10.0  # of a lease
# Each lock that is held costs a write every few seconds.
MAX_LOCKS = 200  # of one session
MAX_USER_LOCKS = 2_000  # two for each of a user's connections
MAX_POLLING = 4  # each waiter polls the store, so further ones for the same lock wait in the node, if they can
REPORT_EVERY_S = 0.25  # a wait is reported to the deadlock detector after this long, and then this often
REPORT_TIMEOUT_S = 2.0


class LockUse(NamedTuple):
    """One of the four ways to hold an advisory lock: shared or exclusive, for the transaction or the session."""

    is_shared: bool
    is_xact: bool


TransactionUses = frozenset[tuple[str, LockUse]]  # each with the key of its lock


@dataclass
class _HeldLock:
    """A named lock that the session has, with the number of lock calls of each kind that still need it."""

    lock: AsyncLock
    is_shared: bool
    uses: Counter[LockUse] = field(default_factory=Counter)


class AdvisoryLocks:
    """Holds the advisory locks of one session. As in PostgreSQL, each lock call needs its own unlock."""

    def __init__(
        self,
        user: UserState,
        settings: SessionSettings,
        requester: Requester,
        interrupts: Interrupts,
        on_lost: Callable[[], None],
    ) -> None:
        self._user = user
        self._requester = requester
        self._interrupts = interrupts
        self._on_lost = on_lost
        self._settings = settings
        self._held: dict[str, _HeldLock] = {}  # by key; a reserved one has no uses
        self._awaited: AdvisoryLock | None = None
        # These are the locks, as "key mode", that the running statement has tried in vain. In its next run, this many
        # calls of pg_try_advisory_lock return false at once, and only a further one stops the statement again.
        self.busy = Counter[str]()
        self.lasting_calls = 0  # counts the session's own locks and unlocks, which no rollback undoes

    @property
    def is_in_use(self) -> bool:
        return bool(self._held or self.busy)

    @property
    def leases(self) -> tuple[str, ...]:
        return tuple([held.lock.lease for held in self._held.values()])

    @property
    def lock_fence(self) -> list[Statement]:
        """Returns the conditions under which a write may commit: that nobody else has got one of its locks."""
        return conditions_of(self.leases, may_be_expired=True) if self._held else []

    @property
    def claims(self) -> list[str]:
        """Returns the ids by which the deadlock detector knows the session's locks."""
        return [claim_of(held.lock.lease) for held in self._held.values()]

    @property
    def outlast_transaction(self) -> bool:
        """Returns whether the session holds a lock that the end of its transaction does not release."""
        return any(count and not use.is_xact for held in self._held.values() for use, count in held.uses.items())

    def listed(self) -> list[AdvisoryLock]:
        """Returns the locks that the session holds or awaits, for pg_locks."""
        locks = [AdvisoryLock(key, held.is_shared, is_granted=True) for key, held in self._held.items()]
        return locks if self._awaited is None else [*locks, self._awaited]

    def facts(self) -> dict[str, object]:
        """Returns the locks' part of `Statement.session` (nodes/postgres/setup/60-session.sql).

        Each lock is named by its key and its mode, with a space between them. `granted` lists those that the session
        has, where an exclusive lock also grants the shared mode. `locks` says how often each can be unlocked.
        """
        counts = {
            f"{key} {mode}": held.uses[LockUse(mode == AdvisoryMode.SHARED, is_xact=False)]
            for key, held in self._held.items()
            for mode in ([AdvisoryMode.SHARED] if held.is_shared else [AdvisoryMode.SHARED, AdvisoryMode.EXCLUSIVE])
        }
        return {"locks": counts, "granted": list(counts), "busy": self.busy}

    async def reserve(self, request: Effect, txn: InteractiveTxn | None) -> None:
        """Takes the lock at which a statement has stopped. If the statement only tries a lock that is not free, this
        notes it as `busy`.

        `request` has the key as its name, and the mode as its value. `txn` is the session's open transaction, which a
        deadlock aborts. Raises StoreError.
        """
        if request.name in self._held:
            raise NotSupported("an exclusive advisory lock while the session holds the shared one: release that first")
        # A lock_timeout of 0 means no limit.
        seconds = 0.0 if request.kind == EffectKind.TRY_LOCK else self._settings.timeouts_ms[LOCK_TIMEOUT] / 1000 or inf
        if not await self._acquire(request.name, request.value == AdvisoryMode.SHARED, seconds, txn):
            if seconds:
                raise sql_error("55P03", "canceling statement due to lock timeout: the advisory lock is not free")
            lock = f"{request.name} {request.value}"
            # The count grows as 1, 3, 7, …, so that a statement which tries this key for many rows needs few runs. It
            # stays finite, so that a loop which retries the lock gets it once it is free.
            self.busy[lock] += self.busy[lock] + 1

    def count(self, call: Effect) -> None:
        """Counts a statement's LOCK, XACT_LOCK or UNLOCK. `release_unused` must follow."""
        self.lasting_calls += call.kind != EffectKind.XACT_LOCK
        if (held := self._held.get(call.name)) is not None:
            use = LockUse(call.value == AdvisoryMode.SHARED, call.kind == EffectKind.XACT_LOCK)
            held.uses[use] = max(0, held.uses[use] + (-1 if call.kind == EffectKind.UNLOCK else 1))
        elif call.kind == EffectKind.UNLOCK and not call.name:  # pg_advisory_unlock_all
            self._end_uses(is_xact=False)

    def keep_for_transaction(self) -> None:
        """Keeps the locks that are in use until the transaction ends.

        A transaction that writes needs its locks as the lock fence of its commit, even if it unlocks them before.
        """
        for held in self._held.values():
            if held.uses.total():
                held.uses[LockUse(held.is_shared, is_xact=True)] = 1

    def transaction_uses(self) -> TransactionUses:
        """Returns what a savepoint must remember for `roll_back_to`."""
        return frozenset(
            [
                (key, use)
                for key, held in self._held.items()
                for use, count in held.uses.items()
                if count and use.is_xact
            ]
        )

    async def roll_back_to(self, uses: TransactionUses) -> None:
        """Releases the transaction's locks, except for those that it had at a savepoint."""
        for key, held in self._held.items():
            held.uses = Counter(
                {use: count for use, count in held.uses.items() if not use.is_xact or (key, use) in uses}
            )
        await self.release_unused()

    async def release(self, is_xact: bool) -> None:
        """Releases the transaction's locks if `is_xact`, and otherwise the session's. A lock that is held in both ways
        stays.
        """
        self.lasting_calls += not is_xact
        if self._held:
            self._end_uses(is_xact)
            await self.release_unused()

    def _end_uses(self, is_xact: bool) -> None:
        for held in self._held.values():
            held.uses = Counter({use: count for use, count in held.uses.items() if use.is_xact != is_xact})

    async def release_unused(self, spared: Container[str] = ()) -> bool:
        """Releases the locks that have no uses, except for the `spared` keys, and returns whether there were any.

        If no node answers, their leases just expire.
        """
        if not self._held:
            return False
        unused = [key for key, held in self._held.items() if not held.uses.total() and key not in spared]
        releases: list[Future[None]] = []
        for key in unused:
            self._user.advisory_locks -= 1
            releases.append(Future())
            self._user.tasks.spawn(_release(self._held.pop(key).lock, releases[-1]))
        for release in releases:
            await release
        return bool(unused)

    async def _acquire(self, key: str, is_shared: bool, seconds: float, txn: InteractiveTxn | None) -> bool:
        """Waits up to `seconds` for the named lock of a key, and returns whether the session has got it."""
        database = self._settings.context.database
        name = f"advisory:{key}" if database == DEFAULT_DATABASE else f"advisory:{key}@{quote(database)}"
        user = self._user
        if len(self._held) >= MAX_LOCKS or user.advisory_locks >= MAX_USER_LOCKS:
            raise TooManyRequests(f"a session may hold {MAX_LOCKS} advisory locks, and a user {MAX_USER_LOCKS}")
        self._interrupts.begin_request()
        lock = self._requester.lock(name, TTL_S, is_shared, user.account.name, self._on_lost)
        wait = _LockWait(self._requester, self._interrupts, name, is_shared, self.claims, txn)
        lock.on_poll = wait.on_poll
        self._awaited = AdvisoryLock(key, is_shared, is_granted=False) if seconds else None
        # The deadlock detector must see the wait of a session that holds something, so that one polls at once.
        may_queue = seconds > 0 and not self._held and (txn is None or not txn.session.shards)
        try:
            if await (self._acquire_in_turn(lock, name, seconds) if may_queue else lock.acquire(timeout=seconds)):
                self._held[key] = _HeldLock(lock, is_shared)
                user.advisory_locks += 1
        finally:
            self._awaited = None
            wait.end()
        return key in self._held

    async def _acquire_in_turn(self, lock: AsyncLock, name: str, seconds: float) -> bool:
        """Works like `AsyncLock.acquire`, once fewer than MAX_POLLING of the user's sessions wait ahead of this one."""
        tasks = self._user.tasks
        queues = self._user.lock_queues
        ends_at = tasks.now() + seconds
        queue = queues.setdefault(name, [])
        turn: Future[None] = Future() if seconds == inf else tasks.timer(seconds)
        queue.append(turn)
        try:
            if len(queue) > MAX_POLLING:
                await self._interrupts.wait(turn)
            return await lock.acquire(timeout=max(0.0, ends_at - tasks.now()))
        finally:
            queue.remove(turn)
            for first in queue[:MAX_POLLING]:
                first.resolve()
            if not queue:
                del queues[name]


async def _release(lock: AsyncLock, released: Future[None]) -> None:
    with suppress(LockLost):
        await lock.release()
    released.resolve()


class _LockWait:
    """Keeps the deadlock detector informed while a session waits for the named lock `name`.

    `claims` are the locks that the session holds. The reports go through the session's transaction `txn`, or else
    through an empty one of its own.
    """

    def __init__(
        self,
        requester: Requester,
        interrupts: Interrupts,
        name: str,
        is_shared: bool,
        claims: list[str],
        txn: InteractiveTxn | None,
    ) -> None:
        self._requester = requester
        self._interrupts = interrupts
        self._name = name
        self._is_shared = is_shared
        self._claims = claims
        self._txn = txn
        self._is_own_txn = txn is None
        self._reported_at = requester.tasks.now()
        self._begun_at = requester.gateway.host.now

    async def on_poll(self) -> bool:
        """Runs before each try of the lock: checks for an interrupt, and reports the wait if that is due.

        Returns True if the deadlock detector lets the session pass the other waiters (`OnPoll` in
        txstore/protocol/leases.py).
        """
        self._interrupts.check_request()
        if self._requester.gateway.host.is_overdue(self._begun_at, NEVER):
            raise Unavailable("the advisory lock was not taken, because a group has lost its majority")
        now = self._requester.tasks.now()
        is_awaited = bool(self._claims) or not self._is_own_txn  # nobody can wait for a session that holds nothing
        if not is_awaited or now < self._reported_at + REPORT_EVERY_S:
            return False
        self._reported_at = now
        try:
            return await self._report()
        except StoreError as error:
            if error.info.sqlstate == DEADLOCK_DETECTED or not self._is_own_txn:
                raise
            self.end()
            return False

    def end(self) -> None:
        """Tells the deadlock detector that the wait is over, by ending its own transaction or by an empty report."""
        if (txn := self._txn) is not None:
            self._txn = None
            if self._is_own_txn:  # a rollback would count as an abort in the metrics
                txn.commit([], TIMEOUT_MS, 0, [], lambda reply: None)
            else:
                with suppress(StoreError):  # the transaction has ended
                    txn.report_wait([], None)

    async def _report(self) -> bool:
        """Sends one report, and returns whether the claim must skip the lock's queue."""
        wait = await self._wait()
        if self._txn is None:
            self._txn = await self._requester.begin(round(1000 * REPORT_TIMEOUT_S))
        return self._txn.report_wait(self._claims, wait)

    async def _wait(self) -> NamedLockWait | None:
        """Returns for whom the session waits, or None if the lock's claims cannot be read."""
        try:
            claims = await self._requester.leases(REPORT_TIMEOUT_S).claims(self._name, MAX_LOCKS)
        except StoreError:
            return None
        holders = [claim for claim in claims if claim.is_held]
        # It could share the lock with all holders, so it only stands behind another waiter.
        is_queued = self._is_shared and all(claim.is_shared for claim in holders)
        return NamedLockWait(self._name, [claim.id for claim in holders], is_queued)
