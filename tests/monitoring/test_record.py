"""Tests how runs are recorded, and how old records are pruned."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from monitoring.checks.states import SEVERITY, CheckSample, HealthState
from monitoring.health.record import CheckRun, last_id, load_states, prune, record, redundant_ids
from monitoring.models import CheckResult, CheckState, HealthEvent

NOW = datetime(2026, 3, 1, 12, 34, 56, tzinfo=UTC)
SECOND = timedelta(seconds=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)

pytestmark = pytest.mark.django_db


def run(number: int, *states: str, check: str = "node_answers", seconds: int | None = None) -> list[HealthEvent]:
    """Records run `number`, five seconds after the previous one, with one sample each for n1, n2 and so on."""
    at = NOW + (5 * number if seconds is None else seconds) * SECOND
    samples = [
        CheckSample(f"n{index}", state, f"message {number}", float(index)) for index, state in enumerate(states, 1)
    ]
    return record(CheckRun(f"run-{number}", check, at, 7), samples, 2)


def test_a_result_has_its_worst_sample_and_lists_what_is_not_ok():
    run(0, HealthState.OK, HealthState.FAIL, HealthState.WARN)
    result = CheckResult.objects.get()
    assert (result.check_name, result.state, result.message, result.took_ms) == (
        "node_answers",
        HealthState.FAIL,
        "message 0",
        7,
    )
    assert result.samples == [
        {"subject": "n2", "state": HealthState.FAIL, "words": "message 0", "value": 2.0},
        {"subject": "n3", "state": HealthState.WARN, "words": "message 0", "value": 3.0},
    ]


def test_an_event_is_kept_with_its_cause_and_moves_the_state():
    run(0, HealthState.OK, HealthState.OK)
    assert run(1, HealthState.OK, HealthState.FAIL) == []
    (event,) = run(2, HealthState.OK, HealthState.FAIL)
    assert event == HealthEvent.objects.get()
    assert (event.check_name, event.subject, event.before, event.after) == (
        "node_answers",
        "n2",
        HealthState.OK,
        HealthState.FAIL,
    )
    assert (event.cause, event.at, event.notified_at) == ("message 2", NOW + 10 * SECOND, None)
    assert load_states("node_answers")["n2"].since == event.at
    assert load_states("node_answers")["n1"].state == HealthState.OK


def test_a_run_that_is_delivered_twice_counts_once():
    run(0, HealthState.OK)
    run(1, HealthState.FAIL)
    assert run(1, HealthState.FAIL) == []
    assert CheckResult.objects.count() == 2
    assert load_states("node_answers")["n1"].state == HealthState.OK


def test_a_run_that_was_superseded_is_kept_and_moves_nothing():
    run(0, HealthState.OK)
    run(2, HealthState.OK)
    run(1, HealthState.FAIL)
    run(3, HealthState.FAIL)
    assert load_states("node_answers")["n1"].state == HealthState.OK
    assert CheckResult.objects.count() == 4


def test_results_count_although_the_clock_was_set_back():
    run(720, HealthState.OK)  # an hour later
    for number in (1, 2):
        sample = CheckSample("n1", HealthState.FAIL, "did not answer", 1.0)
        record(
            CheckRun(f"run-{number}", "node_answers", NOW + number * SECOND, 7, last_id("node_answers")), [sample], 2
        )
    assert load_states("node_answers")["n1"].state == HealthState.FAIL


def test_a_failure_that_is_certain_counts_even_when_its_run_was_superseded():
    def evaluate(number: int, state: str, conclusive: bool = False) -> list[HealthEvent]:
        sample = CheckSample("bank", state, f"message {number}", conclusive=conclusive)
        return record(CheckRun(f"run-{number}", "self_check", NOW + number * SECOND, 7), [sample], 1, is_partial=True)

    evaluate(0, HealthState.OK)
    evaluate(5, HealthState.OK)
    assert evaluate(1, HealthState.WARN, conclusive=True) == []
    (event,) = evaluate(2, HealthState.FAIL, conclusive=True)
    assert (event.before, event.after, event.cause) == (HealthState.OK, HealthState.FAIL, "message 2")
    assert evaluate(3, HealthState.OK) == []  # it began before the one that is newest
    assert [(each.before, each.after) for each in evaluate(6, HealthState.OK)] == [(HealthState.FAIL, HealthState.OK)]


def test_a_partial_run_keeps_the_other_states():
    run(0, HealthState.OK, HealthState.OK)
    record(
        CheckRun("part", "node_answers", NOW + SECOND, 7),
        [CheckSample("n1", HealthState.WARN, "new", 1.0)],
        1,
        is_partial=True,
    )
    assert {name: each.state for name, each in load_states("node_answers").items()} == {
        "n1": HealthState.WARN,
        "n2": HealthState.OK,
    }


def test_an_unchanged_state_is_not_written_again(django_assert_max_num_queries):
    def writes(number: int, free: float) -> list[str]:
        sample = CheckSample("n1", HealthState.OK, f"{free:.0f} GiB free", free)
        with django_assert_max_num_queries(20) as seen:
            record(CheckRun(f"run {number}", "disk_space", NOW + number * SECOND, 1), [sample], 2)
        sqls = [query["sql"] for query in seen.captured_queries]
        return [sql for sql in sqls if "monitoring_standing" in sql and not sql.startswith("SELECT")]

    assert [len(writes(number, free)) for number, free in enumerate([50, 50, 50, 49, 49])] == [1, 1, 0, 1, 0]


def test_a_subject_that_is_gone_has_no_state():
    run(0, HealthState.OK, HealthState.OK)
    run(1, HealthState.OK)
    assert list(CheckState.objects.values_list("subject", flat=True)) == ["n1"]


def test_a_bad_subject_that_is_gone_ends_with_an_event():
    for number in (0, 1):
        run(number, HealthState.OK, HealthState.FAIL, HealthState.OK)
    (event,) = run(2, HealthState.OK)
    assert (event.subject, event.before, event.after) == ("n2", HealthState.FAIL, HealthState.OK)
    assert event.cause == "n2 is not checked any more"


def test_a_partial_run_does_not_end_the_failure_of_another_subject():
    for number in (0, 1):
        run(number, HealthState.OK, HealthState.FAIL)
    sample = CheckSample("n1", HealthState.OK, "answers")
    assert record(CheckRun("part", "node_answers", NOW + HOUR, 7), [sample], 2, is_partial=True) == []


def test_checks_have_separate_states():
    run(0, HealthState.FAIL, check="node_answers")
    run(1, HealthState.OK, check="disk_space")
    assert (load_states("node_answers")["n1"].state, load_states("disk_space")["n1"].state) == (
        HealthState.UNKNOWN,
        HealthState.OK,
    )


def add_result(at: datetime, state: str = HealthState.OK, check: str = "canary") -> int:
    number = CheckResult.objects.count()
    row = CheckResult.objects.create(check_name=check, at=at, took_ms=1, state=state, message="", run=f"run {number}")
    return row.pk


def result_ids() -> list[int]:
    return sorted(CheckResult.objects.values_list("id", flat=True))


def test_all_results_of_a_day_are_kept():
    for seconds in range(0, 86_400, 3_600):
        add_result(NOW - seconds * SECOND)
    assert prune(NOW) == 0


def test_an_old_hour_keeps_its_first_worst_result():
    hour = datetime(2026, 2, 20, 7, tzinfo=UTC)
    add_result(hour)
    worst = add_result(hour + 59 * SECOND, HealthState.WARN)
    add_result(hour + 60 * SECOND, HealthState.WARN)
    add_result(hour + 3_599 * SECOND)
    next_hour = add_result(hour + HOUR)
    other_check = add_result(hour, check="disk_space")
    assert prune(NOW) == 3
    assert result_ids() == sorted([worst, next_hour, other_check])
    assert prune(NOW) == 0


def test_an_hour_is_pruned_when_all_of_it_is_a_day_old():
    first = add_result(NOW - DAY - timedelta(minutes=34))
    second = add_result(NOW - DAY - SECOND)
    assert prune(NOW) == 0
    assert prune(NOW + timedelta(minutes=26)) == 1
    assert result_ids() == [first] != [second]


def test_results_go_after_thirty_days_and_events_after_a_year():
    add_result(NOW - 30 * DAY - SECOND)
    young = add_result(NOW - 30 * DAY + SECOND)
    event = {
        "check_name": "canary",
        "subject": "cluster",
        "before": HealthState.OK,
        "after": HealthState.FAIL,
        "cause": "",
    }
    HealthEvent.objects.create(at=NOW - 365 * DAY - SECOND, **event)
    HealthEvent.objects.create(at=NOW - 365 * DAY + SECOND, **event)
    assert prune(NOW) == 2
    assert result_ids() == [young]
    assert HealthEvent.objects.count() == 1


def test_the_event_of_an_anomaly_is_kept_for_ever():
    old = {"at": NOW - 9 * 365 * DAY, "check_name": "self_check", "subject": "bank", "cause": ""}
    anomaly = HealthEvent.objects.create(before=HealthState.OK, after=HealthState.FAIL, **old)
    HealthEvent.objects.create(before=HealthState.OK, after=HealthState.WARN, **old)
    HealthEvent.objects.create(before=HealthState.OK, after=HealthState.FAIL, **{**old, "check_name": "canary"})
    assert prune(NOW) == 2
    assert list(HealthEvent.objects.all()) == [anomaly]


rows = st.lists(
    st.tuples(st.sampled_from(["a", "b"]), st.integers(0, 4 * 3600), st.sampled_from(HealthState)), max_size=40
).map(lambda found: [(check, NOW + at * SECOND, id, state) for id, (check, at, state) in enumerate(sorted(found))])


@given(rows)
def test_pruning_keeps_the_worst_of_each_hour_and_is_idempotent(found):
    pruned = set(redundant_ids(found))
    left = [row for row in found if row[2] not in pruned]
    hours: dict[tuple[str, datetime], list[int]] = {}
    for check, at, _, state in found:
        hours.setdefault((check, at.replace(minute=0, second=0)), []).append(SEVERITY[state])
    kept_hours = {(check, at.replace(minute=0, second=0)): SEVERITY[state] for check, at, _, state in left}
    assert kept_hours == {hour: max(severities) for hour, severities in hours.items()}
    assert len(left) == len(hours)
    assert redundant_ids(left) == []
