"""Checks the arguments of the client's calls, and converts them to the form that nodes take."""

from __future__ import annotations

import math
from datetime import datetime, timedelta
from uuid import UUID

from txstore.client.environment import Address
from txstore.errors import BadRequest, NotFound
from txstore.protocol import ids

NOW = "-0ms"  # as `as_of`, this gives a fresh snapshot even to a query that reads no table

# A point in time: a timestamp, an aware datetime, or an age as a timedelta or a text such as "-5s". "" is the present.
AsOf = str | int | datetime | timedelta
Duration = float | timedelta  # a float is in seconds


def address(text: str) -> Address:
    """Parses "host:port", where an IPv6 host may be in brackets. Raises ValueError."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"{text!r} is not host:port")
    return host.strip("[]"), int(port)


def checked_id(id: str, allows_key: bool = True) -> str:
    """Returns `id` if it has the form of a transaction id, or of an idempotency key if allowed. Otherwise raises
    NotFound.
    """
    try:
        if allows_key and ids.is_key(id):
            ids.key_of(id)
        else:
            ids.from_text(id)
    except ValueError as error:
        raise NotFound(f"no such transaction: {error}") from error
    return id


def key(key: str | UUID) -> str:
    """Returns an idempotency key as text, or "" for none. Raises BadRequest unless it is a UUID."""
    try:
        if key:
            ids.key_of(str(key))
    except ValueError as error:
        raise BadRequest(f"{error}; nothing was asked", sqlstate="22023") from error
    return str(key)


def as_of_text(as_of: AsOf) -> str:
    """Returns `as_of` as the text that a request carries, such as "-5000ms" for an age of five seconds. Raises
    BadRequest for a negative age, or a datetime without a zone.
    """
    if isinstance(as_of, timedelta):
        if as_of < timedelta(0):
            raise BadRequest(f"`as_of` says how long ago, so {as_of!r} would be in the future; nothing was asked")
        return f"-{as_of // timedelta(milliseconds=1)}ms"
    if isinstance(as_of, datetime):
        if as_of.tzinfo is None:
            raise BadRequest("`as_of` must have a time zone; nothing was asked")
        return as_of.isoformat()
    return str(as_of)


def token(token: int | str) -> int:
    """Returns a session token as a number. REST returns tokens as strings, so those are accepted too. Raises BadRequest
    for anything that is not a timestamp.
    """
    try:
        number = int(token)
    except TypeError, ValueError:
        number = -1
    if not 0 <= number < 1 << 63:
        raise BadRequest(f"{token!r:.40} is not a session token; nothing was asked")
    return number


def staleness_ms(staleness: Duration) -> int:
    """Returns `max_staleness` in milliseconds, rounded up. Raises BadRequest unless it is finite and not negative."""
    seconds = staleness.total_seconds() if isinstance(staleness, timedelta) else staleness
    if not 0 <= seconds < math.inf:
        raise BadRequest(f"`max_staleness` must be 0 or more seconds, not {staleness}; nothing was asked")
    return math.ceil(seconds * 1000)


def timestamp(since: int | datetime) -> int:
    """Returns `since` as a cluster timestamp. Raises BadRequest if it is negative, or a datetime without a zone."""
    if isinstance(since, int):
        if since < 0:
            raise BadRequest(f"{since} is not a timestamp; nothing was asked")
        return since
    if since.tzinfo is None:
        raise BadRequest("`since` must have a time zone; nothing was asked")
    return ids.timestamp_at(since)
