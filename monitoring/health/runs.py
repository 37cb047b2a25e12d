"""Gathers, evaluates and records one run of a check. The caller sends the notifications."""

import logging
import time
from collections.abc import Mapping
from typing import Any

from django.utils import timezone

from monitoring import collect
from monitoring.checks.base import Source, SubjectStates, uniform_samples
from monitoring.checks.rules import CHECKS, build_check
from monitoring.checks.states import CheckSample, HealthState
from monitoring.health import record
from monitoring.invariants import checking
from monitoring.models import HealthEvent

# The function that gathers the facts of each source.
SOURCES: dict[Source, Any] = {
    Source.STATUS: collect.status,
    Source.METRICS: collect.metrics,
    Source.CANARY: collect.canary,
    Source.DATABASES: collect.databases,
    Source.INVARIANTS: checking.samples,
    Source.BACKUPS: collect.backups,
    Source.MOVES: collect.moves,
    Source.SERVERS: collect.servers,
    Source.CERTIFICATES: collect.certificates,
}

logger = logging.getLogger(__name__)


def run_check(run_id: str, name: str, thresholds: Mapping[str, Any]) -> list[HealthEvent]:
    """Runs the check `name`, and returns the changes of state that it has caused. Raises ValueError for an unknown
    check.

    `run_id` is the id of Celery's task, by which a run that is delivered twice is recorded once.
    """
    last_result_id = record.last_id(name)
    gathered_at = timezone.now()
    began = time.monotonic()
    samples, consecutive = _evaluate(name, thresholds, record.load_states(name))
    took_ms = round((time.monotonic() - began) * 1000)
    events = record.record(record.CheckRun(run_id, name, gathered_at, took_ms, last_result_id), samples, consecutive)
    for event in events:
        logger.warning("%s: %s", event, event.cause)
    return events


def _evaluate(name: str, thresholds: Mapping[str, Any], previous: SubjectStates) -> tuple[list[CheckSample], int]:
    """Returns the samples and the check's patience. Invalid thresholds make all subjects unknown, with the error."""
    try:
        check = build_check(name, thresholds)
    except ValueError as error:
        if name not in CHECKS:
            raise
        logger.error("the check %s cannot run: %s", name, error)
        return uniform_samples(previous, HealthState.UNKNOWN, str(error)), CHECKS[name]().patience
    gather = SOURCES[check.source]
    # Only the metrics differ between checks, because each check judges the time since its own previous run.
    facts = gather(name) if check.source == Source.METRICS else gather()
    return check.evaluate(facts, previous), check.patience
