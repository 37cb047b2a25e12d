"""Checks that the admin's health lists show the current verdict instead of old records."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from monitoring.checks.states import CheckSample, HealthState
from monitoring.health.record import CheckRun, record
from monitoring.models import CheckResult, CheckState

CHECK_STATES = "/admin/monitoring/checkstate/"
LISTS = [
    CHECK_STATES,
    "/admin/monitoring/checkresult/",
    "/admin/monitoring/healthevent/",
    "/admin/django_celery_beat/periodictask/",
]

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("responses")]


@pytest.fixture
def old() -> CheckState:
    """Records a good result from three hours ago."""
    at = timezone.now() - timedelta(hours=3)
    record(CheckRun("1", "disk_space", at, 3), [CheckSample("n1", HealthState.OK, "n1 has 9 MiB free", 9.0)], 1)
    return CheckState.objects.get()


def text_of(answer: Any) -> str:
    assert answer.status_code == 200
    return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", answer.content.decode()))


def test_a_result_that_was_ok_hours_ago_is_unknown(admin_client, old):
    for path in (CHECK_STATES, f"{CHECK_STATES}{old.pk}/change/"):
        assert "it has not been checked since; it was ok: n1 has 9 MiB free" in text_of(admin_client.get(path))
    found = {state: text_of(admin_client.get(CHECK_STATES, {"state": state})) for state in ("ok", "unknown")}
    assert ["9 MiB" in text for text in found.values()] == [False, True]


@pytest.mark.usefixtures("old")
@pytest.mark.parametrize("path", LISTS)
def test_the_verdict_stands_above_each_list(admin_client, path):
    answer = admin_client.get(path)
    assert 'data-state="unknown"' in answer.content.decode()
    assert "Some checks have had no result since" in text_of(answer)


def test_the_list_of_health_checks_has_the_worst_on_top(admin_client, responses):
    for check, state in (("canary", "ok"), ("disk_space", "warn"), ("replica_lag", "fail")):
        CheckResult.objects.create(check_name=check, at=timezone.now(), took_ms=1, state=state, run=check)
        CheckState.objects.create(check_name=check, subject="n1", state=state, since=timezone.now(), recent=state)
    assert [row.state for row in admin_client.get(CHECK_STATES).context["cl"].result_list] == ["fail", "warn", "ok"]
