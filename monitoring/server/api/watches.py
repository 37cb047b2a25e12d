"""Ends what a token or a browser's session has begun once that stops working, or its user loses the right to it.

Each request is authenticated at its start. A *watch* covers what lasts longer: an open transaction, a stream, or a
slow request. A thread checks all watches each second. That is cheap, because the tokens are cached (auth.py).
"""

import logging
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import cache
from math import inf
from typing import NamedTuple

from django.contrib.auth.models import User

from monitoring.server import store
from monitoring.server.accounts.browser_sessions import BrowserSession
from monitoring.server.api import auth
from monitoring.server.api.fields import MAX_TIMEOUT_MS
from monitoring.server.roles.admission import Action, is_admitted
from txstore.errors import StoreError, TxnOutcome

INTERVAL_S = 1.0

logger = logging.getLogger(__name__)


class Watch(NamedTuple):
    """Calls `end` in the thread once the `credential` is refused, or its user is not `is_allowed` any more.

    A token is given as its Authorization header. The watch is dropped then, or at the monotonic time `until`. If `end`
    raises a StoreError that may pass, it is called again later.
    """

    credential: str | BrowserSession
    end: Callable[[], object]
    is_allowed: Callable[[User], bool] = lambda user: True
    until: float = inf


watches: dict[Hashable, Watch] = {}
"""Any thread may add and remove watches, under a key of its choice."""


class TransactionWatcher:
    """Watches open transactions, and remembers after which idle time the nodes end one themselves."""

    def __init__(self) -> None:
        self._idle_ms = 0

    def watch(self, id: str, user: int, header: str, idle_ms: int = 0) -> None:
        """Watches a transaction under its id, for as long as it can live without another call.

        Its next call may go to another server, which then does the same. `idle_ms` is known when it begins.
        """
        self._idle_ms = idle_ms or self._idle_ms
        watches[id] = Watch(
            header,
            lambda: store.cluster().on_behalf_of(user).cancel(id),
            lambda owner: is_admitted(owner, Action.WRITE_SOME),
            time.monotonic() + (MAX_TIMEOUT_MS + self._idle_ms) / 1000,
        )


transaction_watcher = TransactionWatcher()


def start() -> None:
    """Starts a thread that checks the watches until the process exits."""
    threading.Thread(target=_run, name="watches tokens", daemon=True).start()


def _run() -> None:
    while True:
        time.sleep(INTERVAL_S)
        try:
            _check()
        except Exception:
            logger.exception("the tokens of open transactions and streams cannot be checked")


def _user_of(credential: str | BrowserSession) -> User | None:
    return auth.user_of(credential) if isinstance(credential, str) else credential.user()


def _check() -> None:
    user_of = cache(_user_of)
    now = time.monotonic()
    for key, watch in reversed(watches.copy().items()):  # the newest are the most likely to be still open
        if now < watch.until:
            try:
                if (user := user_of(watch.credential)) is not None and watch.is_allowed(user):
                    continue
                watch.end()
            except StoreError as error:
                if error.info.retryable or error.info.outcome == TxnOutcome.UNKNOWN:
                    continue
        with suppress(KeyError):
            if watches[key] is watch:
                del watches[key]
