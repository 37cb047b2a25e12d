"""Lengthens the timeouts after which the product works around a silent process, for the real clusters of short tests.

A busy machine stalls a process for a second or two. The product then rightly answers with an error such as ResultsLost,
which the test does not expect. The long tests keep the product's values, and the client's tests cover them.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any

VARIABLE = "TXSTORE_TEST_LONG_TIMEOUTS"  # passes the choice on to the servers that a test starts
FACTOR = 10
_CLIENT_CONSTANTS = (
    ("txstore.client.exchange", "PROBE_INTERVAL_S"),
    ("txstore.client.transaction", "RESEND_TIMEOUT_S"),
    ("txstore.client.transaction", "ROLLBACK_TIMEOUT_S"),
)
_SERVER_CONSTANTS = (
    ("txstore.config.api_settings", "REDIS_TIMEOUT_S"),
    ("monitoring.server.pgwire.links", "GIVE_UP_BEATS"),
    ("monitoring.server.state.remote", "QUICK_TIMEOUT_S"),
    ("monitoring.server.state.remote", "TIMEOUT_S"),
)
_defaults: dict[tuple[str, str], Any] = {}  # the product's values, by module and name


def are_long() -> bool:
    return bool(os.environ.get(VARIABLE))


def scaled(timeout: Any) -> Any:
    return timeout * FACTOR if are_long() else timeout


def load_pause_s() -> float:
    """In a short test, a background load leaves the CPU to what the test waits for. Long tests get the full load."""
    return 0.1 if are_long() else 0.0


def use_long_timeouts(lengthens: bool) -> None:
    """Sets the timeouts of this process, and of the web and SQL servers that it starts from now on."""
    os.environ[VARIABLE] = "1" if lengthens else ""
    _scale(*_CLIENT_CONSTANTS, *_SERVER_CONSTANTS)


def lengthen_in_application() -> None:
    """Gives a program that uses `distributed_atomic` the timeouts of the test that has started it. Its own recovery
    thread then does not abort a transaction that is only slow."""
    from txstore.atomic import recovery

    _scale(*_CLIENT_CONSTANTS, ("txstore.atomic.barrier", "TIMEOUT_S"))
    # Only that thread omits the argument. GRACE_S itself must stay, because tests wait for `settle_prepared`.
    recovery.settle.__defaults__ = (scaled(recovery.GRACE_S),)


def _scale(*constants: tuple[str, str]) -> None:
    for module_name, name in constants:
        module = import_module(module_name)
        default = _defaults.setdefault((module_name, name), getattr(module, name))
        setattr(module, name, scaled(default))
