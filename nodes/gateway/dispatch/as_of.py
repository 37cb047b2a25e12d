"""Parses `as_of`, which names the past time that a request reads (docs/architecture/transactions.md#follower-reads).

    "115640483…"                     an oracle timestamp from a reply
    "-5s", "-1500ms", "-2m", "-1h"   this long ago
    "2026-11-27T18:00:00Z"           a time with its offset; the read sees all commits before it

All times are oracle times. Data at a timestamp that the oracle has not reached could still change. The oracle runs a
little behind the clocks, so a read waits for a timestamp up to a second ahead, and refuses a later one.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime

from nodes.core.oracle import at_ms
from txstore.errors import BadRequest
from txstore.protocol import ids

MAX_CHARACTERS = 64  # of a time
MAX_TIMESTAMP = 2**63 - 1
MAX_WAIT_MS = 1_000  # a read waits for a timestamp that is at most this far ahead of the oracle

_TIMESTAMP = re.compile(r"[0-9]{1,19}", re.ASCII)
_AGO = re.compile(r"-([0-9]{1,12})(ms|s|m|h)", re.ASCII)
_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000}


@dataclass(frozen=True)
class AsOf:
    """The time at which a request reads: the timestamp `ts` or, if that is 0, the time `ago_ms` ago.

    That time must not be below `session_token`, the timestamp up to which the client has already seen commits. In the
    methods, `newest` is the newest timestamp of the oracle that the caller knows.
    """

    ts: int = 0
    ago_ms: int = 0
    session_token: int = 0
    is_recent: bool = False  # `ts` was just fetched, so a follower read is not worth trying (follower_reads.py)

    def is_near_future(self, newest: int) -> bool:
        """Returns whether `ts` is in the future, but close enough to wait for."""
        return newest < self.ts <= newest + at_ms(MAX_WAIT_MS)

    def at(self, newest: int) -> int:
        """Returns the timestamp to read at. Raises BadRequest if it is above `newest` or below the session token."""
        if self.ts > newest:
            message = f"as_of is {self.ts}, and the newest timestamp is {newest}: only the past can be read again"
            raise BadRequest(message, sqlstate="22023")
        ts = self.ts or max(1, newest - at_ms(self.ago_ms))
        if ts < self.session_token:
            message = f"as_of is {ts}, which lies below the session token {self.session_token}: leave one of them out"
            raise BadRequest(message, sqlstate="22023")
        return ts


def parse(text: str) -> AsOf | None:
    """Parses one of the three forms above.

    Returns None for "", which means now. Raises BadRequest for malformed text.
    """
    if not text:
        return None
    if _TIMESTAMP.fullmatch(text) and 0 < int(text) <= MAX_TIMESTAMP:
        return AsOf(ts=int(text))
    if (ago := _AGO.fullmatch(text)) is not None:
        return AsOf(ago_ms=int(ago[1]) * _UNIT_MS[ago[2]])
    time = _time(text)
    if time is None or time.utcoffset() is None:
        raise BadRequest(
            f"as_of is {text[:MAX_CHARACTERS]!r}: give a time with its offset (2026-11-27T18:00:00Z), how long ago"
            ' ("-5s"; ms, s, m or h), or a timestamp of a reply',
            sqlstate="22007",
        )
    return AsOf(ts=max(1, ids.timestamp_at(time)))


def _time(text: str) -> datetime | None:
    """Parses an ISO 8601 date with a time, or returns None."""
    if len(text) > MAX_CHARACTERS or "T" not in text:
        return None
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        return None
