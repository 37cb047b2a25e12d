"""Authenticates `Authorization: Bearer TOKEN`, with the data directory's token or one that django-rest-knox stores.

The data directory's token (the file `api-token`) belongs to the user `admin` and does not expire. Each request checks
the file, so a rotation takes effect at once. Lookups in the database are cached for a few seconds, and refreshed in the
background while the token is in use. So a request usually waits for the database only if its token has been idle.

*Invariants*: a cached entry is at most CACHE_TTL_S old, and its token has not expired. If this process changes a user,
group or token, the change takes effect at once. A change by another process takes effect when this one has noticed it
in the store, which it polls every second (monitoring/server/state/follower.py).
*Left out*: sessions and passwords. So users cannot get their first token from the API; a superuser creates it.
"""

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
from django.contrib.auth.models import Group, User
from django.db import DatabaseError, connection, transaction
from django.db.models.signals import m2m_changed, post_delete, post_save
from django.utils import timezone
from knox.auth import TokenAuthentication
from knox.models import AuthToken
from rest_framework.authentication import BaseAuthentication
from rest_framework.exceptions import AuthenticationFailed, Throttled
from rest_framework.request import Request

from monitoring.server.accounts.lockout import AttemptLimit, LoginAttempt, client_address
from monitoring.server.models import ADMIN_USER
from monitoring.server.state import follower, replica
from txstore.config.http import USER_KEY
from txstore.errors import Unavailable

FILE_KEY = b"file"  # the cache key of the data directory's token
CACHE_TTL_S = 10.0
REFRESH_AFTER_S = 4.0
MAX_CACHED_TOKENS = 10_000
WRONG_TOKENS = AttemptLimit(100, 60)  # one address may send 100 wrong tokens in 60 seconds
TOKEN_PATTERN = re.compile(r"[!-~]{1,200}")


class CachedToken(NamedTuple):
    """An entry of the cache, which names a token's user.

    `row` is knox's row, or None for the data directory's token. The entry is refreshed after `refresh_at` and expires
    at `expires_at`, both in seconds of the monotonic clock.
    """

    user: User
    row: AuthToken | None
    refresh_at: float
    expires_at: float


class TokenCache:
    """Caches the users of tokens, by the digests of the tokens.

    `generation` rises with each invalidation. A lookup passes the generation at which it began to `put`, which ignores
    the result if something has changed since.
    """

    def __init__(self) -> None:
        self._entries: dict[bytes, CachedToken] = {}
        self.generation = 0

    def get(self, digest: bytes) -> CachedToken | None:
        entry = self._entries.get(digest)
        return entry if entry is not None and time.monotonic() < entry.expires_at else None

    def put(self, digest: bytes, entry: CachedToken, generation: int) -> None:
        if generation == self.generation:
            if len(self._entries) >= MAX_CACHED_TOKENS:
                self._entries.clear()
            self._entries[digest] = entry

    def clear(self, user: int | None = None) -> None:
        """Drops the entries of the user with this primary key, or all entries."""
        self.generation += 1
        for digest, entry in self._entries.copy().items():
            if user in (None, entry.user.pk):
                self._entries.pop(digest, None)

    def drop_revoked(self) -> None:
        """Drops the entries whose tokens are not in the database any more."""
        self.generation += 1
        valid = set(AuthToken.objects.values_list("pk", flat=True))
        for digest, entry in self._entries.copy().items():
            if entry.row is not None and entry.row.pk not in valid:
                self._entries.pop(digest, None)


class TokenFile:
    """Keeps the digest of the token file (b"" if there is none), and rereads the file when it changes."""

    def __init__(self) -> None:
        self._cached: tuple[Any, bytes] = (None, b"")

    def digest(self, file: Path) -> bytes:
        try:
            stat = os.stat(file)
            stamp = (file, stat.st_ino, stat.st_mtime_ns, stat.st_size)
            if stamp != self._cached[0]:
                token = file.read_text().strip()
                self._cached = (stamp, digest_of(token) if token else b"")
        except FileNotFoundError:
            return b""
        return self._cached[1]


class KnoxTokens(TokenAuthentication):
    """Looks tokens up as knox does, but does not delete expired ones.

    If this host's clock were ahead, it would delete valid tokens for all hosts.
    """

    def _cleanup_token(self, auth_token: AuthToken) -> bool:
        """Returns whether the token has expired, so that knox refuses it."""
        return auth_token.expiry is not None and auth_token.expiry < timezone.now()


class BearerToken(BaseAuthentication):
    """Authenticates a request for DRF. `request.auth` becomes knox's row, or None for the data directory's token."""

    def authenticate(self, request: Request) -> tuple[User, AuthToken | None] | None:
        """Returns the user and knox's row, or None without the header.

        Raises AuthenticationFailed, Throttled or Unavailable.
        """
        header = request.META.get("HTTP_AUTHORIZATION", "")
        if not header:
            return None
        token = _token_in(header)
        digest = digest_of(token)
        key = _cache_key(digest)
        if token_cache.get(key) is None:
            follower.catch_up()  # another host may have just created or rotated the token
            key = _cache_key(digest)
        is_from_file = key == FILE_KEY
        try:
            entry = token_cache.get(key)
            if entry is None:
                entry = _look_up(key, token, is_from_file)
            elif time.monotonic() > entry.refresh_at and _refresh_lock.acquire(blocking=False):
                Thread(target=_refresh, args=(key, token, is_from_file), daemon=True).start()
        except AuthenticationFailed as error:
            _count_wrong_token(request, error)
            raise
        request.META[USER_KEY] = entry.user.pk
        return entry.user, entry.row

    def authenticate_header(self, request: Request) -> str:
        return 'Bearer realm="txstore"'


token_cache = TokenCache()
token_file = TokenFile()
_refresh_lock = Lock()
"""The thread that refreshes an entry holds this lock. Other entries wait for a later request."""


def user_of(header: str) -> User | None:
    """Returns the user of an Authorization header, or None if its token does not work. Raises Unavailable."""
    with suppress(AuthenticationFailed):
        token = _token_in(header)
        key = _cache_key(digest_of(token))
        return (token_cache.get(key) or _look_up(key, token, key == FILE_KEY)).user
    return None


def _token_in(header: str) -> str:
    scheme, _, token = header.partition(" ")
    token = token.strip()
    if scheme.lower() != "bearer" or not TOKEN_PATTERN.fullmatch(token):
        raise AuthenticationFailed("The Authorization header must be: Bearer TOKEN.")
    return token


def digest_of(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def _cache_key(digest: bytes) -> bytes:
    """Returns the cache key for a token's digest.

    The data directory's token has its own key, in case a token of knox has the same text.
    """
    return FILE_KEY if hmac.compare_digest(digest, token_file.digest(settings.DATA_DIR.api_token_file)) else digest


def _count_wrong_token(request: Request, error: AuthenticationFailed) -> None:
    """Counts a wrong token, and raises Throttled after too many from one address.

    It is called only after a token has failed, so valid tokens from that address still pass.
    """
    if wait_s := LoginAttempt((f"tokens from {client_address(request)}", WRONG_TOKENS)).begin():
        raise Throttled(wait_s) from error


def _look_up(key: bytes, token: str, is_from_file: bool) -> CachedToken:
    """Looks up and caches the token's user and permissions. Raises AuthenticationFailed or Unavailable."""
    replica.require_current_users()
    generation = token_cache.generation
    try:
        user, row = (_admin(), None) if is_from_file else KnoxTokens().authenticate_credentials(token.encode())
        user.get_all_permissions()  # the user object keeps them
    except AuthenticationFailed as error:
        follower.require_filled()
        raise AuthenticationFailed("The token is wrong, revoked or expired, or its user is not active.") from error
    except DatabaseError as error:
        raise Unavailable(f"the database of users is unavailable, so nothing was done: {error}") from error
    ttl_s = CACHE_TTL_S
    if row is not None and row.expiry is not None:
        ttl_s = min(ttl_s, (row.expiry - timezone.now()).total_seconds())
    now = time.monotonic()
    entry = CachedToken(user, row, now + REFRESH_AFTER_S, now + ttl_s)
    token_cache.put(key, entry, generation)
    return entry


def _refresh(key: bytes, token: str, is_from_file: bool) -> None:
    """Refreshes an entry in a background thread. If that fails, a later request looks the token up itself."""
    try:
        with suppress(AuthenticationFailed, Unavailable, DatabaseError):
            _look_up(key, token, is_from_file)
    finally:
        _refresh_lock.release()
        connection.close()


def _admin() -> User:
    """Returns the user of the data directory's token. Raises AuthenticationFailed if it is missing or inactive."""
    user: User | None = User.objects.filter(username=ADMIN_USER, is_active=True).first()
    if user is None:
        raise AuthenticationFailed
    return user


def _invalidate_on_changes() -> None:
    """Connects the cache to the signals for changes of tokens, users, groups and permissions."""
    for model in (AuthToken, User, Group):
        for signal in (post_save, post_delete):
            signal.connect(_invalidate, sender=model, dispatch_uid=f"forget {model.__name__}")
    for relation in (User.groups.through, User.user_permissions.through, Group.permissions.through):
        m2m_changed.connect(_invalidate, sender=relation, dispatch_uid="forget")
    follower.changed.connect(_on_shared_change)


def _on_shared_change(sender: Any, **_: Any) -> None:
    """Invalidates the cache after rows of the model `sender` have arrived from the store."""
    if sender is AuthToken:
        token_cache.drop_revoked()
    elif sender._meta.app_label == "auth":
        token_cache.clear()


def _invalidate(instance: Any, update_fields: frozenset[str] | None = None, **_: Any) -> None:
    """Clears the cache now and after the commit, because other threads read the old rows until then."""
    if update_fields == frozenset({"last_login"}):
        return  # or else repeated log-ins of one user would keep the cache empty for all
    # Every user may create and delete tokens, so that must not clear the entries of others.
    user = instance.user_id if isinstance(instance, AuthToken) else None
    token_cache.clear(user)
    transaction.on_commit(lambda: token_cache.clear(user))


_invalidate_on_changes()
