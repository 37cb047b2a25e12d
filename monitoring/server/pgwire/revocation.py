"""Ends the sessions of users whose access was taken away, whatever these sessions are doing.

A session remembers its user's *session version* from the log-in (monitoring/server/accounts/session_versions.py).
Each SQL server compares that with its host's copy of the users, which is at most a second old
(monitoring/server/state/follower.py).

*Invariant*: a session gets another version only by setting its user's password while it has the present one.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from django.contrib.auth.models import User

from monitoring.server.accounts import session_versions
from monitoring.server.pgwire import users
from monitoring.server.pgwire.links import Links
from monitoring.server.pgwire.relay import Relay
from monitoring.server.state import follower, roles
from txstore.errors import StoreError
from txstore.protocol.roles import Role

INTERVAL_S = 0.5
OUTDATED = "terminating connection because its user has got a new password, or was deactivated or deleted"
NO_RIGHTS = "terminating connection because its user may not read the store any more"

log = logging.getLogger("txstore.pgwire")

_THREAD = ThreadPoolExecutor(1, "compares versions")  # no client can keep it busy
_version_lock = threading.Lock()  # is held from the commit of a session's new password until it has the new version


class Revoker:
    """Watches the users of all sessions of this server."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._checked_roles: dict[int, Role] = {}

    async def run(self) -> None:
        # Looking up the rights of many users takes a while, and must not delay the versions.
        await asyncio.gather(_repeat(self._check_versions), _repeat(self._check_rights))

    async def _check_versions(self) -> None:
        sessions = self._links.relays()
        for session in await users.in_thread(_THREAD, lambda: _outdated(sessions)):
            session.terminate(OUTDATED)

    async def _check_rights(self) -> None:
        """Ends the sessions of those who may not read any more, after each change of the roles."""
        present = await users.in_thread(_THREAD, roles.current)
        if present is self._checked_roles:
            return
        for account in {session.account.id: session.account for session in self._links.relays()}.values():
            account = await users.recheck(account)
            if not account.may_read and not account.is_unconfirmed:
                for session in self._links.relays():
                    if session.account.id == account.id:
                        session.terminate(NO_RIGHTS)
        self._checked_roles = present


async def _repeat(check: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(INTERVAL_S)
        try:
            with suppress(StoreError):  # the health checks report that
                await check()
        except Exception:
            log.exception("the users of the open sessions cannot be checked")


def _outdated(sessions: list[Relay]) -> list[Relay]:
    with _version_lock:
        active = User.objects.filter(is_active=True).only("pk").in_bulk({session.account.id for session in sessions})
        present = session_versions.versions_of(active)
        return [session for session in sessions if present.get(session.account.id) != session.session_version]


def change_as[T](session: Relay, function: Callable[[], T]) -> T:
    """Works like `follower.change`. If the session sets its user's password, it stays."""
    user = session.account.id
    password = User.objects.filter(pk=user, is_active=True).values_list("password", flat=True)

    def change() -> tuple[T, str | None]:
        before = password.first()
        result = function()
        return result, password.exclude(password=before).first()

    with _version_lock:
        result, new_password = follower.change(change)
        # The commit has made the new version. It is read first, so that it cannot be that of a still later password.
        session_version = session_versions.version_of(user)
        if new_password is not None and new_password == password.first():
            session.session_version = session_version
    return result
