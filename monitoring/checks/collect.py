"""Gathers the facts that the checks judge.

Checks that start together share one request: facts younger than FRESH_S are reused, and callers wait for a running
request. A slow cluster therefore does not get one request per check.

*Invariant*: gathering never fails, because a missing answer is a fact too.
"""

from __future__ import annotations

import time
from functools import cache, partial
from typing import Any

from django.conf import settings
from django.utils.module_loading import import_string

from monitoring.checks.backups import Backups
from monitoring.checks.canary import Canary
from monitoring.checks.databases import Condition
from monitoring.checks.metric_rules import Readings
from monitoring.checks.rules import Sight, Trial
from monitoring.checks.servers import Probe
from monitoring.checks.verdicts import FAIL
from monitoring.invariants.status import samples as invariants
from monitoring.metrics import recent
from monitoring.metrics.shared import Shared
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.samples import Sample

STATUS_S = 3.0
FRESH_S = 0.5

_last: dict[str, Any] | None = None
_heard_at = time.monotonic()
_pair: tuple[int, int] | None = None


def cluster() -> Cluster:
    """Returns this process's client from the function in STORE_CLIENT. Raises Unavailable without a cluster."""
    client: Cluster = import_string(settings.STORE_CLIENT)()
    return client


def status() -> Sight:
    """Returns the cluster's status, at most FRESH_S older than the call."""
    return _status.get(FRESH_S)


def node_samples() -> list[Sample]:
    """Returns the samples of all nodes that answer, at most FRESH_S older than the call."""
    return _node_samples.get(FRESH_S)


def _ask_samples() -> list[Sample]:
    try:
        return [] if status().status is None else cluster().metrics(timeout=STATUS_S)
    except StoreError:
        return []


def _ask_status() -> Sight:
    global _last, _heard_at
    asked_at = time.monotonic()
    try:
        status = cluster().status(wide=True, timeout=STATUS_S)
    except StoreError as error:
        return Sight(None, str(error), time.monotonic() - _heard_at, _last)
    _last, _heard_at = status, asked_at
    return Sight(status, last=status)


_status, _node_samples = Shared(_ask_status), Shared(_ask_samples)


def readings() -> Readings:
    """Returns the current metrics, which can be compared with the stored scrapes."""
    return Readings(status(), cache(partial(recent.window, samples=node_samples())))


def canary() -> Trial:
    """Runs one canary transaction now."""
    global _pair
    try:
        trial = Canary(cluster(), _pair)
        result = trial.run()
        _pair = trial.pair
    except StoreError as error:
        return Trial(FAIL, _without_winner(error))
    return result


def _without_winner(error: StoreError) -> str:
    """Removes the id of another user's transaction, because all staff can see a check's message."""
    winner = error.info.conflict.transaction if error.info.conflict else ""
    return str(error).replace(winner, "of a user") if winner else str(error)


def databases() -> list[Condition]:
    """The function that DATABASE_CONDITIONS names asks each registered database for its condition."""
    found: list[Condition] = import_string(settings.DATABASE_CONDITIONS)()
    return found


def backups() -> Backups | None:
    """The function that BACKUP_CONDITION names looks into the folder of the scheduled backups, if there is one."""
    found: Backups | None = import_string(settings.BACKUP_CONDITION)()
    return found


def servers() -> list[Probe]:
    """The function that SERVER_PROBES names runs a query at each web server and SQL server."""
    found: list[Probe] = import_string(settings.SERVER_PROBES)()
    return found


SOURCES: dict[str, Any] = {
    "status": status,
    "metrics": readings,
    "canary": canary,
    "databases": databases,
    "invariants": invariants,
    "backups": backups,
    "servers": servers,
}
