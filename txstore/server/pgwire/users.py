"""Looks up Django's users, and limits what each of them may use on this server.

*Invariant*: a change of a user's rights reaches an open session before its next statement after RECHECK_INTERVAL_S.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from typing import Generic, NamedTuple, Protocol, TypeVar
from weakref import WeakValueDictionary, finalize

from django.contrib.auth.models import User as DjangoUser
from django.db import Error, connection

from nodes.fairness import TimeSlicer
from txstore.errors import StoreError, TooManyRequests, Unavailable
from txstore.protocol.roles import FIRST_USER
from txstore.server.accounts import scram
from txstore.server.models import RoleOptions
from txstore.server.pgwire.errors import FatalError
from txstore.server.roles.admission import PERMISSIONS, is_admitted
from txstore.server.state import follower, remote, replica, roles

RECHECK_INTERVAL_S = 5.0
MAX_CONNECTIONS = 1_000
MAX_REQUESTS = 64  # more statements outside transactions wait, so that they cannot take all connections to the nodes
MAX_USER_MEMORY_BYTES = 256 << 20  # for prepared statements, long messages, and rows that the client has not got yet
ENTRY_BYTES = 1_000
MAX_INLINE_BYTES = 5_000  # converting more than this could hold up the event loop

T = TypeVar("T")

# Unauthenticated clients can keep the first thread busy, so the checks of open sessions have their own.
_LOGIN_THREAD, _RECHECK_THREAD = ThreadPoolExecutor(1, "logs users in"), ThreadPoolExecutor(1, "checks users")
_ROLE_THREAD = ThreadPoolExecutor(1, "changes roles")
_CONVERSION_THREADS = ThreadPoolExecutor(8, "converts")
_login_locks = WeakValueDictionary[str, asyncio.Lock]()  # by address


class Account(NamedTuple):
    id: int
    name: str
    may_read: bool
    may_write: bool
    verifier: scram.Verifier | None
    settings: tuple[tuple[str, str], ...] = ()  # from ALTER ROLE … SET
    granted: tuple[str, ...] = ()  # what only its privileges admit it to
    may_hold_locks: bool = False
    is_superuser: bool = False

    @property
    def role_name(self) -> str:
        return roles.role_name(self.name, FIRST_USER + self.id)


class CancellableSession(Protocol):
    """A session offers this to the other sessions of its user."""

    def cancel(self) -> None: ...

    def terminate(self, reason: str) -> None: ...


async def run_login_step(address: str, function: Callable[[], T]) -> T:
    """Runs a step of a log-in. The addresses take turns. Raises Unavailable."""
    async with _login_locks.setdefault(address, asyncio.Lock()):
        return await _in_thread(_LOGIN_THREAD, function)


async def _in_thread(thread: ThreadPoolExecutor, function: Callable[[], T]) -> T:
    """Runs a function that may use Django's database or cache. Raises Unavailable."""
    return await asyncio.get_running_loop().run_in_executor(thread, _guarded, function)


def _guarded(function: Callable[[], T]) -> T:
    try:
        return function()
    except Error as error:
        connection.close()
        raise Unavailable("the database of users is unavailable, so nothing was done") from error


def look_up(known: Account | None = None, **condition: object) -> Account | None:
    """Returns the active user who meets the condition. Without the store, the `known` privileges stay.
    Raises Unavailable."""
    if "username" in condition:  # a log-in may come right after a change on another host
        follower.catch_up()
    replica.require_current_users()
    user = DjangoUser.objects.filter(is_active=True, **condition).select_related("sqlpassword").first()
    if user is None:
        return None
    granted = known.granted if known else ()
    with suppress(StoreError):
        if not remote.is_silent:
            granted = tuple(
                [it for it, held in PERMISSIONS.items() if not user.has_perm(held) and is_admitted(user, it)]
            )
    may_read, may_write, may_hold = [action in granted or user.has_perm(held) for action, held in PERMISSIONS.items()]
    options = RoleOptions.objects.filter(role=FIRST_USER + user.pk).first()
    settings = tuple(options.settings.items()) if options else ()
    return Account(
        user.pk,
        user.username,
        may_read,
        may_write,
        scram.verifier_of(user),
        settings,
        granted,
        may_hold,
        user.is_superuser,
    )


class UserState:
    """Holds the account and the resource usage that all sessions of one user share."""

    def __init__(self, account: Account) -> None:
        self.account = account
        self.sessions: dict[int, CancellableSession] = {}  # by their numbers
        self.memory_bytes = self.spooled_bytes = self.advisory_locks = 0
        self.requests = asyncio.Semaphore(MAX_REQUESTS)
        self.time_slicer = TimeSlicer()
        # Large notifications are committed one at a time. An open transaction must not wait for a one-shot request,
        # which may be waiting for its locks. So the key says whether the session has one.
        self.notify_locks = {False: asyncio.Lock(), True: asyncio.Lock()}
        self._checked_at = time.monotonic()
        self._check_lock, self._offload_lock = asyncio.Lock(), asyncio.Lock()

    def update(self, account: Account) -> None:
        self.account, self._checked_at = account, time.monotonic()

    async def check(self) -> None:
        """Raises FatalError if the user may not read any more."""
        if time.monotonic() > self._checked_at + RECHECK_INTERVAL_S:
            async with self._check_lock:
                if time.monotonic() > self._checked_at + RECHECK_INTERVAL_S:
                    found = await _in_thread(_RECHECK_THREAD, lambda: look_up(self.account, pk=self.account.id))
                    self.update(found or self.account._replace(may_read=False, may_write=False))
        if not self.account.may_read:
            raise FatalError(f'the user "{self.account.name}" may not read the store any more', "28000")

    async def check_now(self) -> None:
        """Notices a privilege that was just granted."""
        self._checked_at = -RECHECK_INTERVAL_S
        await self.check()

    async def edit_roles(self, function: Callable[[], T]) -> T:
        """Hashing a password is slow, so the users take turns."""
        async with self._offload_lock:
            return await _in_thread(_ROLE_THREAD, function)

    async def offload(self, size: int, function: Callable[[], T]) -> T:
        """Runs a function that works on `size` bytes. Long work gets a thread, of which a user has one at a time."""
        if size <= MAX_INLINE_BYTES:
            return function()
        async with self._offload_lock:
            return await asyncio.get_running_loop().run_in_executor(_CONVERSION_THREADS, function)

    def check_memory_limit(self, size: int = 0) -> None:
        """Raises TooManyRequests unless the user may hold this much more memory."""
        if self.memory_bytes + size > MAX_USER_MEMORY_BYTES:
            limit_mib = MAX_USER_MEMORY_BYTES >> 20
            message = f"this user's prepared statements, cursors and unread results have over {limit_mib} MiB"
            raise TooManyRequests(f"{message}: close some, or read many rows in a READ ONLY transaction")

    def reserve(self, size: int) -> None:
        """Counts memory until `release`. Raises TooManyRequests."""
        self.check_memory_limit(size)
        self.hold(size)

    def hold(self, size: int) -> None:
        """Counts memory that cannot be refused any more, until `release`. The user's next statements are refused."""
        self.memory_bytes += size

    def release(self, size: int) -> None:
        self.memory_bytes -= size

    def reserving(self, size: int) -> AbstractContextManager[None]:
        """Counts memory during the block. Raises TooManyRequests, unless `size` is 0."""
        if size:
            self.check_memory_limit(size)
        return self.holding(size)

    def holding(self, size: int) -> AbstractContextManager[None]:
        """Holds memory during the block."""
        return _Holding(self, size)

    def hold_for(self, holder: object, size: int) -> None:
        """Holds memory for as long as `holder` exists."""
        self.hold(size)
        finalize(holder, self.release, size).atexit = False


class _Holding:
    """Each statement has three such blocks, and `contextmanager` is slower."""

    __slots__ = ("_size", "_user")

    def __init__(self, user: UserState, size: int) -> None:
        self._user, self._size = user, size

    def __enter__(self) -> None:
        self._user.memory_bytes += self._size

    def __exit__(self, *exc_info: object) -> None:
        self._user.memory_bytes -= self._size


class MeteredDict(Generic[T]):
    """Holds a session's objects by name, and counts their memory against the user's limit."""

    def __init__(self, user: UserState) -> None:
        self._user = user
        self._objects: dict[str, tuple[T, int]] = {}

    def __iter__(self) -> Iterator[tuple[str, T]]:
        return iter([(name, each) for name, (each, _) in self._objects.items()])

    def get(self, name: str) -> T | None:
        found = self._objects.get(name)
        return None if found is None else found[0]

    def put(self, name: str, value: T, size: int) -> None:
        self.drop(name)
        size += ENTRY_BYTES + len(name)
        self._user.reserve(size)
        self._objects[name] = value, size

    def drop(self, name: str) -> None:
        if name in self._objects:
            self._user.release(self._objects.pop(name)[1])

    def saved(self) -> dict[str, tuple[T, int]]:
        """Returns each object with its size."""
        return dict(self._objects)

    def restore(self, saved: dict[str, tuple[T, int]]) -> None:
        self.clear()
        self._objects = dict(saved)
        self._user.hold(sum([size for _, size in saved.values()]))

    def clear(self) -> None:
        for name in list(self._objects):
            self.drop(name)
