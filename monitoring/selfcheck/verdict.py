"""Runs a self-check and stores its verdicts for the admin.

*Invariants*: a run stores one row per requested workload, whatever happens, and changes only the standings of those
workloads. A verdict with an anomaly is never deleted.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta

from django.db import transaction
from django.utils import timezone

from monitoring.checks import record
from monitoring.checks.rules import SELF_CHECK
from monitoring.checks.verdicts import FAIL, UNKNOWN
from monitoring.models import Flip, SelfCheck
from monitoring.selfcheck import standing
from monitoring.selfcheck.run import WORKLOADS, Finding, Progress, Wishes, run, say_nothing
from txstore.client import Cluster
from txstore.errors import StoreError

KEPT = timedelta(days=365)
logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Kept:
    """Holds a run's findings and the flips that they caused."""

    findings: list[Finding]
    flips: list[Flip]


def run_and_keep(cluster: Callable[[], Cluster], wishes: Wishes, run_id: str, progress: Progress = say_nothing) -> Kept:
    """Runs and stores a self-check. A missing or silent cluster, or any other failure, makes all workloads unknown. A
    run that is already stored, because its task was delivered twice, is skipped and returns nothing."""
    if SelfCheck.objects.filter(run=run_id).exists():
        return Kept([], [])
    after = record.last_id(SELF_CHECK)
    at, begun = timezone.now(), time.monotonic()
    findings = _found(cluster, wishes, progress)
    for finding in findings:
        if finding.state == FAIL:
            logger.error("self-check: %s: %s\n%s", finding.workload, finding.words, "\n".join(finding.anomalies))
    return Kept(findings, keep(findings, at, round((time.monotonic() - begun) * 1000), run_id, after))


def keep_refusal(error: Exception, run_id: str) -> list[Flip]:
    """Records that invalid options prevented the run, and returns the flips."""
    logger.error("the self-check cannot run: %s", error)
    return keep(_not_carried_out(WORKLOADS, error), timezone.now(), 0, run_id)


def _found(cluster: Callable[[], Cluster], wishes: Wishes, progress: Progress) -> list[Finding]:
    try:
        return run(cluster(), wishes, progress)
    except StoreError as error:
        return _not_carried_out(wishes.workloads, error)
    except Exception as error:  # a bug must not leave the previous verdict in place unnoticed
        logger.exception("the self-check broke off")
        return _not_carried_out(wishes.workloads, f"{type(error).__name__}: {error}")


def _not_carried_out(workloads: Iterable[str], why: Exception | str) -> list[Finding]:
    return [Finding(name, UNKNOWN, f"was not carried out: {why}") for name in workloads]


def keep(findings: list[Finding], at: datetime, took_ms: int, run_id: str, after: int = 0) -> list[Flip]:
    """Stores the verdicts, updates the standings and returns the flips. `after` is as in `record.Run`."""
    with transaction.atomic():
        for finding in findings:
            found = {
                "at": at,
                "took_ms": took_ms,
                "state": finding.state,
                "words": finding.words,
                "happened": finding.happened,
                "did_not_happen": finding.did_not_happen,
                "unknown": finding.unknown,
                "anomalies": "\n\n".join(finding.anomalies),
            }
            SelfCheck.objects.get_or_create(run=run_id, workload=finding.workload, defaults=found)
        samples = standing.samples(findings, record.standings(SELF_CHECK))
        kept = record.Run(run_id, SELF_CHECK, at, took_ms, after)
        flips = record.record(kept, samples, standing.PATIENCE, is_part=True)
    for flip in flips:
        logger.warning("%s: %s", flip, flip.cause)
    return flips


def thin(now: datetime) -> int:
    """Deletes old verdicts without an anomaly, and returns their number."""
    return SelfCheck.objects.filter(at__lt=now - KEPT).exclude(state=FAIL).delete()[0]
