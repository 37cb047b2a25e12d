"""Defines the transactions on the table of named locks. It does no I/O, so the simulator runs them too.

Most functions return the statements of one transaction, which leases.py sends. library_sql.py has their texts.

A row is one *claim* to a lock, which either waits or has been granted as a *lease*. It counts until it `expires`. That
is a timestamp of the cluster's oracle, so no client's clock matters: the gateway adds the present timestamp as the last
parameter. The `ticket` orders the queue, and is the timestamp at which the waiter first looked at it. A *lock fence* is
a condition with which another transaction commits only while a lease holds.

*Invariant*: a grant deletes the expired claims, and a lock fence reads its own claim, under the usual row locks. So its
transaction is serialized before every later grant that conflicts with its lease, whatever clocks and pauses do.
"""

from __future__ import annotations

import base64
import re
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple, Protocol

from txstore.errors import BadRequest
from txstore.protocol import ids, library_sql
from txstore.protocol.requests import Statement, Value

NO_TICKET = (1 << 63) - 1  # the ticket of a claim that has not queued
LEASE_PATTERN = r"[0-9a-f]{32}[A-Za-z0-9_-]{2,400}"  # see `lease_id`
TAG_DIGITS = 8  # a *tag* of this many hexadecimal digits marks leases that can be revoked together
MAX_NAME_BYTES = 300  # of a name, and of a holder


class LeaseHolder(Protocol):
    """Anything that holds a lease and so can serve as a lock fence, such as a lock."""

    @property
    def lease(self) -> str:
        """Returns the id of its lease."""


LockFence = LeaseHolder | str | tuple[LeaseHolder | str, ...]
"""A lock or the id of a lease, or a tuple of these. "" and () mean none."""


class ClaimRequest(NamedTuple):
    """Describes a claim. `claim` has 16 random hexadecimal digits, and `owner` is the user's number.

    The nonce of its lease begins with the `tag`, if it has one.
    """

    name: str
    claim: str
    is_shared: bool
    holder: str
    owner: int
    tag: str = ""


class Claim(NamedTuple):
    """A claim as a listing shows it: someone holds the lock `name`, or waits for it.

    `holder` is the text by which the claimant has described itself, and `owner` is the number of its user.
    """

    name: str
    id: str
    is_held: bool
    is_shared: bool
    holder: str
    owner: int
    expires_at: datetime

    @classmethod
    def of(cls, row: list[Value]) -> Claim:
        """Builds it from a row of `listing`."""
        return cls._make([*row[:-1], ids.time_at(row[-1])])


def claims_ahead(request: ClaimRequest, ticket: int) -> list[Statement]:
    """Returns the query for up to 50 of the claims that must end before this one can be granted."""
    return [_with_timestamp(library_sql.LOCK_AHEAD, [request.name, request.claim, ticket, request.is_shared])]


def queue(request: ClaimRequest, ticket: int, seconds: float) -> list[Statement]:
    """Returns the transaction that keeps the claim's place in the queue for this many `seconds`."""
    return [
        _with_timestamp(library_sql.LOCK_CLEAR, [request.name, request.claim]),
        _insert(request, "", ticket, seconds),
    ]


def grant(request: ClaimRequest, ticket: int, nonce: str, seconds: float) -> list[Statement]:
    """Returns the transaction that grants a lease of this many `seconds`.

    It fails with ExpectationFailed if a conflicting claim is granted, or waits with an earlier ticket.

    Each attempt needs a new `nonce` of 16 hexadecimal digits, which becomes part of the lease's id. An earlier attempt
    whose answer was lost may still commit, and must not bring back a lease that has ended since.
    """
    is_free = _with_timestamp(
        library_sql.LOCK_AHEAD, [request.name, request.claim, ticket, request.is_shared], expect_rows=0
    )
    return [
        _with_timestamp(library_sql.LOCK_CLEAR, [request.name, request.claim]),
        is_free,
        _insert(request, nonce, ticket, seconds),
    ]


def withdraw(request: ClaimRequest) -> list[Statement]:
    """Returns the transaction that deletes the claim, whether it waits or was granted."""
    return [_with_timestamp(library_sql.LOCK_CLEAR, [request.name, request.claim])]


def renew(lease: str, owner: int, seconds: float) -> list[Statement]:
    """Returns the transaction that makes a lease last for this many `seconds` from now.

    It fails with ExpectationFailed if the lease has ended, or belongs to another user.
    """
    return [
        _with_timestamp(library_sql.LOCK_RENEW, [*_parse_lease(lease), owner, _to_ts_units(seconds)], expect_rows=1)
    ]


def release(lease: str, owner: int) -> list[Statement]:
    """Returns the transaction that deletes a lease, unless that belongs to another user."""
    return [Statement(library_sql.LOCK_RELEASE, [*_parse_lease(lease), owner], is_internal=True)]


def revoke(owners: set[int], tagged: set[tuple[int, str]]) -> list[Statement]:
    """Returns the transaction that deletes all claims of the `owners`, and the leases that are `tagged`.

    Those are given by their owner and their tag, with which the nonce begins.
    """
    columns = [sorted(owners), sorted({owner for owner, _ in tagged}), sorted({tag for _, tag in tagged})]
    return [Statement(library_sql.LOCK_REVOKE, [*columns], is_internal=True)]


def listing(name: str, limit: int) -> list[Statement]:
    """Returns the query for up to `limit` claims to the lock `name`, or to all locks for ""."""
    return [_with_timestamp(library_sql.LOCK_LIST_ONE if name else library_sql.LOCK_LIST_ALL, [name, limit])]


def lease_id(request: ClaimRequest, nonce: str) -> str:
    """Returns the id of a lease: 16 digits of the claim, 16 of the nonce, and the lock's name in base64."""
    return request.claim + nonce + base64.urlsafe_b64encode(request.name.encode()).decode().rstrip("=")


def name_of(lease: str) -> str:
    """Returns the name of the lease's lock."""
    return str(_parse_lease(lease)[0])


def claim_of(lease: str) -> str:
    """Returns the id of the lease's claim."""
    return lease[:16]


def conditions_of(fence: LockFence, may_be_expired: bool = False) -> list[Statement]:
    """Returns the conditions of a request or a commit that check the lock fence.

    If a lease `may_be_expired`, it counts until a grant deletes it. That is as safe, and saves asking for the time.
    """
    if isinstance(fence, tuple):
        leases = fence
    else:
        leases = () if fence == "" else (fence,)
    keys = [_parse_lease(lease if isinstance(lease, str) else lease.lease) for lease in leases]
    if may_be_expired:
        return [Statement(library_sql.LOCK_FENCE, [*key, 0], expect_rows=1, is_internal=True) for key in keys]
    return [_with_timestamp(library_sql.LOCK_FENCE, key, expect_rows=1) for key in keys]


def check_text(what: str, text: object, may_be_empty: bool = False) -> None:
    """Raises BadRequest unless the text can be a name or a holder."""
    is_text = isinstance(text, str) and text.isprintable() and len(text.encode()) <= MAX_NAME_BYTES
    if not is_text or not (text or may_be_empty):
        raise BadRequest(f"a lock's {what} is a printable text of 1 to {MAX_NAME_BYTES} bytes; nothing was asked")


def _parse_lease(lease: str) -> list[Value]:
    """Returns the name, the claim and the nonce. A garbled name becomes "", which no lock has."""
    if not re.fullmatch(LEASE_PATTERN, lease):
        raise BadRequest(f"{lease[:80]!r} is not the id of a lease; nothing was asked")
    name = ""
    with suppress(ValueError):
        name = base64.urlsafe_b64decode(f"{lease[32:]}==").decode()
    return [name if name.isprintable() else "", claim_of(lease), lease[16:32]]


def _insert(request: ClaimRequest, nonce: str, ticket: int, seconds: float) -> Statement:
    """Returns the INSERT of a claim. With a `nonce` it is a lease, and with "" it waits."""
    values = [
        request.name,
        request.claim,
        nonce,
        request.is_shared,
        request.holder,
        request.owner,
        ticket,
        _to_ts_units(seconds),
    ]
    return _with_timestamp(library_sql.LOCK_INSERT, values)


def _with_timestamp(sql: str, params: list[Value], expect_rows: int = -1) -> Statement:
    """Returns a statement to whose `params` the gateway appends the present timestamp."""
    return Statement(sql, params, expect_rows, is_internal=True, appends_timestamp=True)


def _to_ts_units(seconds: float) -> int:
    """Converts seconds to a difference of timestamps, which have their milliseconds above the lowest 16 bits."""
    return round(seconds * 1_000) << 16
