"""Looks up Django's users for the SQL server: at a log-in, and again while their sessions are open.

Django's database blocks, so this work runs in threads, and not on the event loop.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakValueDictionary

from django.contrib.auth.models import User as DjangoUser
from django.db import Error, connection
from msgspec.structs import replace

from monitoring.server.accounts import scram, session_versions
from monitoring.server.accounts.lockout import normalize_address
from monitoring.server.models import RoleOptions
from monitoring.server.pgwire.channel import FrontendChannel
from monitoring.server.roles.admission import PERMISSIONS, is_admitted
from monitoring.server.state import follower, replica
from txstore.errors import StoreError, Unavailable
from txstore.protocol.relay import Account
from txstore.protocol.roles import FIRST_USER, role_name

MAX_CONNECTIONS = 1_000  # of one user to one SQL server
MAX_RECENT_LOGINS = 1_000

# Unauthenticated clients can keep the threads of the log-in busy, so the checks of open sessions have their own.
_RECHECK_THREAD = ThreadPoolExecutor(1, "checks users")
_ROLE_THREAD = ThreadPoolExecutor(1, "changes roles")
_edit_locks = WeakValueDictionary[int, asyncio.Lock]()  # by user


class Login(NamedTuple):
    """Holds the account for a log-in, with its SCRAM verifier, if any, and its session version (revocation.py)."""

    account: Account
    verifier: scram.Verifier | None
    session_version: str = ""


class LoginQueue:
    """Runs one step of all log-ins in a thread. The addresses take turns, so a flood from one holds up no other."""

    def __init__(self, name: str) -> None:
        self._thread = ThreadPoolExecutor(1, name)
        self._locks = WeakValueDictionary[str, asyncio.Lock]()  # by address

    async def run[T](self, channel: FrontendChannel, function: Callable[[], T]) -> T:
        """Returns the function's result. Raises Unavailable, or ClientDisconnected if the client has given up."""
        async with self._locks.setdefault(normalize_address(channel.address), asyncio.Lock()):
            channel.check_open()
            return await in_thread(self._thread, function)


# With one queue for both steps, no client of a crowd would get in before all of them were looked up.
LOOKUPS = LoginQueue("looks users up")
PROOFS = LoginQueue("checks passwords")
_recent_logins: dict[str, tuple[float, Login | None]] = {}  # by name, with the time at which the lookup began


async def find_login(queue: LoginQueue, channel: FrontendChannel, name: str, since: float) -> Login | None:
    """Works like `look_up`, but shares any lookup that has begun `since` this time of the monotonic clock.

    So the thousand connections of an application need only a few lookups.
    """

    def look_up_once() -> Login | None:
        recent = _recent_logins.get(name)
        if recent is None or recent[0] < since:
            if len(_recent_logins) >= MAX_RECENT_LOGINS:
                _recent_logins.clear()
            recent = _recent_logins[name] = time.monotonic(), look_up(username=name)
        return recent[1]

    recent = _recent_logins.get(name)
    return recent[1] if recent and recent[0] >= since else await queue.run(channel, look_up_once)


async def in_thread[T](thread: ThreadPoolExecutor, function: Callable[[], T]) -> T:
    """Runs a function that may use Django's database or cache. Raises Unavailable."""
    return await asyncio.get_running_loop().run_in_executor(thread, _guarded, function)


def _guarded[T](function: Callable[[], T]) -> T:
    try:
        return function()
    except Error as error:
        connection.close()
        raise Unavailable("the database of users is unavailable, so nothing was done") from error


def look_up(known: Account | None = None, **condition: object) -> Login | None:
    """Returns the active user who meets the `condition` of Django's `filter`, or None. Raises Unavailable.

    A user may read or write either by a permission in Django, or by privileges from GRANT
    (monitoring/server/roles/admission.py). Only the nodes know the privileges. If none answers, the account
    `is_unconfirmed`, and has only the privileges of the `known` one.
    """
    if "username" in condition:  # a log-in may come right after a change on another host
        follower.catch_up()
    replica.require_current_users()
    matching = DjangoUser.objects.filter(is_active=True, **condition)
    # The version is read first, so that an old password never comes with the version of a new one.
    version_by_user = session_versions.versions_of(list(matching.values_list("pk", flat=True)))
    user = matching.filter(pk__in=version_by_user).select_related("sqlpassword").first()
    if user is None:
        follower.require_filled()
        return None
    granted = known.granted if known else ()
    is_unconfirmed = True
    with suppress(StoreError):
        lacking = [action for action, permission in PERMISSIONS.items() if not user.has_perm(permission)]
        # One answer of the store covers all actions.
        granted = tuple([action for action in lacking if is_admitted(user, action, asks=action == lacking[0])])
        is_unconfirmed = False
    # PERMISSIONS lists the actions in this order.
    may_read, may_write, may_hold_locks = [
        action in granted or user.has_perm(permission) for action, permission in PERMISSIONS.items()
    ]
    options = RoleOptions.objects.filter(role=FIRST_USER + user.pk).first()
    settings = tuple(options.settings.items()) if options else ()
    account = Account(
        user.pk,
        user.username,
        role_name(user.username, FIRST_USER + user.pk),
        may_read,
        may_write,
        settings,
        granted,
        may_hold_locks,
        user.is_superuser,
        is_unconfirmed,
    )
    return Login(account, scram.verifier_of(user), version_by_user[user.pk])


async def recheck(account: Account) -> Account:
    """Returns the present state of an account. A user who is deleted or inactive may neither read nor write."""
    login = await in_thread(_RECHECK_THREAD, lambda: look_up(account, pk=account.id))
    return login.account if login else replace(account, may_read=False, may_write=False, is_unconfirmed=False)


async def edit_roles[T](account: Account, function: Callable[[], T]) -> T:
    """Runs a change of roles for this account in a thread. Hashing a password is slow, so the users take turns."""
    async with _edit_locks.setdefault(account.id, asyncio.Lock()):
        return await in_thread(_ROLE_THREAD, function)
