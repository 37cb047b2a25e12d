"""Authenticates `Authorization: Bearer TOKEN`, where the token is the home's own or one that knox stores.

The home's token (the file `api-token`) belongs to the user `admin` and does not expire. Each request checks the file,
so a rotation takes effect at once. Lookups in the database are cached for a few seconds, and refreshed in the
background while the token is in use. So a request waits for the database only if its token has been idle.

*Invariants*: a cached entry is at most REMEMBERED_S old, and its token has not expired. If this process changes a user,
group or token, the change takes effect at once.
*Left out*: sessions and passwords. A user gets the first token from the admin.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import time
from contextlib import suppress
from pathlib import Path
from threading import Lock, Thread
from typing import Any, NamedTuple

from django.conf import settings
from django.contrib.auth.models import AbstractUser, Group, User
from django.db import DatabaseError, connection, transaction
from django.db.models.signals import m2m_changed, post_delete, post_save
from django.utils import timezone
from knox.auth import TokenAuthentication
from knox.models import AuthToken
from rest_framework.authentication import BaseAuthentication
from rest_framework.exceptions import AuthenticationFailed, Throttled
from rest_framework.request import Request

from txstore.errors import Unavailable
from txstore.server.accounts.attempts import Attempt, Limit, address_of
from txstore.server.web.callers import USER

ADMIN = "admin"
REMEMBERED_S, ASKED_AGAIN_S = 10.0, 4.0
REMEMBERED_MOST = 10_000
WRONG_TOKENS = Limit(100, 60)
FORM = re.compile(r"[!-~]{1,200}")


class Holder(NamedTuple):
    """Names a token's user. `row` is None for the home's token. The entry is refreshed after `again` and expires at
    `until`, both in seconds of the monotonic clock."""

    user: AbstractUser
    row: AuthToken | None
    again: float
    until: float


class Memory:
    """Caches holders by the digest of their token. It rejects a lookup that began before the latest change."""

    def __init__(self) -> None:
        self._holders: dict[bytes, Holder] = {}
        self.changes = 0

    def get(self, digest: bytes) -> Holder | None:
        holder = self._holders.get(digest)
        return holder if holder is not None and time.monotonic() < holder.until else None

    def put(self, digest: bytes, holder: Holder, changes: int) -> None:
        if changes == self.changes:
            if len(self._holders) >= REMEMBERED_MOST:
                self._holders.clear()
            self._holders[digest] = holder

    def clear(self, user: int | None = None) -> None:
        """Drops the entries of one user, or all."""
        self.changes += 1
        for digest, holder in self._holders.copy().items():
            if user in (None, holder.user.pk):
                self._holders.pop(digest, None)


class HomeToken:
    """Keeps the digest of the token file (b"" if there is none), and rereads the file when it changes."""

    def __init__(self) -> None:
        self._known: tuple[Any, bytes] = (None, b"")

    def digest(self, file: Path) -> bytes:
        try:
            found = os.stat(file)
            stamp = (file, found.st_ino, found.st_mtime_ns, found.st_size)
            if stamp != self._known[0]:
                token = file.read_text().strip()
                self._known = (stamp, digest_of(token) if token else b"")
        except FileNotFoundError:
            return b""
        return self._known[1]


class KnoxTokens(TokenAuthentication):
    """Refuses expired tokens without deleting them, because the clock may be ahead."""

    def _cleanup_token(self, auth_token: AuthToken) -> bool:
        return auth_token.expiry is not None and auth_token.expiry < timezone.now()


class BearerToken(BaseAuthentication):
    """Authenticates a request for DRF. `request.auth` becomes knox's row, or None for the home's token."""

    def authenticate(self, request: Request) -> tuple[AbstractUser, AuthToken | None] | None:
        header = request.META.get("HTTP_AUTHORIZATION", "")
        if not header:
            return None
        scheme, _, token = header.partition(" ")
        token = token.strip()
        if scheme.lower() != "bearer" or not FORM.fullmatch(token):
            raise AuthenticationFailed("The Authorization header must be: Bearer TOKEN.")
        digest = digest_of(token)
        is_home = hmac.compare_digest(digest, home_token.digest(settings.HOME.api_token_file))
        # The home's token has its own cache key, in case a token of knox has the same text.
        key = b"home" if is_home else digest
        try:
            holder = memory.get(key)
            if holder is None:
                holder = _look_up(key, token, is_home)
            elif time.monotonic() > holder.again and _asking.acquire(blocking=False):
                Thread(target=_refresh, args=(key, token, is_home), daemon=True).start()
        except AuthenticationFailed as error:
            _count_wrong_token(request, error)
            raise
        request.META[USER] = holder.user.pk
        return holder.user, holder.row

    def authenticate_header(self, request: Request) -> str:
        return 'Bearer realm="txstore"'


memory = Memory()
home_token = HomeToken()
_asking = Lock()
"""The thread that refreshes an entry holds this lock. Other entries wait for a later request."""


def digest_of(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def _count_wrong_token(request: Request, error: AuthenticationFailed) -> None:
    """Raises Throttled after too many wrong tokens from one address. Valid tokens from there still pass."""
    if wait_s := Attempt((f"tokens from {address_of(request)}", WRONG_TOKENS)).begin():
        raise Throttled(wait_s) from error


def _look_up(key: bytes, token: str, is_home: bool) -> Holder:
    """Looks up and caches the token's user and permissions. Raises AuthenticationFailed or Unavailable."""
    changes = memory.changes
    try:
        user, row = (_admin(), None) if is_home else KnoxTokens().authenticate_credentials(token.encode())
        user.get_all_permissions()  # the user object keeps them
    except AuthenticationFailed as error:
        raise AuthenticationFailed("The token is wrong, revoked or expired, or its user is not active.") from error
    except DatabaseError as error:
        raise Unavailable(f"the database of users is unavailable, so nothing was done: {error}") from error
    left = REMEMBERED_S
    if row is not None and row.expiry is not None:
        left = min(left, (row.expiry - timezone.now()).total_seconds())
    now = time.monotonic()
    holder = Holder(user, row, now + ASKED_AGAIN_S, now + left)
    memory.put(key, holder, changes)
    return holder


def _refresh(key: bytes, token: str, is_home: bool) -> None:
    """Refreshes an entry in a background thread. If that fails, a later request looks the token up itself."""
    try:
        with suppress(AuthenticationFailed, Unavailable, DatabaseError):
            _look_up(key, token, is_home)
    finally:
        _asking.release()
        connection.close()


def _admin() -> AbstractUser:
    user: AbstractUser | None = User.objects.filter(username=ADMIN, is_active=True).first()
    if user is None:
        raise AuthenticationFailed
    return user


def _forget_when_users_change() -> None:
    for model in (AuthToken, User, Group):
        for signal in (post_save, post_delete):
            signal.connect(_forget, sender=model, dispatch_uid=f"forget {model.__name__}")
    for relation in (User.groups.through, User.user_permissions.through, Group.permissions.through):
        m2m_changed.connect(_forget, sender=relation, dispatch_uid="forget")


def _forget(instance: Any, update_fields: frozenset[str] | None = None, **_: Any) -> None:
    """Clears the cache now and after the commit, because other threads read the old rows until then."""
    if update_fields == {"last_login"}:
        return  # or else repeated log-ins of one user would keep the cache empty for all
    user = instance.user_id if isinstance(instance, AuthToken) else None  # every user may create and delete tokens
    memory.clear(user)
    transaction.on_commit(lambda: memory.clear(user))


_forget_when_users_change()
