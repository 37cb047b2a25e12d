"""How often passwords and tokens may be tried: counted for each period, in the cache that the throttles count in.

An attempt is counted before it is judged, so that many at the same time cannot all pass. One that was right is given
back. So only wrong ones add up, and whoever knows the password or token may use it as often as they like.

*Invariants*: a refused attempt makes nobody wait longer; it is not judged, so it costs no hash of a password. While
Redis does not answer, each process counts in its own memory. Nobody waits longer than a period, although the clock is
put back.
"""

from __future__ import annotations

import hashlib
import ipaddress
import logging
import time
from contextlib import suppress
from typing import NamedTuple

from django.conf import settings
from django.core.cache import BaseCache, caches
from django.http import HttpRequest

logger = logging.getLogger("txstore.attempts")


class Limit(NamedTuple):
    """At most `most` wrong attempts in each period of `period_s` seconds."""

    most: int
    period_s: int


class Attempt:
    """One attempt, which counts for each `(what, limit)`; the first that is exhausted refuses it. A period begins with
    the first attempt in it."""

    def __init__(self, *counts: tuple[str, Limit]) -> None:
        self._counts = counts
        self._taken: list[tuple[BaseCache, str]] = []

    def begin(self) -> float:
        """Count it: 0, or the seconds after which the next one is judged."""
        now = time.time()
        for what, limit in self._counts:
            count, until = self._take(hashlib.sha256(what.encode()).hexdigest(), limit.period_s, now)
            if count > limit.most:
                return until - now
        return 0.0

    def succeeded(self) -> None:
        """It was right: give it back."""
        for cache, key in self._taken:
            with suppress(Exception):  # it stays counted until its period ends
                cache.decr(key)

    def _take(self, what: str, period_s: int, now: float) -> tuple[int, float]:
        """How many there are now in the period of `what`, and when that ends."""
        for name in ("default", "memory"):
            cache = caches[name]
            try:
                until = _period(cache, f"attempts:{what}", now, period_s)
                key = f"attempts:{what}:{until}"
                cache.add(key, 0, period_s)
                count = int(cache.incr(key))
            except Exception as error:  # of whatever library the cache uses
                logger.warning("a password or token could not be counted in the cache %r: %s", name, error)
            else:
                self._taken.append((cache, key))
                return count, until
        return 0, now


def _period(cache: BaseCache, key: str, now: float, period_s: int) -> float:
    """When the current period ends. All that begin one together agree on it."""
    cache.add(key, now + period_s, period_s)
    until = float(cache.get(key, now + period_s))
    if not now < until <= now + period_s:  # it has ended, or the clock was put back since it began
        until = now + period_s
        cache.set(key, until, period_s)
    return until


def address_of(request: HttpRequest) -> str:
    """Where a request comes from. Of IPv6 the first half is told, for one machine has all of the rest.

    `X-Forwarded-For` counts only with TXSTORE_PROXIES. Each of these proxies adds an address at its end; what stands
    before these is the caller's own invention.
    """
    address = request.META.get("REMOTE_ADDR", "")
    if settings.PROXIES:
        told = request.META.get("HTTP_X_FORWARDED_FOR", "").split(",")
        address = told[-settings.PROXIES].strip() if len(told) >= settings.PROXIES else address
    try:
        found = ipaddress.ip_address(address)
    except ValueError:
        return str(request.META.get("REMOTE_ADDR", ""))
    if isinstance(found, ipaddress.IPv6Address):
        found = found.ipv4_mapped or ipaddress.ip_network((found, 64), strict=False).network_address
    return str(found)
