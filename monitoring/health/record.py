"""Stores check results, current states and health events, and deletes old ones.

*Invariants*:

- A run is recorded atomically and once, however often Celery delivers its task.
- States follow the order in which facts were gathered. A slow run is *superseded* if one that began later was recorded
  first. It then changes states only with a conclusive failure (checks/states.py).
- Pruning is idempotent, and never deletes the event of a self-check's anomaly.

About three runs are recorded each second. Their reads are raw SQL, because the ORM takes longer to build a query than
SQLite takes to run it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any

from django.db import connection, transaction

from monitoring.alerts import lifecycle
from monitoring.checks import states
from monitoring.checks.rules import SELF_CHECK
from monitoring.checks.states import SEVERITY, CheckSample, HealthState, Transition
from monitoring.models import CheckResult, CheckState, HealthEvent

RESULT_RETENTION = timedelta(days=1)
HOURLY_RESULT_RETENTION = timedelta(days=30)
EVENT_RETENTION = timedelta(days=365)
DELETE_BATCH = 500
STATE_FIELDS = ("state", "since", "message", "value", "recent")
_RESULTS = CheckResult._meta.db_table
_STATES = CheckState._meta.db_table


@dataclass(frozen=True)
class CheckRun:
    """Describes one run of a check.

    `id` is the id of Celery's task, and `at` is when the run gathered its facts. `after` is the id of the check's last
    result before the run began; a result with a larger id comes from a run that overlapped with this one.
    """

    id: str
    check: str
    at: datetime
    took_ms: int
    after: int = 0


def last_results(checks: list[str]) -> dict[str, CheckResult]:
    """Returns the newest result of each check that has one, by the check's name.

    The newest is the one with the largest id, because the clock may have been set back. The query is SQL because the
    ORM would take 15 ms, and anybody may ask `/readyz`.
    """
    newest = ", ".join([f"(SELECT max(id) FROM {_RESULTS} WHERE check_name = %s)"] * len(checks))
    results = CheckResult.objects.raw(f"SELECT * FROM {_RESULTS} WHERE id IN ({newest})", checks)
    return {result.check_name: result for result in results}


def last_id(check: str) -> int:
    """Returns the id of the check's newest result, or 0 if it has none. This is the value for `CheckRun.after`."""
    return int(_value_of(f"SELECT max(id) FROM {_RESULTS} WHERE check_name = %s", check) or 0)


def _value_of(sql: str, *params: Any) -> Any:
    with connection.cursor() as cursor:
        return cursor.execute(sql, params).fetchone()[0]


def load_states(check: str) -> dict[str, states.SubjectState]:
    """Returns the state of each subject of a check."""
    rows = CheckState.objects.raw(f"SELECT * FROM {_STATES} WHERE check_name = %s ORDER BY subject", [check])
    return {row.subject: _from_row(row) for row in rows}


def load_all_states() -> dict[str, dict[str, states.SubjectState]]:
    """Returns the states by check and subject."""
    by_check: dict[str, dict[str, states.SubjectState]] = {}
    for row in CheckState.objects.all():
        by_check.setdefault(row.check_name, {})[row.subject] = _from_row(row)
    return by_check


def _from_row(row: CheckState) -> states.SubjectState:
    recent = tuple(map(HealthState, row.recent.split()))
    return states.SubjectState(HealthState(row.state), row.since, row.message, row.value, recent)


def record(
    run: CheckRun, samples: Sequence[CheckSample], consecutive: int, *, is_partial: bool = False
) -> list[HealthEvent]:
    """Stores a run's samples (at least one), updates the states and the alerts, and returns the saved events.

    `consecutive` is the number of samples that must agree to change a state. With `is_partial`, subjects without a
    sample keep their state instead of being dropped. A run that is already stored changes nothing.
    """
    with transaction.atomic():
        # The first test is cheap, and nearly always saves the second query.
        is_superseded = last_id(run.check) > run.after and _is_superseded(run)
        if not _save_result(run, samples):
            return []
        before = load_states(run.check)  # no other run can change them now, because SQLite has one writer
        if is_superseded:
            samples = [sample for sample in samples if sample.conclusive and sample.state == HealthState.FAIL]
            is_partial = True
        after, changes = states.apply_samples(before, samples, run.at, consecutive, is_partial=is_partial)
        _save_states(run.check, before, after)
        lifecycle.update(run.check, after, run.at)
        return [_save_event(run, change) for change in changes]


def _save_result(run: CheckRun, samples: Sequence[CheckSample]) -> bool:
    """Stores the run's CheckResult. Returns False if this run was already stored."""
    if _value_of(f"SELECT count(*) FROM {_RESULTS} WHERE run = %s", run.id):
        return False
    worst = max(samples, key=lambda sample: SEVERITY[sample.state])
    fields = {
        "check_name": run.check,
        "at": run.at,
        "took_ms": run.took_ms,
        "state": worst.state,
        "message": worst.message,
        "samples": [_as_json(sample) for sample in samples if sample.state != HealthState.OK],
    }
    CheckResult.objects.create(run=run.id, **fields)
    return True


def _as_json(sample: CheckSample) -> dict[str, object]:
    return {"subject": sample.subject, "state": sample.state, "words": sample.message, "value": sample.value}


def _is_superseded(run: CheckRun) -> bool:
    """Returns whether a run with newer facts was recorded in the meantime."""
    return CheckResult.objects.filter(check_name=run.check, id__gt=run.after, at__gt=run.at).exists()


def _save_states(check: str, before: dict[str, states.SubjectState], after: dict[str, states.SubjectState]) -> None:
    """Writes only the states that have changed."""
    changed = []
    for subject, subject_state in after.items():
        if before.get(subject) != subject_state:
            fields = asdict(subject_state) | {"recent": " ".join(subject_state.recent)}
            changed.append(CheckState(check_name=check, subject=subject, **fields))
    CheckState.objects.bulk_create(
        changed, update_conflicts=True, unique_fields=["check_name", "subject"], update_fields=STATE_FIELDS
    )
    if removed := before.keys() - after.keys():
        CheckState.objects.filter(check_name=check, subject__in=removed).delete()


def _save_event(run: CheckRun, change: Transition) -> HealthEvent:
    return HealthEvent.objects.create(
        check_name=run.check,
        subject=change.subject,
        at=run.at,
        before=change.before,
        after=change.after,
        cause=change.cause,
    )


def prune(now: datetime) -> int:
    """Deletes expired rows, and reduces results older than a day to the worst of each check and hour. Returns the
    number of deleted rows."""
    old = CheckResult.objects.filter(at__lt=now - HOURLY_RESULT_RETENTION)
    events = HealthEvent.objects.filter(at__lt=now - EVENT_RETENTION).exclude(
        check_name=SELF_CHECK, after=HealthState.FAIL
    )
    removed = old.delete()[0] + events.delete()[0]
    aged = CheckResult.objects.filter(at__lt=_hour(now - RESULT_RETENTION)).order_by("check_name", "at", "id")
    return removed + _delete(redundant_ids(aged.values_list("check_name", "at", "id", "state").iterator()))


def redundant_ids(rows: Iterable[tuple[str, datetime, int, str]]) -> list[int]:
    """Returns the ids of all results except the first worst one of each check and hour.

    Each row is (check, at, id, state), and they come in that order.
    """
    worst: dict[tuple[str, datetime], tuple[int, int]] = {}  # (severity, id) by check and hour
    removed = []
    for check, at, id, state in rows:
        hour = (check, _hour(at))
        severity = SEVERITY[HealthState(state)]
        if hour in worst and worst[hour][0] >= severity:
            removed.append(id)
            continue
        if hour in worst:
            removed.append(worst[hour][1])
        worst[hour] = (severity, id)
    return removed


def _hour(at: datetime) -> datetime:
    return at.replace(minute=0, second=0, microsecond=0)


def _delete(ids: list[int]) -> int:
    """Deletes these results and returns their number. It uses small batches, because SQLite allows only one writer at a
    time.
    """
    parts = [ids[start : start + DELETE_BATCH] for start in range(0, len(ids), DELETE_BATCH)]
    return sum(CheckResult.objects.filter(id__in=part).delete()[0] for part in parts)
