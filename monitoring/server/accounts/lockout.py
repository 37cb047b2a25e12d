"""Limits how often passwords and tokens can be guessed. The counters are in the same cache as the throttles.

An attempt is counted before it is checked, so that many concurrent attempts cannot all pass. A correct attempt is
subtracted again, so only wrong ones add up.

*Invariants*: a refused attempt costs no password hash. It does not extend the wait either, because a period's end is
fixed when it begins. No wait is longer than one period, even if the clock is set back. While the shared cache (Redis)
is down, each process counts in its own memory.
"""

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


class AttemptLimit(NamedTuple):
    """Allows `max_failures` wrong attempts in each period of `period_s` seconds."""

    max_failures: int
    period_s: int


class LoginAttempt:
    """One attempt at a password or a token. Call `begin` before checking it, and `succeeded` if it was correct.

    It counts against each `(subject, limit)`, where a subject names a counter, such as "address 10.0.0.7". A period
    begins with its first attempt.
    """

    def __init__(self, *counts: tuple[str, AttemptLimit]) -> None:
        self.is_repeated = False  # a counter already had a wrong or unfinished attempt
        self._counts = counts
        self._incremented: list[tuple[BaseCache, str]] = []

    def begin(self) -> float:
        """Counts the attempt. Returns 0 if it is allowed, or else the seconds to wait."""
        now = time.time()
        for subject, limit in self._counts:
            count, until = self._increment(hashlib.sha256(subject.encode()).hexdigest(), limit.period_s, now)
            self.is_repeated |= count > 1
            if count > limit.max_failures:
                return until - now
        return 0.0

    def succeeded(self) -> None:
        """Subtracts the attempt again, because it was correct."""
        for cache, key in self._incremented:
            with suppress(Exception):  # the attempt then counts until its period ends
                cache.decr(key)

    def _increment(self, subject: str, period_s: int, now: float) -> tuple[int, float]:
        """Increments the counter of `subject`. Returns its value and the end of its period, or (0, now) if no cache
        works.
        """
        # The memory of this process is the fallback for the shared cache.
        for name in ("default", "memory"):
            cache = caches[name]
            try:
                until = _period(cache, f"attempts:{subject}", now, period_s)
                # Each period has its own counter, so a new one begins at zero.
                key = f"attempts:{subject}:{until}"
                cache.add(key, 0, period_s)
                count = int(cache.incr(key))
            except Exception as error:  # each cache backend raises its own errors
                logger.warning("a password or token could not be counted in the cache %r: %s", name, error)
            else:
                self._incremented.append((cache, key))
                return count, until
        return 0, now


def _period(cache: BaseCache, key: str, now: float, period_s: int) -> float:
    """Returns the end of the current period. Concurrent callers get the same answer."""
    cache.add(key, now + period_s, period_s)
    until = float(cache.get(key, now + period_s))
    # The clock is read again, because another caller may have begun the period after `now`.
    if not now < until <= time.time() + period_s:  # the period has ended, or the clock was set back
        until = now + period_s
        cache.set(key, until, period_s)
    return until


def client_address(request: HttpRequest) -> str:
    """Returns the caller's address, as `normalize_address` does."""
    address = full_address(request)
    return normalize_address(address) or address


def full_address(request: HttpRequest) -> str:
    """Returns the caller's address.

    `X-Forwarded-For` counts only with TXSTORE_PROXIES. Each proxy appends one address, and the caller can forge all
    earlier ones.
    """
    if settings.PROXIES:
        forwarded = request.META.get("HTTP_X_FORWARDED_FOR", "").split(",")
        if len(forwarded) >= settings.PROXIES and normalize_address(address := forwarded[-settings.PROXIES].strip()):
            return str(address)
    return str(request.META.get("REMOTE_ADDR", ""))


def normalize_address(address: str) -> str:
    """Returns "" for an invalid address. For IPv6 it returns the /64 prefix, because one machine may own all of it."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return ""
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ipaddress.ip_network((ip, 64), strict=False).network_address
    return str(ip)
