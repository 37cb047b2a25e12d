"""Gathers, judges and records one run of a check or self-check. The caller sends the notifications."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

from django.utils import timezone

from monitoring.checks import collect, record
from monitoring.checks.collect import SOURCES
from monitoring.checks.rules import CHECKS, Known, check_named, unjudged
from monitoring.checks.verdicts import UNKNOWN, Sample
from monitoring.models import Flip
from monitoring.selfcheck import verdict
from monitoring.selfcheck.run import Wishes

logger = logging.getLogger(__name__)


def run_check(run_id: str, name: str, thresholds: Mapping[str, Any]) -> list[Flip]:
    """Returns the resulting flips. Raises ValueError for an unknown check."""
    after = record.last_id(name)
    at, began = timezone.now(), time.monotonic()
    samples, patience = _judged(name, thresholds, record.standings(name))
    took_ms = round((time.monotonic() - began) * 1000)
    flips = record.record(record.Run(run_id, name, at, took_ms, after), samples, patience)
    for flip in flips:
        logger.warning("%s: %s", flip, flip.cause)
    return flips


def run_selfcheck(run_id: str, wishes: Mapping[str, Any]) -> list[Flip]:
    """Returns the resulting flips. Invalid options are recorded as a failed run of all workloads."""
    try:
        wanted = Wishes(**wishes)
    except (TypeError, ValueError) as error:
        return verdict.keep_refusal(error, run_id)
    return verdict.run_and_keep(collect.cluster, wanted, run_id).flips


def _judged(name: str, thresholds: Mapping[str, Any], known: Known) -> tuple[list[Sample], int]:
    """Returns the samples and the check's patience. Invalid thresholds make all subjects unknown, with the error."""
    try:
        check = check_named(name, thresholds)
    except ValueError as error:
        if name not in CHECKS:
            raise
        logger.error("the check %s cannot run: %s", name, error)
        return unjudged(known, UNKNOWN, str(error)), CHECKS[name]().patience
    return check.judge(SOURCES[check.source](), known), check.patience
