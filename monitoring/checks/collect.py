"""The facts that the checks judge, asked of the cluster through its client, and nothing else.

One question serves all checks that begin together: facts younger than FRESH_S are shared, and who comes while they are
being asked for waits for them. So a cluster that is slow to answer is not asked seven times at once.

*Invariant*: asking never fails: that there is no answer is a fact, too.
"""

from __future__ import annotations

import time
from functools import cache, partial
from typing import Any

from django.conf import settings
from django.utils.module_loading import import_string

from monitoring.checks.canary import Canary
from monitoring.checks.databases import Condition
from monitoring.checks.metric_rules import Readings
from monitoring.checks.rules import Sight, Trial
from monitoring.checks.verdicts import FAIL
from monitoring.invariants.status import samples as invariants
from monitoring.metrics import recent
from monitoring.metrics.shared import Shared
from nodes.client import Cluster
from nodes.errors import StoreError
from nodes.metrics.samples import Sample

STATUS_S = 3.0
FRESH_S = 0.5

_last: dict[str, Any] | None = None
_heard_at = time.monotonic()
_pair: tuple[int, int] | None = None


def cluster() -> Cluster:
    """The client of this process, from the function that STORE_CLIENT names; Unavailable where there is no cluster."""
    client: Cluster = import_string(settings.STORE_CLIENT)()
    return client


def status() -> Sight:
    """The cluster's wide status, at most FRESH_S older than the call."""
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
    """A transaction of the canary, made now."""
    global _pair
    try:
        trial = Canary(cluster(), _pair)
        result = trial.run()
        _pair = trial.pair
    except StoreError as error:
        return Trial(FAIL, _without_winner(error))
    return result


def _without_winner(error: StoreError) -> str:
    """All staff sees the words of a check, but not the ids of other users' transactions."""
    winner = error.info.conflict.transaction if error.info.conflict else ""
    return str(error).replace(winner, "of a user") if winner else str(error)


def databases() -> list[Condition]:
    """The function that DATABASE_CONDITIONS names asks each registered database for its condition."""
    found: list[Condition] = import_string(settings.DATABASE_CONDITIONS)()
    return found


SOURCES: dict[str, Any] = {
    "status": status,
    "metrics": readings,
    "canary": canary,
    "databases": databases,
    "invariants": invariants,
}
