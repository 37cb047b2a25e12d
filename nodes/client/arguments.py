"""Checks the arguments of the client's calls, and converts them to the form that nodes take."""

from __future__ import annotations

import math
from datetime import datetime, timedelta

from nodes import ids
from nodes.client.surroundings import Address
from nodes.errors import BadRequest, NotFound

Past = str | int | datetime | timedelta
Age = float | timedelta


def address(text: str) -> Address:
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"{text!r} is not host:port")
    return host.strip("[]"), int(port)


def checked_id(id: str, is_key_taken: bool = True) -> str:
    try:
        ids.key_of(id) if is_key_taken and ids.is_key(id) else ids.from_text(id)
    except ValueError as error:
        raise NotFound(f"no such transaction: {error}") from error
    return id


def past(as_of: Past) -> str:
    """In words, as a request has it."""
    if isinstance(as_of, timedelta):
        if as_of < timedelta(0):
            raise BadRequest(f"`as_of` says how long ago, so {as_of!r} would lie ahead; nothing was asked")
        return f"-{as_of // timedelta(milliseconds=1)}ms"
    if isinstance(as_of, datetime):
        if as_of.tzinfo is None:
            raise BadRequest("`as_of` must say its time zone; nothing was asked")
        return as_of.isoformat()
    return str(as_of)


def token(token: int | str) -> int:
    """Also as REST gives it. BadRequest for what is none."""
    try:
        number = int(token)
    except (TypeError, ValueError):
        number = -1
    if not 0 <= number < 1 << 63:
        raise BadRequest(f"{token!r:.40} is no session token; nothing was asked")
    return number


def staleness_ms(age: Age) -> int:
    """BadRequest for what is no time that passes; at least a millisecond for what is above 0."""
    seconds = age.total_seconds() if isinstance(age, timedelta) else age
    if not 0 <= seconds < math.inf:
        raise BadRequest(f"`max_staleness` is a number of seconds from 0 on, not {age}; nothing was asked")
    return math.ceil(seconds * 1000)


def timestamp(since: int | datetime) -> int:
    if isinstance(since, int):
        if since < 0:
            raise BadRequest(f"{since} is no timestamp; nothing was asked")
        return since
    if since.tzinfo is None:
        raise BadRequest("`since` must say its time zone; nothing was asked")
    return ids.timestamp_at(since)
