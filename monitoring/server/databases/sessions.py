"""Opens a request's sessions at the registered databases.

Each request gets new ones, because a statement may leave settings, temporary tables or locks behind.

*Invariants*: requests in this process have at most MAX_SESSIONS per database. By default a user has fewer threads
(`WebLimits.threads_per_user`), so one user cannot take them all. A statement ends within seconds after its caller
disconnects, if the database supports CHECK_CLIENT. While a database is unreachable, one request per RETRY_S tries to
connect, and the others fail at once.
"""

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from django.db import Error, connections

from monitoring.server.databases.registry import alias_of
from txstore.errors import Unavailable

MAX_SESSIONS = 24
WAIT_S = 2.0  # a request waits this long for one of these sessions
RETRY_S = 2.0
CHECK_CLIENT = "SET client_connection_check_interval = '2s'"  # lets a running statement notice a disconnect

logger = logging.getLogger(__name__)
_slots: defaultdict[str, threading.BoundedSemaphore] = defaultdict(partial(threading.BoundedSemaphore, MAX_SESSIONS))
_unreachable_until: dict[str, float] = {}  # by name: the monotonic time of the next attempt to connect


@contextmanager
def open_sessions(names: Sequence[str]) -> Iterator[None]:
    """Opens this thread's session at each database. Raises Unavailable with the name of one that fails."""
    with ExitStack() as sessions:
        for name in sorted(names):  # a fixed order prevents deadlocks between the semaphores
            if not _slots[name].acquire(timeout=WAIT_S):
                message = (
                    f"the database {name} serves {MAX_SESSIONS} requests of this web server already; nothing happened"
                )
                raise Unavailable(message, sqlstate="53300", detail={"database": name})
            sessions.callback(_slots[name].release)
            sessions.callback(connections[alias_of(name)].close)
            _connect(name)
        yield


def _connect(name: str) -> None:
    """Connects this thread to the database, or raises Unavailable.

    The reason for a failure goes only to the log, because the caller must learn neither the address nor the user.
    """
    message = f"the database {name} cannot be reached; nothing happened. The server's log says why"
    unreachable = Unavailable(message, sqlstate="08001", detail={"database": name})
    if time.monotonic() < _unreachable_until.get(name, 0.0):
        raise unreachable
    was_unreachable = name in _unreachable_until
    if was_unreachable:
        _unreachable_until[name] = time.monotonic() + RETRY_S  # others do not wait meanwhile
    try:
        connections[alias_of(name)].ensure_connection()
    except Error as error:
        _unreachable_until[name] = time.monotonic() + RETRY_S
        if not was_unreachable:
            logger.warning("the database %s cannot be reached: %s", name, str(error).strip())
        raise unreachable from error
    _unreachable_until.pop(name, None)
    with suppress(Error), connections[alias_of(name)].cursor() as cursor:
        cursor.execute(CHECK_CLIENT)
