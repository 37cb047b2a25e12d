"""Knows on whose behalf this thread works, for the rules and the audit log of access (monitoring/server/state/access/).

The web server and the SQL server name the *actor* for each request. Elsewhere it is the system user that runs the
program, who has the data directory, and so may do everything.

The variables of this module are read at the commit, so a block that sets one must include that.
"""

import getpass
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from random import SystemRandom
from typing import NamedTuple

from django.http import HttpRequest
from django.utils import timezone
from knox.crypto import hash_token

from monitoring.models import this_host
from monitoring.server.accounts import session_versions
from monitoring.server.accounts.lockout import full_address
from monitoring.server.models import Via
from txstore.config.http import API_PREFIX
from txstore.protocol import audit
from txstore.protocol.requests import Origin, Statement


class Actor(NamedTuple):
    """Says who asks for a change, by which way, and from which network address.

    `user` is the primary key of the user whose rights count, 0 for nobody, or None for a system user. A user has shown
    either the token with the digest `token`, or a password at a time when it had the `session_version`.
    """

    name: str
    via: Via
    address: str = ""
    user: int | None = None
    token: str | None = None
    session_version: str | None = None

    @property
    def origin(self) -> Origin:
        return Origin(self.via, self.address, self.name, this_host())

    def log(self, changes: Sequence[audit.AccessChange]) -> Statement:
        """Returns the statement that adds this actor's changes to the audit log, in the transaction that makes them."""
        return audit.insert_statement(changes, self.origin, timezone.now(), SystemRandom())


def _system_user() -> Actor:
    return Actor(getpass.getuser(), Via.COMMAND)


find_actor: ContextVar[Callable[[], Actor]] = ContextVar("txstore.actor", default=_system_user)
"""Has a function, because a request is authenticated only after it has begun, and few requests need their actor."""
keeps_tokens = ContextVar("txstore.keeps_tokens", default=False)
"""While this is true, a new password does not revoke the user's tokens."""
only_checks_password = ContextVar("txstore.only_checks_password", default=False)
"""While this is true, a new hash is not a new password. Django replaces an outdated hash when it checks a password."""


def current() -> Actor:
    return find_actor.get()()


def of_request(request: HttpRequest) -> Actor:
    """Returns the actor of a request, as far as it is authenticated by now."""
    via = via_of(request)
    address = full_address(request)
    user = getattr(request, "user", None)
    if user is None or not user.is_authenticated:
        return Actor("", via, address, 0)
    if via == Via.ADMIN:
        return Actor(user.get_username(), via, address, user.pk, session_version=session_versions.of_session(request))
    token = request.META["HTTP_AUTHORIZATION"].partition(" ")[2].strip()
    return Actor(user.get_username(), via, address, user.pk, hash_token(token))


def via_of(request: HttpRequest) -> Via:
    return Via.REST if request.path_info.startswith(API_PREFIX) else Via.ADMIN
