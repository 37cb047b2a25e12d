"""Tests overall health: the worst check counts, disabled ones do not, and a stale result is not healthy."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.utils import timezone
from django_celery_beat.models import CrontabSchedule, IntervalSchedule, PeriodicTask, SolarSchedule

from monitoring.checks.rules import CHECKS
from monitoring.checks.schedule import SELFCHECK_TASK, schedules, stale_at
from monitoring.checks.states import CheckSample, HealthState
from monitoring.health import overall
from monitoring.health.overall import AgeTracker, health
from monitoring.health.record import CheckRun, record
from monitoring.models import Heartbeat
from tests.support.statuses import node, reset_caches, status

NOW = datetime(2026, 3, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def _(responses: dict[str, Any]) -> None:
    """Provides a healthy cluster."""


def health_at(now: datetime, ages: AgeTracker | None = None) -> dict[str, Any]:
    """Returns the health while the worker and beat run. Without `ages`, the process has just started."""
    for program in ("worker", "beat"):
        Heartbeat.objects.update_or_create(program=program, defaults={"at": now})
    with pytest.MonkeyPatch.context() as patch:
        reset_caches(patch)
        patch.setattr(overall, "ages", ages or AgeTracker())
        patch.setattr(timezone, "now", lambda: now)
        return health()


@pytest.fixture
def all_ok() -> None:
    for name in CHECKS:
        run(name, HealthState.OK, 0)


def run(name: str, state: str, number: int) -> None:
    record(
        CheckRun(f"{name} {number}", name, NOW + number * SECOND, 3), [CheckSample("n1", state, f"is {state}", 1.0)], 1
    )


def check_health(name: str, now: datetime = NOW) -> dict[str, Any]:
    return next(check for check in health_at(now)["checks"] if check["check"] == name)


def task(name: str) -> PeriodicTask:
    return PeriodicTask.objects.get(args=json.dumps([name]))


def test_a_new_cluster_is_unknown_until_the_checks_have_run():
    assert health_at(NOW)["state"] == "unknown"
    assert check_health("canary") == {
        "check": "canary",
        "title": "Canary",
        "enabled": True,
        "every_s": 10.0,
        "state": "unknown",
        "at": None,
        "took_ms": None,
        "words": "it has not run yet",
        "stale": True,
        "subjects": [],
    }


@pytest.mark.usefixtures("all_ok")
def test_overall_health_is_that_of_the_worst_enabled_check():
    assert health_at(NOW)["state"] == "ok"
    run("canary", "fail", 1)
    assert health_at(NOW + SECOND)["state"] == "fail"
    assert check_health("canary", NOW + SECOND)["subjects"] == [
        {"subject": "n1", "state": "fail", "since": NOW + SECOND, "words": "is fail", "value": 1.0}
    ]
    PeriodicTask.objects.filter(pk=task("canary").pk).update(enabled=False)
    assert health_at(NOW)["state"] == "ok"
    assert not check_health("canary")["enabled"]


@pytest.mark.usefixtures("all_ok")
def test_a_self_check_counts_when_enabled_and_its_anomalies_always():
    assert not check_health("self_check")["enabled"]
    run("self_check", "warn", 1)
    assert health_at(NOW)["state"] == "ok"
    run("self_check", "fail", 2)
    assert health_at(NOW)["state"] == "fail"
    run("self_check", "warn", 3)
    PeriodicTask.objects.filter(task=SELFCHECK_TASK).update(enabled=True)
    assert health_at(NOW)["state"] == "warn"
    assert check_health("self_check")["enabled"]


@pytest.mark.usefixtures("all_ok")
def test_a_check_that_does_not_run_any_more_is_unknown():
    assert check_health("disk_space", NOW + 30 * SECOND)["state"] == "ok"
    late = health_at(NOW + 31 * SECOND)
    assert [(check["state"], check["stale"]) for check in late["checks"][:6]] == [("unknown", True)] * 6
    (reason,) = late["reasons"]
    assert (reason["check"], reason["state"], reason["since"]) == ("watch", "unknown", NOW)
    assert "Disk space" in reason["words"]


def test_a_check_that_is_switched_on_again_has_time_for_its_first_run():
    passed_s = [0.0]
    ages = AgeTracker(lambda: passed_s[0])

    def state_after(seconds: int, canary: bool) -> str:
        """Runs all checks except the canary, and returns the overall state."""
        PeriodicTask.objects.filter(pk=task("canary").pk).update(enabled=canary)
        passed_s[0] = float(seconds)
        for name in CHECKS.keys() - {"canary"}:
            run(name, HealthState.OK, seconds)
        return str(health_at(NOW + seconds * SECOND, ages)["state"])

    run("canary", HealthState.OK, 0)
    assert [state_after(0, True), state_after(60, False), state_after(120, False)] == ["ok", "ok", "ok"]
    assert [state_after(130, True), state_after(151, True)] == ["unknown", "fail"]


@pytest.mark.usefixtures("all_ok")
def test_a_dead_node_counts_before_a_check_has_seen_it(responses):
    responses["status"] = status(nodes=[node(1), node(2, up=False), node(3)])
    found = health_at(NOW)
    (reason,) = found["reasons"]
    assert (found["state"], found["serves"], reason["subject"]) == ("fail", True, "n2")
    assert reason["since"] == NOW - 14 * SECOND


@pytest.mark.usefixtures("all_ok")
def test_results_from_before_the_clock_was_set_back_do_not_hide_new_ones():
    run("canary", "fail", 3_600)
    assert check_health("canary", NOW + 5 * SECOND)["at"] == NOW + 3_600 * SECOND
    run("canary", "ok", 5)
    assert check_health("canary", NOW + 5 * SECOND)["at"] == NOW + 5 * SECOND


@pytest.mark.parametrize(("every_s", "limit_s"), [(1, 30), (5, 30), (60, 240)])
def test_a_result_is_stale_after_four_missed_runs_and_at_least_30_s(every_s, limit_s):
    row = PeriodicTask(interval=IntervalSchedule(every=every_s, period="seconds"))
    assert stale_at(NOW, row) == NOW + limit_s * SECOND


@pytest.mark.usefixtures("all_ok")
def test_a_check_on_a_crontab_may_miss_as_many_runs():
    row = task("disk_space")
    row.interval, row.crontab = None, CrontabSchedule.objects.create(minute="0", hour="3")
    row.save()
    fourth = NOW + timedelta(days=3, hours=3)
    assert check_health("disk_space", fourth)["state"] == "ok"
    late = check_health("disk_space", fourth + SECOND)
    assert (late["state"], late["stale"], late["every_s"]) == ("unknown", True, None)


@pytest.mark.usefixtures("all_ok")
def test_a_check_with_an_unpredictable_schedule_is_never_stale():
    row = task("disk_space")
    row.interval, row.solar = None, SolarSchedule.objects.create(event="sunrise", latitude=0, longitude=0)
    row.save()
    assert check_health("disk_space", NOW + timedelta(days=9))["state"] == "ok"


@pytest.mark.parametrize("args", ["", "[", "{}", "7", "[7]", "[[]]", "[null]"])
def test_a_row_with_nonsense_for_arguments_hides_no_other_check(args):
    PeriodicTask.objects.filter(pk=task("canary").pk).update(args=args)
    assert schedules().keys() == CHECKS.keys() - {"canary"}
