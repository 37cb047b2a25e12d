"""Takes, renews, releases and lists named locks (docs/how-to/locks.md). Any web server can take each request."""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Annotated

from django.utils import timezone
from msgspec import Meta, Struct
from rest_framework.exceptions import AuthenticationFailed, PermissionDenied

from monitoring.server import store
from monitoring.server.accounts.tokens import ADMIN_TOKEN_TAG, lease_tag
from monitoring.server.api import auth, examples, fields
from monitoring.server.api.base import ApiRequest, StoreView, endpoint
from monitoring.server.api.fields import Input, LeaseId, doc, matching
from monitoring.server.models import WRITE
from monitoring.server.state import follower
from txstore.errors import NotFound, StoreError, TooManyRequests, Unavailable
from txstore.protocol.json_values import time_to_json
from txstore.protocol.leases import MAX_TTL_S, MIN_TTL_S
from txstore.protocol.lock_table import MAX_NAME_BYTES

LockText = Annotated[str, matching(f"[ -~]{{1,{MAX_NAME_BYTES}}}", f"1 to {MAX_NAME_BYTES} printable ASCII characters")]
TtlMs = Annotated[int, Meta(ge=int(MIN_TTL_S * 1000), le=int(MAX_TTL_S * 1000)), doc("How long the lease lasts.")]
# One user may have this many requests that wait for a lock. Each blocks one of the user's threads in the web server.
# Some must stay free, because the same user may hold the lock, and need to renew or release it.
MAX_WAITING = 4
FIRST_TTL_MS = 5_000  # a grant lasts at most this long until `_renew` has checked its token again

_waiters = Counter[int]()  # the number of waiting requests, by user
_waiters_lock = threading.Lock()


class Renewal(Input):
    """Says how long the lease lasts from now on."""

    ttl_ms: TtlMs = 30_000


class LockRequest(Input):
    """Asks for a named lock."""

    name: LockText
    ttl_ms: TtlMs = 30_000
    shared: Annotated[bool, doc("Other shared holders may have the lock at the same time.")] = False
    holder: Annotated[LockText, doc("Others see this text. The default is the user's name.")] = ""
    wait_ms: Annotated[int, Meta(ge=0, le=fields.MAX_TIMEOUT_MS), doc("How long to wait in the queue.")] = 0


class Lease(fields.Created):
    """You hold the lock until this lease ends. Use `id` to renew or release it, and as a transaction's `fence`."""

    # These operations take the reply's `id` in their path (openapi.py).
    links = dict.fromkeys(("renew_lease", "release_lease"), "/id")

    id: LeaseId
    token: Annotated[fields.Timestamp, doc("Every later holder gets a greater number.")]
    ttl_ms: TtlMs


class LockQuery(Input):
    """Asks for the holders and the queues of all locks, or of one."""

    name: Annotated[LockText, doc("Shows only this lock.")] = ""
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100


class Claim(Struct):
    """One holder of a named lock, or one waiter in its queue."""

    name: str
    is_held: Annotated[bool, doc("Otherwise it waits.")]
    is_shared: bool
    holder: str
    expires_at: fields.Time


class Claims(Struct):
    """The claims are sorted by name. The holders of a lock come before its queue."""

    results: list[Claim]
    has_more: bool


class LocksView(StoreView):
    """Lists the named locks, and takes one."""

    @endpoint("locks", "List who holds named locks, and who waits for them")
    def get(self, request: ApiRequest, query: LockQuery) -> Claims:
        fetched = store.on_behalf_of(request.user).locks(query.name, query.limit + 1)
        claims = [
            fields.copy_fields(claim, Claim, expires_at=time_to_json(claim.expires_at))
            for claim in fetched[: query.limit]
        ]
        return Claims(claims, len(fetched) > query.limit)

    @endpoint("take_lease", "Take a named lock", errors=(409,), examples=examples.LOCKS)
    def post(self, request: ApiRequest, body: LockRequest) -> Lease:
        cluster = store.on_behalf_of(request.user)
        # Even in four bytes each, 70 characters fit into MAX_NAME_BYTES.
        holder = body.holder or request.user.get_username()[:70]
        tag = ADMIN_TOKEN_TAG if request.auth is None else lease_tag(request.auth.digest)
        ttl_ms = min(body.ttl_ms, FIRST_TTL_MS)
        with _waiting(request.user.pk) if body.wait_ms else nullcontext():
            lease = cluster.take_lease(body.name, ttl_ms / 1000, body.shared, holder, body.wait_ms / 1000, tag)
        if ttl_ms < body.ttl_ms:
            try:
                ttl_ms = _renew(request, lease.id, body.ttl_ms)
            except StoreError as error:
                with suppress(StoreError):
                    cluster.release_lease(lease.id)
                raise Unavailable(f"the lock {body.name!r} was not taken: {error}") from error
        return Lease(lease.id, str(lease.token), ttl_ms)


class LeaseView(StoreView):
    """Releases a named lock."""

    required_permissions = {"DELETE": WRITE}

    @endpoint("release_lease", "Release a named lock", errors=(504,))
    def delete(self, request: ApiRequest, id: LeaseId) -> None:
        if not store.on_behalf_of(request.user).release_lease(id):
            raise NotFound("You have no such lease: it has expired or was released.")


class RenewView(StoreView):
    """Renews the lease of a named lock."""

    @endpoint("renew_lease", "Make the lease of a named lock last longer", errors=(409, 504))
    def post(self, request: ApiRequest, id: LeaseId, body: Renewal) -> None:
        _renew(request, id, body.ttl_ms)


def _renew(request: ApiRequest, id: str, ttl_ms: int) -> int:
    """Makes a lease last for `ttl_ms`, or until the request's token expires. Returns the milliseconds that it has set.

    A change of access deletes the leases that exist by then (monitoring/server/state/access/leases.py). This server may
    have granted one later, before it heard of the change. So it first checks the token against the newest rows.
    """
    follower.catch_up()
    user = auth.user_of(request.META["HTTP_AUTHORIZATION"])
    if user is None:
        raise AuthenticationFailed("The token was revoked or has expired, or its user is not active.")
    if not user.has_perm(WRITE):
        raise PermissionDenied
    if request.auth is not None and request.auth.expiry is not None:
        left_s = (request.auth.expiry - timezone.now()).total_seconds()
        ttl_ms = min(ttl_ms, int(1000 * max(left_s, MIN_TTL_S)))
    store.on_behalf_of(user).renew_lease(id, ttl_ms / 1000)
    return ttl_ms


@contextmanager
def _waiting(user: int) -> Iterator[None]:
    """Counts the block as a waiting request of the user. Raises TooManyRequests if the user has too many."""
    with _waiters_lock:
        if _waiters[user] >= MAX_WAITING:
            raise TooManyRequests(f"You already wait for {MAX_WAITING} locks at this server; nothing happened.")
        _waiters[user] += 1
    try:
        yield
    finally:
        with _waiters_lock:
            _waiters[user] -= 1
