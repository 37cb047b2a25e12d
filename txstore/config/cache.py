"""Keeps a Redis that hangs from slowing down every request."""

import time
from typing import Any

from django.core.cache.backends import redis
from redis import exceptions

PAUSE_S = 5.0


def _guarded(method: Any) -> Any:
    """Wraps a method of the cache, so that a timeout starts a pause, and calls fail at once during that pause."""

    def call(*args: Any, **kwargs: Any) -> Any:
        if time.monotonic() < RedisCache.paused_until:
            raise exceptions.TimeoutError("Redis has just failed to answer")
        try:
            return method(*args, **kwargs)
        except exceptions.TimeoutError:
            RedisCache.paused_until = time.monotonic() + PAUSE_S
            raise

    return call


class RedisCache(redis.RedisCache):
    """Django's cache in Redis, except that after a timeout the calls of all threads fail at once for PAUSE_S."""

    paused_until = 0.0  # on the monotonic clock

    add = _guarded(redis.RedisCache.add)
    get = _guarded(redis.RedisCache.get)
    set = _guarded(redis.RedisCache.set)
    incr = _guarded(redis.RedisCache.incr)
