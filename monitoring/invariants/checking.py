"""Checks the invariants that are due, records violations, and searches for their causes.

A user declares an invariant as a query and its expected result. A *violation* lasts from the first check that gets
another result. Its cause is the commit that broke the invariant, which search.py finds in the store's past.

A violation ends only when a check finds the expected result, or when the user changes the declaration. A check is
dropped if another worker recorded one meanwhile, or the declaration changed. A search that fails runs again.

All staff may read the health samples, so their messages contain no values and no ids.
"""

import logging
import threading
import time
from datetime import datetime
from typing import Any

from django.db import transaction
from django.db.models import Exists, OuterRef, QuerySet
from django.utils import timezone

from monitoring import collect
from monitoring.checks.states import CheckSample, HealthState
from monitoring.invariants.search import SearchResult, search
from monitoring.invariants.snapshots import QueryResult, SnapshotReader
from monitoring.models import Invariant, Violation
from txstore.errors import StoreError
from txstore.protocol import ids

JITTER_S = 1.0  # beat's ticks vary a little, and a check that is almost due should not wait for the next one
OVERDUE_S = 60
SAMPLING_S = 10.0  # A search reads as many snapshots as fit into this time, within the two limits below.
MIN_SNAPSHOTS = 4
MAX_SNAPSHOTS = 200
MAX_VIOLATIONS = 20  # for each invariant

logger = logging.getLogger(__name__)
_checking = threading.Lock()
_searching = threading.Lock()


def run() -> None:
    """Does what is due. At most one thread checks and one searches, so slow queries leave threads for other tasks."""
    for lock, work in ((_checking, check_due), (_searching, search_causes)):
        if lock.acquire(blocking=False):
            try:
                work()
            except StoreError as error:
                logger.warning("the outcome of an invariant was not stored: %s", error)
            finally:
                lock.release()


def check_due() -> None:
    """Checks each enabled invariant whose interval has passed."""
    for invariant in Invariant.objects.filter(enabled=True):
        if _is_due(invariant, timezone.now()):
            check(invariant)


def _is_due(invariant: Invariant, now: datetime) -> bool:
    """Returns whether the interval has passed, or the last check is in the future because the clock was set back."""
    last = invariant.checked_at
    return last is None or not 0 <= (now - last).total_seconds() < invariant.every_s - JITTER_S


def check(invariant: Invariant) -> None:
    """Runs the query on the current snapshot and records the outcome."""
    now = timezone.now()
    # An update through this filter does nothing if the declaration or the last check has changed meanwhile.
    unchanged = Invariant.objects.filter(
        pk=invariant.pk, query=invariant.query, expected=invariant.expected, checked_at=invariant.checked_at
    )
    try:
        reading = SnapshotReader(collect.cluster(), invariant.query, invariant.expected).read()
    except (StoreError, ValueError) as error:
        unchanged.update(checked_at=now, error=str(error))
        return
    held_ts = reading.ts if reading.holds else invariant.held_ts
    with transaction.atomic():
        if unchanged.update(checked_at=now, error="", result=reading.result, held_ts=held_ts):
            _record(invariant, reading, now)


def _record(invariant: Invariant, reading: QueryResult, now: datetime) -> None:
    """Ends the open violation if the invariant holds, and opens one if it is newly broken."""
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
        violations.filter(pk__in=list(violations.values_list("pk", flat=True)[MAX_VIOLATIONS:])).delete()


def search_causes() -> None:
    """Runs the search for each violation that has no conclusion yet."""
    waiting = Violation.objects.filter(conclusion="")
    for violation in waiting.select_related("invariant"):
        try:
            waiting.filter(pk=violation.pk).update(**_search(violation))
        except StoreError as error:
            logger.warning("the search for what broke %s will run again: %s", violation.invariant, error)


def _search(violation: Violation) -> dict[str, Any]:
    """Searches for the commits that caused a violation, and returns the new values of its fields."""
    snapshots = SnapshotReader(collect.cluster(), violation.query, violation.expected)
    # Time one read, to learn how many the search can afford.
    began = time.monotonic()
    snapshots.at(violation.broken_ts)
    affordable = int(SAMPLING_S / max(time.monotonic() - began, SAMPLING_S / MAX_SNAPSHOTS))
    result = search(snapshots, violation.held_ts, violation.broken_ts, limit=max(MIN_SNAPSHOTS, affordable))
    return {
        "conclusion": conclusion(result, violation.held_ts),
        "breaks": [_evidence(snapshots, ts) for ts in result.breaks],
    }


def _evidence(snapshots: SnapshotReader, ts: int) -> dict[str, Any]:
    """Describes the commit at `ts`, as an element of `Violation.breaks`.

    It copies the transaction's statements from its trace, because the gateway keeps that in memory only.
    """
    id = snapshots.transaction_at(ts)
    summary = collect.cluster().trace(id).transaction if id else None
    return {
        "ts": ts,
        "transaction": id,
        "before": snapshots.at(ts - 1).result,
        "after": snapshots.at(ts).result,
        "statements": [statement.sql for statement in summary.statements] if summary else [],
    }


def conclusion(result: SearchResult, held_ts: int) -> str:
    """Returns a few sentences for the user on what the search proves and what it leaves open.

    `held_ts` is the timestamp of the last good check, or 0 if there was none.
    """
    if not result.snapshots:
        return "No transaction can be named: the store no longer had the history of that time when the search ran."
    sentences = [] if result.breaks else ["No transaction can be named."]
    if result.since_ts != held_ts:
        reason = "The last good check is older" if held_ts else "No check has seen the invariant hold"
        since = f"{ids.time_at(result.since_ts):%Y-%m-%d %H:%M:%S} UTC"
        sentences.append(
            f"The table's history reached back only to {since}. {reason}, so it may have broken before that."
        )
    if len(result.breaks) > 1:
        sentences.append("The invariant broke, healed and broke again.")
    if result.is_exhaustive:
        sentences.append("The search checked every commit since the last good check, so no earlier one broke it.")
    else:
        sentences.append(
            f"The search read {result.snapshots} snapshots. It misses a break that healed between two of them."
        )
    return " ".join(sentences)


def invariants() -> QuerySet[Invariant]:
    """Returns all invariants, each with the attribute `is_broken`."""
    violated = Violation.objects.filter(invariant=OuterRef("pk"), ended_at=None)
    return Invariant.objects.annotate(is_broken=Exists(violated))


def samples() -> list[CheckSample]:
    """Returns the facts of the health check `invariants`: one sample for each enabled invariant."""
    return [sample(invariant) for invariant in invariants().filter(enabled=True)]


def sample(invariant: Invariant) -> CheckSample:
    """Evaluates one of `invariants()`. A violation counts even while the query cannot run."""
    name = invariant.name
    if invariant.is_broken:  # type: ignore[attr-defined]  # `invariants` has annotated the row
        return CheckSample(name, HealthState.FAIL, "its query does not return the expected result", conclusive=True)
    if invariant.checked_at is None:
        return CheckSample(name, HealthState.UNKNOWN, f"{name} has not been checked yet")
    if invariant.error:
        return CheckSample(name, HealthState.WARN, f"the query of {name} failed; its page has the error")
    if (timezone.now() - invariant.checked_at).total_seconds() > 2 * invariant.every_s + OVERDUE_S:
        return CheckSample(
            name, HealthState.WARN, f'{name} is overdue; see whether the periodic task "Run invariants" is enabled'
        )
    return CheckSample(name, HealthState.OK, f"{name} holds")
