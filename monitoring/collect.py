"""Gathers the facts that the checks evaluate.

Checks that start together share one request: facts younger than FRESH_S are reused, and callers wait for a running
request. A slow cluster therefore does not get one request per check.

This layer must not import monitoring/server/, so Django's settings name the functions that it needs from there.

If the store or a server does not answer, that is a fact too: it is part of the result, and raises no error.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from django.conf import settings
from django.utils.module_loading import import_string

from monitoring import scrapes
from monitoring.checks.base import StatusPoll
from monitoring.checks.canary import Canary
from monitoring.checks.metric_rules import MetricFacts
from monitoring.checks.rules import BackupStatus, CanaryResult, CertificateFacts, MovesPoll, ProbeResult
from monitoring.checks.states import HealthState
from monitoring.promql import LATEST, Windows
from nodes.hangs import Hang
from txstore.atomic.checks import DatabaseHealth
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.samples import Sample

STATUS_TIMEOUT_S = 3.0
OWN_NODE_TIMEOUT_S = 2.2
FRESH_S = 0.5

# The last status that this process got, and when it asked for it.
_last: dict[str, Any] | None = None
_answered_at = time.monotonic()
_is_own_node_up = True
_pair: tuple[int, int] | None = None  # the two rows that the next canary writes


class CachedCall[Result]:
    """Shares the result of a slow function, `make`, between threads.

    One thread at a time calls it, and the others wait for its result.
    """

    def __init__(self, make: Callable[[], Result]) -> None:
        self._make = make
        self._lock = threading.Lock()
        self._latest: tuple[float, Result] | None = None  # when the last call finished, and its result

    def get(self, fresh_s: float) -> Result:
        """Returns a result that was finished at most `fresh_s` seconds ago."""
        with self._lock:
            if self._latest is None or time.monotonic() - self._latest[0] > fresh_s:
                result = self._make()
                self._latest = (time.monotonic(), result)
            return self._latest[1]


def cluster(*, any_node: bool = False) -> Cluster:
    """Returns this process's client of the store. Raises Unavailable without a cluster.

    On a cluster with several hosts, it uses only this host's nodes while they are up (OWN_NODE_CLIENT, instead of
    STORE_CLIENT). They answer at once even if the host is cut off. And every status then has the same point of view, so
    a broken link between two nodes does not seem to come and go. `any_node` gives that up.
    """
    is_own = settings.HOST_NODE and _is_own_node_up and not any_node
    client: Cluster = import_string(settings.OWN_NODE_CLIENT if is_own else settings.STORE_CLIENT)()
    return client


def status() -> StatusPoll:
    """Returns the status of all nodes (nodes/reports/status.py), or why there is none. It is at most FRESH_S old."""
    return _status.get(FRESH_S)


def node_samples() -> list[Sample]:
    """Returns the values of the metrics of all nodes that answer, at most FRESH_S old."""
    return _node_samples.get(FRESH_S)


def _fetch_samples() -> list[Sample]:
    try:
        return [] if status().status is None else cluster().metrics(timeout=STATUS_TIMEOUT_S)
    except StoreError:
        return []


def _fetch_status() -> StatusPoll:
    global _last, _answered_at
    requested_at = time.monotonic()
    try:
        status = _ask_for_status()
    except StoreError as error:
        return StatusPoll(None, str(error), time.monotonic() - _answered_at, _last)
    _last = status
    _answered_at = requested_at
    return StatusPoll(status, last=status)


def _ask_for_status() -> dict[str, Any]:
    """Asks this host's own node, or any node while the own one is down. Raises StoreError if none answers."""
    global _is_own_node_up
    if settings.HOST_NODE and _is_own_node_up:
        with suppress(StoreError):
            return cluster().status(wide=True, timeout=OWN_NODE_TIMEOUT_S)
        _is_own_node_up = False
    answer = cluster().status(wide=True, timeout=STATUS_TIMEOUT_S)
    if settings.HOST_NODE:
        _is_own_node_up = any(node["up"] and node["node"] == settings.HOST_NODE for node in answer["nodes"])
    return answer


_status = CachedCall(_fetch_status)
_node_samples = CachedCall(_fetch_samples)


def metrics(check: str) -> MetricFacts:
    """Returns the current metrics for one run of a check. The window LATEST begins at the check's previous run, and
    each other window at a stored scrape.
    """
    poll, samples, stored_windows = _metrics.get(FRESH_S)
    latest = scrapes.window_since_last(check, samples)
    return MetricFacts(poll, lambda seconds: latest if seconds == LATEST else stored_windows(seconds))


def _gather_metrics() -> tuple[StatusPoll, list[Sample], Windows]:
    poll = status()
    samples = node_samples()
    # The cache lets all checks share each window that begins at a stored scrape.
    return poll, samples, cache(partial(scrapes.window, samples=samples))


_metrics = CachedCall(_gather_metrics)


def canary() -> CanaryResult:
    """Runs one canary transaction now."""
    global _pair
    try:
        prober = Canary(cluster(), _pair, settings.HOST_NODE)
        result = prober.run()
        _pair = prober.pair
    except StoreError as error:
        return CanaryResult(HealthState.FAIL, _without_winner(error))
    return result


def _without_winner(error: StoreError) -> str:
    """Returns the error's message without the id of the transaction that won a conflict with the canary.

    That transaction is another user's, and all staff can see a check's message.
    """
    winner = error.info.conflict.transaction if error.info.conflict else ""
    return str(error).replace(winner, "of a user") if winner else str(error)


def databases() -> list[DatabaseHealth]:
    """Asks each registered database for its condition, through the function that DATABASE_CONDITIONS names."""
    conditions: list[DatabaseHealth] = import_string(settings.DATABASE_CONDITIONS)()
    return conditions


def backups() -> BackupStatus:
    """Looks into the archive of the backups, if there is one, through the function that BACKUP_CONDITION names."""
    condition: BackupStatus = import_string(settings.BACKUP_CONDITION)()
    return condition


def moves() -> MovesPoll:
    """Reads the records of the moves from PostgreSQL, through the function that MOVE_CONDITIONS names."""
    poll: MovesPoll = import_string(settings.MOVE_CONDITIONS)()
    return poll


def servers() -> list[ProbeResult]:
    """Runs a query at each web server and SQL server, through the function that SERVER_PROBES names."""
    probes: list[ProbeResult] = import_string(settings.SERVER_PROBES)()
    return probes


_hung_programs: CachedCall[dict[str, str]] = CachedCall(lambda: import_string(settings.HUNG_PROGRAMS)())


def hangs(poll: StatusPoll) -> dict[str, str]:
    """Describes the processes of this host that have hung lately, by their names.

    The function that HUNG_PROGRAMS names knows the programs, and the status has the helper processes of the nodes.
    """
    messages = dict(_hung_programs.get(FRESH_S))
    for node in poll.status["nodes"] if poll.status else ():
        if not settings.HOST or node["node"] in settings.HOST.node_ports:
            for helper, hang in (node.get("hangs") or {}).items():
                name = f"{helper} of {node['name']}"
                messages[name] = Hang(hang).describe(name)
    return messages


def certificates() -> list[CertificateFacts]:
    """Reads this host's certificates and lists those of applications, through the function that CERTIFICATE_FACTS
    names.
    """
    facts: list[CertificateFacts] = import_string(settings.CERTIFICATE_FACTS)()
    return facts
