"""Runs a self-check, stores its results, and converts them to one health sample per workload.

An anomaly is a conclusive FAIL (checks/states.py), because it comes with a proof. A workload that could not run has the
result UNKNOWN, but its sample is WARN. That raises an alert, because no other check would report that nothing was
tested.

*Invariants*: a run stores one row per requested workload even if it fails with an error, and changes only the states of
those workloads. Only a later clean run of the same workload ends a failure. A row with an anomaly is never deleted.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import msgspec
from django.db import transaction
from django.utils import timezone

from monitoring import collect, peers
from monitoring.checks.base import SubjectStates
from monitoring.checks.rules import SELF_CHECK
from monitoring.checks.schedule import STALE_MIN, schedules, stale_at
from monitoring.checks.states import CheckSample, HealthState
from monitoring.health import record
from monitoring.models import HealthEvent, SelfCheck
from monitoring.selfcheck.run import WORKLOADS, Progress, SelfCheckOptions, WorkloadResult, no_progress, run
from txstore.client import Cluster
from txstore.errors import StoreError

RETENTION = timedelta(days=365)
logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class SavedRun:
    """Holds the result of each workload of a run, and the health events that they caused."""

    results: list[WorkloadResult]
    events: list[HealthEvent]


def run_selfcheck(run_id: str, options: Mapping[str, Any]) -> list[HealthEvent]:
    """Runs and stores a self-check for Celery's task, and returns the resulting health events.

    `options` has the fields of SelfCheckOptions. If they are invalid, all workloads are recorded as not carried out.
    """
    try:
        parsed = SelfCheckOptions(**options)
    except (TypeError, ValueError) as error:
        return _save_invalid_options(error, run_id)
    return run_and_save(collect.cluster, parsed, run_id).events


def run_and_save(
    cluster: Callable[[], Cluster], options: SelfCheckOptions, run_id: str, progress: Progress = no_progress
) -> SavedRun:
    """Runs and stores a self-check. A missing or silent cluster, or any other failure, makes all workloads unknown. A
    run that is already stored, because its task was delivered twice, is skipped and returns nothing."""
    if SelfCheck.objects.filter(run=run_id).exists():
        return SavedRun([], [])
    last_result_id = record.last_id(SELF_CHECK)
    started_at = timezone.now()
    begun = time.monotonic()
    results = _run_safely(cluster, options, progress)
    for result in results:
        if result.state == HealthState.FAIL:
            logger.error("self-check: %s: %s\n%s", result.workload, result.message, "\n".join(result.anomalies))
    # These are the arguments of `save`. The other hosts get them too, and store them in `copy_from_peers`.
    finished = results, started_at, round((time.monotonic() - begun) * 1000), run_id
    events = save(*finished, last_result_id)
    peers.tell(SELF_CHECK, msgspec.json.encode(finished).decode())
    return SavedRun(results, events)


def has_turn() -> bool:
    """Returns whether this host should run the scheduled self-check.

    One host runs them all, and the others copy its results. Its lease lasts half as long as a result stays fresh, so
    that another host can take over in time.
    """
    now = timezone.now()
    task = schedules().get(SELF_CHECK)
    stale_from = (task and stale_at(now, task)) or now + STALE_MIN
    lifetime = stale_from - now
    return peers.has_turn(SELF_CHECK, lifetime.total_seconds() / 2)


def copy_from_peers() -> list[HealthEvent]:
    """Stores the newest run of another host, and returns the events."""
    if (note := peers.read(SELF_CHECK)) is None:
        return []
    results, at, took_ms, run_id = msgspec.json.decode(note.text, type=tuple[list[WorkloadResult], datetime, int, str])
    if at < timezone.now() - RETENTION or SelfCheck.objects.filter(run=run_id).exists():
        return []
    return save(results, at, took_ms, run_id)


def _save_invalid_options(error: Exception, run_id: str) -> list[HealthEvent]:
    """Records that invalid options prevented the run, and returns the events."""
    logger.error("the self-check cannot run: %s", error)
    return save(_unknown_results(WORKLOADS, error), timezone.now(), 0, run_id)


def _run_safely(cluster: Callable[[], Cluster], options: SelfCheckOptions, progress: Progress) -> list[WorkloadResult]:
    try:
        return run(cluster(), options, progress)
    except StoreError as error:
        return _unknown_results(options.workloads, error)
    except Exception as error:  # a bug must not leave the previous verdict in place unnoticed
        logger.exception("the self-check broke off")
        return _unknown_results(options.workloads, f"{type(error).__name__}: {error}")


def _unknown_results(workloads: Iterable[str], reason: Exception | str) -> list[WorkloadResult]:
    return [WorkloadResult(name, HealthState.UNKNOWN, f"was not carried out: {reason}") for name in workloads]


def save(results: list[WorkloadResult], at: datetime, took_ms: int, run_id: str, after: int = 0) -> list[HealthEvent]:
    """Stores the verdicts, updates the states and returns the events. `after` is as in `record.CheckRun`."""
    with transaction.atomic():
        for result in results:
            fields = {
                "at": at,
                "took_ms": took_ms,
                "state": result.state,
                "message": result.message,
                "happened": result.happened,
                "did_not_happen": result.did_not_happen,
                "unknown": result.unknown,
                "anomalies": "\n\n".join(result.anomalies),
            }
            SelfCheck.objects.get_or_create(run=run_id, workload=result.workload, defaults=fields)
        samples = health_samples(results, record.load_states(SELF_CHECK))
        check_run = record.CheckRun(run_id, SELF_CHECK, at, took_ms, after)
        events = record.record(check_run, samples, consecutive=1, is_partial=True)
    for event in events:
        logger.warning("%s: %s", event, event.cause)
    return events


def health_samples(results: Iterable[WorkloadResult], previous: SubjectStates) -> list[CheckSample]:
    """Returns one sample per workload. `previous` has the workloads' previous states."""
    return [
        _sample(result, result.workload in previous and previous[result.workload].state == HealthState.FAIL)
        for result in results
    ]


def _sample(result: WorkloadResult, has_failed: bool) -> CheckSample:
    """Converts a workload's result to a sample. `has_failed` means that an earlier run found an anomaly that still
    stands.
    """
    name = result.workload
    if result.state == HealthState.FAIL:
        message = f"{name} was not strictly serializable: {result.message}; the proof is among the self-checks"
        return CheckSample(name, HealthState.FAIL, message, len(result.anomalies), conclusive=True)
    if result.state == HealthState.OK:
        remark = "; the anomaly that was found before stays among the self-checks" if has_failed else ""
        return CheckSample(
            name, HealthState.OK, f"{name}: {result.message}, {result.happened} transactions happened{remark}", 0
        )
    remark = "; the anomaly that was found before still stands" if has_failed else ""
    return CheckSample(name, HealthState.WARN, f"{name}: {result.message}; nothing was judged{remark}", conclusive=True)


def prune(now: datetime) -> int:
    """Deletes old verdicts without an anomaly, and returns their number."""
    return SelfCheck.objects.filter(at__lt=now - RETENTION).exclude(state=HealthState.FAIL).delete()[0]
