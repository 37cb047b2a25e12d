"""Limits what the sessions of one user may use in this node, and keeps that user's rights up to date.

Memory is not measured. Whoever keeps something large for a client counts an estimate of its bytes. `reserve` may refuse
to count more, and `hold` never does.

Before a statement, the session gets the user's account from the SQL server again if its copy is older than
RECHECK_INTERVAL_S. So a right that was taken away lasts about that much longer in open sessions.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import finalize

import msgspec

from nodes.gateway.sessions.base.admission import AdmissionQueue
from nodes.gateway.sessions.base.link import Link
from nodes.gateway.sessions.base.scheduler import RunQueue, Semaphore
from nodes.gateway.tasks import Future
from nodes.pgwire.errors import FatalError
from txstore.errors import TooManyRequests, Unavailable
from txstore.protocol.relay import RECHECK_INTERVAL_S, Account, CheckAccount

MAX_USER_MEMORY_BYTES = 256 << 20  # for prepared statements, long messages, and rows that the client has not got yet
MAX_NODE_MEMORY_BYTES = 1 << 30  # if all users together have this much, each gets only GUARANTEED_BYTES
GUARANTEED_BYTES = 16 << 20
ENTRY_BYTES = 1_000  # an entry of a `MeteredDict` counts this much besides its content
SMALL_BYTES = 5_000  # smaller messages are not counted, and smaller notifications need no `notify_locks`
_RECHECK_MS = round(RECHECK_INTERVAL_S * 1000)


class UserState:
    """Holds the account and the usage that a user's sessions on one link share.

    `tasks` runs these sessions. `node_memory` returns the bytes that all users of the node hold together.
    `backlog` is as in `AdmissionQueue`.
    """

    def __init__(
        self, account: Account, link: Link, tasks: RunQueue, node_memory: Callable[[], int], backlog: Callable[[], int]
    ) -> None:
        self.account = account
        self.link = link
        self.tasks = tasks
        self.memory_bytes = 0
        self.spooled_bytes = 0  # of the messages that are recorded for a retry (retries.py)
        self.advisory_locks = 0  # how many its sessions hold
        self.lock_queues: dict[str, list[Future[None]]] = {}  # the sessions that wait for each advisory lock
        self.admission = AdmissionQueue(tasks, backlog)
        # A user commits large notifications one at a time (notifications.py). The key says whether the session has an
        # interactive transaction. With a single semaphore, that could deadlock with a one-shot request that holds the
        # semaphore and waits for the transaction's locks.
        self.notify_locks = {False: Semaphore(), True: Semaphore()}
        self._node_memory = node_memory
        self._valid_until_ms = 0
        self._check_lock = Semaphore()

    def update(self, account: Account) -> None:
        """Takes a fresh account, which is trusted for RECHECK_INTERVAL_S."""
        self.account = account
        self._valid_until_ms = self.tasks.env.monotonic_ms() + _RECHECK_MS

    @property
    def needs_check(self) -> bool:
        """Returns whether `check` would do anything."""
        return self.tasks.scheduler.now_ms >= self._valid_until_ms or not self.account.may_read

    async def check(self) -> None:
        """Gets the account from the SQL server again, if it is too old. Raises FatalError if the user may not read any
        more.
        """
        if self.tasks.scheduler.now_ms >= self._valid_until_ms:
            await self._check_lock.acquire()
            try:
                # Another session of the user may have asked while this one waited.
                if self.tasks.scheduler.now_ms >= self._valid_until_ms:
                    self.update(msgspec.convert(await self.link.call(CheckAccount(self.account)), Account))
            finally:
                self._check_lock.release()
        if not self.account.may_read:
            if self.account.is_unconfirmed:
                raise FatalError(self.account.unconfirmed_message, Unavailable.sqlstate)
            raise FatalError(f'the user "{self.account.name}" may not read the store any more', "28000")

    async def check_now(self) -> None:
        """Works like `check`, but always asks. So it notices a privilege that was just granted."""
        self._valid_until_ms = 0
        await self.check()

    def check_memory_limit(self, size: int = 0) -> None:
        """Raises TooManyRequests unless the user may hold this much more memory."""
        if self.memory_bytes + size > MAX_USER_MEMORY_BYTES:
            limit_mib = MAX_USER_MEMORY_BYTES >> 20
            message = (
                f"this user's prepared statements, cursors, savepoints and unread results have over {limit_mib} MiB"
            )
            raise TooManyRequests(f"{message}: close some, or read many rows in a READ ONLY transaction")
        if self.memory_bytes + size > GUARANTEED_BYTES and self._node_memory() + size > MAX_NODE_MEMORY_BYTES:
            message = f"the sessions of this node hold {MAX_NODE_MEMORY_BYTES >> 20} MiB, which is the limit"
            raise TooManyRequests(f"{message}: close some prepared statements and cursors, or try again later")

    def reserve(self, size: int) -> None:
        """Counts memory until `release`. Raises TooManyRequests."""
        self.check_memory_limit(size)
        self.hold(size)

    def hold(self, size: int) -> None:
        """Counts memory until `release`, even beyond the limit. The user's next statements are then refused."""
        self.memory_bytes += size

    def release(self, size: int) -> None:
        self.memory_bytes -= size

    def reserving(self, size: int) -> _Holding:
        """Works like `reserve`, for the time of a `with` block. Raises TooManyRequests, unless `size` is 0."""
        if size:
            self.check_memory_limit(size)
        return self.holding(size)

    def holding(self, size: int) -> _Holding:
        """Works like `hold`, for the time of a `with` block."""
        return _Holding(self, size)

    def hold_while_referenced(self, size: int) -> object:
        """Holds memory for as long as the returned object exists."""
        token: set[None] = set()  # `finalize` needs weak references, which a class compiled by mypyc lacks
        self.hold(size)
        finalize(token, self.release, size)
        return token


class _Holding:
    """The context manager that counts memory for a user during a `with` block.

    It is a class because most statements enter such a block, and `contextmanager` is slower.
    """

    def __init__(self, user: UserState, size: int) -> None:
        self._user = user
        self._size = size

    def __enter__(self) -> None:
        self._user.memory_bytes += self._size

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._user.memory_bytes -= self._size


class MeteredDict[T]:
    """Holds a session's objects by name, and counts their memory against the user's limit."""

    def __init__(self, user: UserState) -> None:
        self._user = user
        self._objects: dict[str, tuple[T, int]] = {}  # each with its size in bytes

    @property
    def is_empty(self) -> bool:
        return not self._objects

    def items(self) -> list[tuple[str, T]]:
        return [(name, value) for name, (value, _) in self._objects.items()]

    def get(self, name: str) -> T | None:
        entry = self._objects.get(name)
        return None if entry is None else entry[0]

    def put(self, name: str, value: T, size: int) -> None:
        """Stores a value of `size` bytes. Raises TooManyRequests, after the old value under that name was dropped."""
        self.drop(name)
        size += ENTRY_BYTES + len(name)
        self._user.reserve(size)
        self._objects[name] = value, size

    def drop(self, name: str) -> None:
        if name in self._objects:
            self._user.release(self._objects.pop(name)[1])

    def saved(self) -> dict[str, tuple[T, int]]:
        """Returns each object with its size, for `restore`."""
        return dict(self._objects)

    def restore(self, saved: dict[str, tuple[T, int]]) -> None:
        """Replaces all objects with those that `saved` has returned, even if they exceed the user's limit."""
        self.clear()
        self._objects = dict(saved)
        self._user.hold(sum([size for _, size in saved.values()]))

    def clear(self) -> None:
        for name in list(self._objects):
            self.drop(name)
