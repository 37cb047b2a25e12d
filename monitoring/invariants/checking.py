"""Checks the invariants that are due, records violations, and searches for their causes.

*Invariants*: only a check that finds the expected result ends a violation, or a change of the declaration. A check is
dropped if another worker recorded one meanwhile, or the declaration changed. A search that fails runs again.
"""

from __future__ import annotations

import logging
import threading
import time
from datetime import datetime
from typing import Any

from django.db import transaction
from django.utils import timezone

from monitoring.checks import collect
from monitoring.invariants.models import Invariant, Violation
from monitoring.invariants.search import Found, search
from monitoring.invariants.snapshots import Reading, Snapshots
from txstore.errors import StoreError
from txstore.protocol import ids

EARLY_S = 1.0  # beat's ticks vary a little, and a check that is almost due should not wait for the next one
SAMPLING_S, FEWEST_SNAPSHOTS, MAX_SNAPSHOTS = 10.0, 4, 200
VIOLATIONS_KEPT = 20  # for each invariant

logger = logging.getLogger(__name__)
_checking, _searching = threading.Lock(), threading.Lock()


def run() -> None:
    """Does what is due. At most one thread checks and one searches, so slow queries leave threads for other tasks."""
    for lock, work in ((_checking, check_due), (_searching, search_causes)):
        if lock.acquire(blocking=False):
            try:
                work()
            finally:
                lock.release()


def check_due() -> None:
    for invariant in Invariant.objects.filter(enabled=True):
        if _is_due(invariant, timezone.now()):
            check(invariant)


def _is_due(invariant: Invariant, now: datetime) -> bool:
    """A last check in the future means that the clock was set back."""
    last = invariant.checked_at
    return last is None or not 0 <= (now - last).total_seconds() < invariant.every_s - EARLY_S


def check(invariant: Invariant) -> None:
    """Runs the query on the current snapshot and records the outcome."""
    now = timezone.now()
    unchanged = Invariant.objects.filter(
        pk=invariant.pk, query=invariant.query, expected=invariant.expected, checked_at=invariant.checked_at
    )
    try:
        reading = Snapshots(collect.cluster(), invariant.query, invariant.expected).read()
    except (StoreError, ValueError) as error:
        unchanged.update(checked_at=now, error=str(error))
        return
    held_ts = reading.ts if reading.holds else invariant.held_ts
    with transaction.atomic():
        if unchanged.update(checked_at=now, error="", result=reading.result, held_ts=held_ts):
            _record(invariant, reading, now)


def _record(invariant: Invariant, reading: Reading, now: datetime) -> None:
    violations = invariant.violations
    if reading.holds:
        violations.filter(ended_at=None).update(ended_at=now)
    elif not violations.filter(ended_at=None).exists():
        violations.create(
            query=invariant.query,
            expected=invariant.expected,
            result=reading.result,
            noticed_at=now,
            held_ts=invariant.held_ts,
            broken_ts=reading.ts,
        )
        violations.filter(pk__in=list(violations.values_list("pk", flat=True)[VIOLATIONS_KEPT:])).delete()


def search_causes() -> None:
    waiting = Violation.objects.filter(conclusion="")
    for violation in waiting.select_related("invariant"):
        try:
            waiting.filter(pk=violation.pk).update(**_search(violation))
        except StoreError as error:
            logger.warning("the search for what broke %s will run again: %s", violation.invariant, error)


def _search(violation: Violation) -> dict[str, Any]:
    past = Snapshots(collect.cluster(), violation.query, violation.expected)
    began = time.monotonic()
    past.at(violation.broken_ts)
    affordable = int(SAMPLING_S / max(time.monotonic() - began, SAMPLING_S / MAX_SNAPSHOTS))
    found = search(past, violation.held_ts, violation.broken_ts, most=max(FEWEST_SNAPSHOTS, affordable))
    return {"conclusion": conclusion(found, violation.held_ts), "breaks": [_evidence(past, ts) for ts in found.breaks]}


def _evidence(past: Snapshots, ts: int) -> dict[str, Any]:
    """Copies the statements, because the gateway keeps them in memory only."""
    id = past.transaction_at(ts)
    known = collect.cluster().trace(id).transaction if id else None
    return {
        "ts": ts,
        "transaction": id,
        "before": past.at(ts - 1).result,
        "after": past.at(ts).result,
        "statements": [each.sql for each in known.statements] if known else [],
    }


def conclusion(found: Found, held_ts: int) -> str:
    """Returns what the search proves and what it leaves open, in words."""
    if not found.snapshots:
        return "No transaction can be named: the store no longer had the history of that time when the search ran."
    said = [] if found.breaks else ["No transaction can be named."]
    if found.since_ts != held_ts:
        why = "The last good check is older" if held_ts else "No check has seen the invariant hold"
        since = f"{ids.time_at(found.since_ts):%Y-%m-%d %H:%M:%S} UTC"
        said.append(f"The table's history reached back only to {since}. {why}, so it may have broken before that.")
    if len(found.breaks) > 1:
        said.append("The invariant broke, healed and broke again.")
    if found.is_exhaustive:
        said.append("The search checked every commit since the last good check, so no earlier one broke it.")
    else:
        said.append(f"The search read {found.snapshots} snapshots. It misses a break that healed between two of them.")
    return " ".join(said)
