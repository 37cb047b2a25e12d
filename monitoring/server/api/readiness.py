"""Decides for `/readyz` whether clients are served at this host, by going their way.

A *probe* logs in at a SQL port, and runs a query that needs a current catalog, a shard and the embedded PostgreSQL
(worker/probes.py). A slow or failed probe alone proves nothing, because the whole cluster may be busy. So a host gives
up its clients only if another host would serve them at once, or if its SQL port is closed. Without other hosts, it
does so after ALONE_S of failures.

*Invariant*: a load balancer that keeps asking a host never waits for the store, because it would take a late answer
for a dead host.
See docs/architecture/cluster.md#hangs.
"""

import math
import random
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, as_completed, wait
from contextlib import suppress
from urllib.parse import urlsplit

from django.conf import settings
from django.db import connection

from monitoring import collect
from monitoring.checks.base import StatusPoll
from monitoring.checks.rules import ProbeResult
from monitoring.server.worker import probes

PROMPT_S = 1.0  # a probe that is answered within this time shows that its host is well
LATE_S = 2.5  # a host gives way to a prompt one if its own probe takes longer
MAX_PEERS = 3  # a host compares itself with at most this many others
ALONE_S = 10.0  # without other hosts, it is not ready once its probes have failed for this long
FRESH_S = 1.0  # a probe is repeated after this time, if somebody asks
USABLE_S = 15.0  # an older result is not used, so the caller waits for a new one
STATUS_WAIT_S = 1.0
PROBE_WAIT_S = 0.2


def _in_thread[Result](function: Callable[[], Result]) -> Future[Result]:
    """Calls the function in a thread that the end of the server does not wait for."""
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)
        finally:
            connection.close()

    threading.Thread(target=run, name="readiness", daemon=True).start()
    return future


class BackgroundCall[Result]:
    """Shares the result of a slow function between threads, which get the previous result while it takes too long."""

    def __init__(self, function: Callable[[], Result], fresh_s: float, wait_s: float) -> None:
        self._function = function
        self._fresh_s = fresh_s
        self._wait_s = wait_s
        self._lock = threading.Lock()
        self._running: Future[Result] | None = None
        self._latest: tuple[float, Result] | None = None  # when the last call finished, and its result

    def get(self) -> Result:
        """Returns a result that is at most `fresh_s` old, or after `wait_s` one that is at most USABLE_S old."""
        with self._lock:
            latest = self._latest
            age_s = time.monotonic() - latest[0] if latest else math.inf
            if latest and age_s <= self._fresh_s:
                return latest[1]
            if self._running is None or self._running.done():
                self._running = _in_thread(self._call)
            running = self._running
        if latest and age_s <= USABLE_S and not wait([running], self._wait_s).done:
            return latest[1]
        return running.result()

    def _call(self) -> Result:
        result = self._function()
        self._latest = (time.monotonic(), result)
        return result


class SqlPath:
    """Judges the way through one SQL server. `probe` tries the server with a given URL."""

    def __init__(self, probe: Callable[[str], ProbeResult]) -> None:
        self._probe = probe
        self._failing_s = 0.0  # the time that the last failed probes in a row stand for

    def is_open(self, own: str, peers: list[str]) -> bool:
        """Returns whether clients should use the server with the URL `own`, if they could also go to the `peers`."""
        if _is_served(self._start(own), PROMPT_S):
            self._failing_s = 0.0
            return True
        if _is_closed(own):
            return False
        # Both sides start anew, because a stall of the whole cluster, such as an election, may have just ended.
        late_at = time.monotonic() + LATE_S
        again = self._start(own)
        others = [self._start(peer) for peer in random.sample(peers, min(MAX_PEERS, len(peers)))]
        with suppress(TimeoutError):
            if any(not other.result().error for other in as_completed(others, PROMPT_S)):
                return _is_served(again, max(0.0, late_at - time.monotonic()))
        if peers:
            return True
        result = again.result()
        if result.error and not result.is_user_refused:
            self._failing_s += max(result.took_ms / 1000, FRESH_S)  # a quick failure stands until the next probe
        else:
            self._failing_s = 0.0
        return self._failing_s < ALONE_S

    def _start(self, server: str) -> Future[ProbeResult]:
        return _in_thread(lambda: self._probe(server))


def _is_served(probe: Future[ProbeResult], within_s: float) -> bool:
    return bool(wait([probe], within_s).done) and not probe.result().error


def _is_closed(server: str) -> bool:
    """Returns whether nothing listens at the server's port. The kernel answers that, however busy the server is."""
    url = urlsplit(server)
    try:
        socket.create_connection((url.hostname, url.port or 5432), PROMPT_S).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def _own_sql_servers() -> list[str]:
    return [url for url in settings.SERVERS if not url.startswith("http")]


def _judge_own_server() -> bool:
    (own,) = _own_sql_servers()
    peers = [host.sql_url for host in settings.DATA_DIR.hosts() if host.sql_url != own]
    return _sql_path.is_open(own, peers)


_sql_path = SqlPath(probes.probe_server)
_sql_verdict = BackgroundCall(_judge_own_server, FRESH_S, PROBE_WAIT_S)
_status = BackgroundCall(collect.status, 0.0, STATUS_WAIT_S)


def serves_sql() -> bool:
    """Returns whether clients should use this host's SQL server.

    A web server that was started by itself has one only if TXSTORE_SERVERS lists exactly one. Otherwise this is True.
    """
    return len(_own_sql_servers()) != 1 or _sql_verdict.get()


def status() -> StatusPoll:
    """Returns the cluster's status. A host, which has a load balancer in front, may get the previous one."""
    return _status.get() if settings.HOST_NODE else collect.status()
