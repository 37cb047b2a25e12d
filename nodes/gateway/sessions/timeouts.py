"""Ends a session that is idle, or in one transaction, for longer than its settings allow.

The statement timeout is in store/interrupts.py, and the shards enforce the lock timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nodes.environment import Environment
from nodes.gateway.tasks import Canceller
from nodes.pgwire.settings import IDLE_IN_TRANSACTION, IDLE_SESSION, TRANSACTION_TIMEOUT, SessionSettings

_ERRORS = {
    IDLE_IN_TRANSACTION: ("terminating connection due to idle-in-transaction timeout", "25P03"),
    IDLE_SESSION: ("terminating connection due to idle-session timeout", "57P05"),
    TRANSACTION_TIMEOUT: ("terminating connection due to transaction timeout", "25P04"),
}


class SessionTimeouts:
    """Keeps the timers of one session: one for each setting in _ERRORS.

    When a timer fires, it calls `terminate` with a message and a sqlstate.
    """

    def __init__(self, env: Environment, settings: SessionSettings, terminate: Callable[[str, str], None]) -> None:
        self._settings = settings
        self._terminate = terminate
        self._env = env
        self._timers: dict[str, Canceller] = {}

    def on_statement(self) -> None:
        """Stops the idle timers, and starts that of the transaction unless it is running."""
        if self._timers:
            self._stop(IDLE_IN_TRANSACTION)
            self._stop(IDLE_SESSION)
        if self._settings.has_timeouts or self._timers:
            self._start(TRANSACTION_TIMEOUT)

    def on_idle(self, is_in_transaction: bool) -> None:
        """Starts the timers of a session that waits for its client."""
        if not (self._settings.has_timeouts or self._timers):
            return
        if is_in_transaction:
            self._start(TRANSACTION_TIMEOUT)  # the last statement may have set it
        self._start(IDLE_IN_TRANSACTION if is_in_transaction else IDLE_SESSION)

    def stop(self) -> None:
        """Stops all timers. Call it when a transaction or the session ends."""
        while self._timers:
            _, cancel = self._timers.popitem()
            cancel()

    def _start(self, name: str) -> None:
        """Starts the timer of a setting. As in PostgreSQL, a running timer keeps its time, unless the setting has
        become 0.
        """
        if not (timeout_ms := self._settings.timeouts_ms[name]):
            self._stop(name)
        elif name not in self._timers:
            self._timers[name] = self._env.call_later(timeout_ms, partial(self._terminate, *_ERRORS[name]))

    def _stop(self, name: str) -> None:
        if name in self._timers:
            self._timers.pop(name)()
