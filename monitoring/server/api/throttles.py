"""Limits the request rate of each user in each scope with a token bucket.

The cache holds one number per user and scope: the time at which the bucket is full again. So a check costs the same at
any rate, unlike DRF's own throttle, which stores the time of every request.

*Invariants*: if the cache fails, all requests pass. However far the clock is set back, a user waits no longer than the
bucket needs to regain two requests.
*Left out*: requests without a valid token, which `monitoring/server/web/admission.py` limits. There is no lock, so two
simultaneous requests may count as one.
"""

import logging
from enum import StrEnum
from typing import Any

from rest_framework.request import Request
from rest_framework.throttling import ScopedRateThrottle


class Scope(StrEnum):
    """A kind of requests with its own limit. txstore/config/api_settings.py has the rate of each."""

    TRANSACTIONS = "transactions"
    READS = "questions"
    TOKENS = "tokens"


SAFE_METHODS = ("GET", "HEAD")

logger = logging.getLogger("txstore.api")


class CallerThrottle(ScopedRateThrottle):
    """Limits a user's rate in the scope READS for GET and HEAD, and in the view's `throttle_scope` otherwise."""

    def allow_request(self, request: Request, view: Any) -> bool:
        self.scope = (
            Scope.READS if request.method in SAFE_METHODS else getattr(view, "throttle_scope", Scope.TRANSACTIONS)
        )
        count, period = self.parse_rate(self.get_rate())
        if count is None or period is None or (key := self.get_cache_key(request, view)) is None:  # there is no limit
            return True
        try:
            self._wait = self._take(key, period / count, period)
        except Exception as error:
            logger.warning("the throttles' cache failed, so no rate is limited: %s", error)
            return True
        return self._wait == 0

    def wait(self) -> float:
        """Returns the seconds until the next request is allowed."""
        return self._wait

    def _take(self, key: str, interval_s: float, period: float) -> float:
        """Takes one request from the bucket, and returns 0. If the bucket is empty, returns the seconds to wait.

        The bucket regains one request in `interval_s` seconds, and fills up from empty in `period` seconds. For
        example, at 60 requests a minute each request postpones `full_at` by a second. The bucket is empty when that is
        a minute ahead.
        """
        now = self.timer()
        cached = self.cache.get(key, now)
        # A time in the past means a full bucket. One that is too far ahead means that the clock was set back.
        was_full_at = cached if now < cached <= now + period + interval_s else now
        full_at = was_full_at + interval_s
        # Half an interval of tolerance keeps a rounding error from refusing the last request.
        if full_at - now < period + interval_s / 2:
            self.cache.set(key, full_at, period)
            return 0.0
        return full_at - now - period
