"""Limits the CPU time that goes into checking passwords, because each check takes a core for half a second.

Repeated attempts, which follow a wrong or unfinished one (lockout.py), take turns on one thread with a low priority.
All others share half of the cores.
"""

import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from django.contrib.auth.hashers import PBKDF2PasswordHasher
from django.utils.encoding import force_str

from monitoring.server.accounts import scram
from nodes.workers.priority import KEEP_PRIORITY
from txstore.client.cancellation import interruptible

# The niceness of the threads for first attempts. At the usual priority, a few log-ins would take half of the CPU time
# from a node on the same core.
FIRST_NICENESS = 8
REPEATED_NICENESS = 12


def _lower_priority(niceness: int) -> None:
    """Lowers the priority of the calling thread. It does nothing outside Linux, where it would slow down the whole
    process.
    """
    if sys.platform == "linux" and not os.environ.get(KEEP_PRIORITY):
        with suppress(OSError):
            os.nice(niceness)


_background = ThreadPoolExecutor(1, "checks passwords", _lower_priority, (REPEATED_NICENESS,))
_foreground = ThreadPoolExecutor(
    max(1, (os.cpu_count() or 1) // 2), "checks first passwords", _lower_priority, (FIRST_NICENESS,)
)
_is_deferred = ContextVar("txstore.hashing", default=False)
keeps_old_hashes = ContextVar("txstore.old_hashes", default=False)
"""While this is true, a log-in does not replace an outdated hash, which would need the store."""


@contextmanager
def in_background(is_deferred: bool) -> Iterator[None]:
    """Makes the block's hashes use the one thread for repeated attempts, if `is_deferred`."""
    token = _is_deferred.set(is_deferred)
    try:
        yield
    finally:
        _is_deferred.reset(token)


class Hasher(PBKDF2PasswordHasher):
    """Computes Django's usual hashes on this module's threads. A hash that waits for a thread is dropped if its caller
    hangs up.

    It also hands each password to scram.py, which derives the verifier for SQL log-ins.
    """

    def encode(self, password: str, salt: str, iterations: int | None = None) -> str:
        hashed = self._hash(password, salt, iterations)
        scram.cache_verifier(hashed, force_str(password, errors="replace"))
        return hashed

    def must_update(self, encoded: str) -> bool:
        return not keeps_old_hashes.get() and bool(super().must_update(encoded))

    def _hash(self, password: str, salt: str, iterations: int | None) -> str:
        hashed = (_background if _is_deferred.get() else _foreground).submit(super().encode, password, salt, iterations)
        try:
            return str(interruptible(hashed.result, hashed.cancel))
        finally:
            hashed.cancel()  # the caller may have hung up before the wait began
