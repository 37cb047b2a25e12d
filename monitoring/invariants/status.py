"""Reports the health of each invariant. All staff may read these words, so they contain no values and no ids."""

from __future__ import annotations

from django.db.models import Exists, OuterRef, QuerySet
from django.utils import timezone

from monitoring.checks.verdicts import FAIL, OK, UNKNOWN, WARN, Sample
from monitoring.invariants.models import Invariant, Violation

LATE_S = 60


def invariants() -> QuerySet[Invariant]:
    """Returns all invariants, each with the attribute `is_broken`."""
    violated = Violation.objects.filter(invariant=OuterRef("pk"), ended_at=None)
    return Invariant.objects.annotate(is_broken=Exists(violated))


def samples() -> list[Sample]:
    return [sample(each) for each in invariants().filter(enabled=True)]


def sample(invariant: Invariant) -> Sample:
    """Judges one of `invariants()`. A violation counts even while the query cannot run."""
    name = invariant.name
    if invariant.is_broken:
        return Sample(name, FAIL, "its query does not return the expected result", certain=True)
    if invariant.checked_at is None:
        return Sample(name, UNKNOWN, f"{name} has not been checked yet")
    if invariant.error:
        return Sample(name, WARN, f"the query of {name} failed; its page has the error")
    if (timezone.now() - invariant.checked_at).total_seconds() > 2 * invariant.every_s + LATE_S:
        return Sample(name, WARN, f'{name} is overdue; see whether the periodic task "Run invariants" is enabled')
    return Sample(name, OK, f"{name} holds")
