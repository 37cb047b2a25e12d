"""Looks up Django's users for the SQL server: at a log-in, and again while their sessions are open.

Django's database blocks, so this work runs in threads, and not on the event loop.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple
from weakref import WeakValueDictionary

from django.contrib.auth.models import User as DjangoUser
from django.db import Error, connection
from msgspec.structs import replace

from txstore.errors import StoreError, Unavailable
from txstore.protocol.relay import Account
from txstore.protocol.roles import FIRST_USER, role_name
from txstore.server.accounts import scram
from txstore.server.models import RoleOptions
from txstore.server.roles.admission import PERMISSIONS, is_admitted
from txstore.server.state import follower, remote, replica

MAX_CONNECTIONS = 1_000  # of one user to one SQL server


# Unauthenticated clients can keep _LOGIN_THREAD busy, so the checks of open sessions have their own.
_LOGIN_THREAD = ThreadPoolExecutor(1, "logs users in")
_RECHECK_THREAD = ThreadPoolExecutor(1, "checks users")
_ROLE_THREAD = ThreadPoolExecutor(1, "changes roles")
_edit_locks = WeakValueDictionary[int, asyncio.Lock]()  # by user
_login_locks = WeakValueDictionary[str, asyncio.Lock]()  # by address


class Login(NamedTuple):
    """A user's account for a log-in, with the SCRAM verifier of the password, or None if there is none."""

    account: Account
    verifier: scram.Verifier | None


async def run_login_step[T](address: str, function: Callable[[], T]) -> T:
    """Runs a step of a log-in in a thread. Raises Unavailable.

    Each address has only one step in the thread's queue, so that a flood from one address does not hold up the others.
    """
    async with _login_locks.setdefault(address, asyncio.Lock()):
        return await in_thread(_LOGIN_THREAD, function)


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
    (txstore/server/roles/admission.py). Only the store knows the privileges. If it does not answer, the account
    `is_unconfirmed`, and has only the privileges of the `known` one.
    """
    if "username" in condition:  # a log-in may come right after a change on another host
        follower.catch_up()
    replica.require_current_users()
    user = DjangoUser.objects.filter(is_active=True, **condition).select_related("sqlpassword").first()
    if user is None:
        follower.require_filled()
        return None
    granted = known.granted if known else ()
    is_unconfirmed = True
    with suppress(StoreError):
        if not remote.is_silent:
            granted = tuple(
                [
                    action
                    for action, permission in PERMISSIONS.items()
                    if not user.has_perm(permission) and is_admitted(user, action)
                ]
            )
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
    return Login(account, scram.verifier_of(user))


async def recheck(account: Account) -> Account:
    """Returns the present state of an account. A user who is deleted or inactive may neither read nor write."""
    login = await in_thread(_RECHECK_THREAD, lambda: look_up(account, pk=account.id))
    return login.account if login else replace(account, may_read=False, may_write=False, is_unconfirmed=False)


async def edit_roles[T](account: Account, function: Callable[[], T]) -> T:
    """Runs a change of roles for this account in a thread. Hashing a password is slow, so the users take turns."""
    async with _edit_locks.setdefault(account.id, asyncio.Lock()):
        return await in_thread(_ROLE_THREAD, function)
