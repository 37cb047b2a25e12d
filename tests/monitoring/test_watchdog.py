"""Checks that the web server reports a stopped worker or beat."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from monitoring import collect
from monitoring.alerts import dispatch
from monitoring.checks.rules import HEARTBEAT_TIMEOUT_S, WATCHDOG
from monitoring.health import overall, watchdog
from monitoring.health.record import load_states
from monitoring.models import CheckResult, CheckState, HealthEvent, Heartbeat, Receiver
from tests.support.statuses import reset_caches
from tests.support.webhook import WebhookReceiver, webhook_server

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("responses")]


@pytest.fixture
def receiver(settings: Any) -> Iterator[WebhookReceiver]:
    with webhook_server() as found:
        settings.NOTIFY_URL = found.url
        yield found


def poll(monkeypatch: pytest.MonkeyPatch, *, worker_s: float, uptime_s: float = 99.0) -> None:
    """Polls once while beat runs and the worker's last heartbeat is `worker_s` old."""
    for program, age_s in (("worker", worker_s), ("beat", 1.0)):
        at = timezone.now() - timedelta(seconds=age_s)
        Heartbeat.objects.update_or_create(program=program, defaults={"at": at})
    reset_caches(monkeypatch)
    monkeypatch.setattr(overall.ages, "uptime_s", lambda: uptime_s)
    watchdog.poll()


def events() -> list[tuple[str, str, str]]:
    return list(HealthEvent.objects.order_by("id").values_list("subject", "before", "after"))


def test_the_web_server_reports_a_worker_that_stops_and_returns(monkeypatch, receiver):
    for worker_s in (1.0, HEARTBEAT_TIMEOUT_S + 1, HEARTBEAT_TIMEOUT_S + 3, 1.0):
        poll(monkeypatch, worker_s=worker_s)
        watchdog.notify()
    dispatch.run(timezone.now())  # The worker is back, and tells that itself.
    assert events() == [("worker", "ok", "fail"), ("worker", "fail", "ok")]
    assert [(event["check"], event["subject"], event["after"]) for event in receiver.received] == [
        (WATCHDOG, "worker", "fail"),
        (WATCHDOG, "worker", "ok"),
    ]


def test_a_failed_notification_is_sent_later(monkeypatch, receiver):
    poll(monkeypatch, worker_s=1.0)
    poll(monkeypatch, worker_s=HEARTBEAT_TIMEOUT_S + 1)
    receiver.statuses = [503]
    watchdog.notify()
    Receiver.objects.update(due_at=timezone.now())
    watchdog.notify()
    watchdog.notify()
    assert len(receiver.received) == 2


def test_a_start_after_a_night_is_no_alarm(monkeypatch):
    poll(monkeypatch, worker_s=1.0)
    poll(monkeypatch, worker_s=8 * 3_600, uptime_s=2.0)
    poll(monkeypatch, worker_s=1.0, uptime_s=9.0)
    assert events() == [("worker", "ok", "unknown"), ("worker", "unknown", "ok")]


def test_a_web_server_that_starts_again_knows_since_when_all_is_well(monkeypatch):
    poll(monkeypatch, worker_s=1.0)
    CheckState.objects.update(since=timezone.now() - timedelta(hours=3))
    poll(monkeypatch, worker_s=1.0, uptime_s=2.0)
    since = {each.subject: each.since for each in overall.verdict().checks[WATCHDOG].findings}
    assert max(since["worker"], since["beat"]) < timezone.now() - timedelta(hours=2)


def test_nothing_is_written_while_all_stays_as_it_is(monkeypatch):
    for worker_s in (1.0, 3.0, 5.0):
        poll(monkeypatch, worker_s=worker_s)
    assert CheckResult.objects.filter(check_name=WATCHDOG).count() == 1
    assert load_states(WATCHDOG).keys() == {"worker", "beat", "checks"}


def test_a_hang_is_one_alert_that_ends_by_itself(monkeypatch, receiver):
    hangs = {"sql": "sql was stopped by a signal, so it was restarted"}
    for hung in ({}, hangs, hangs, {}, {}):
        monkeypatch.setattr(collect, "hangs", lambda _, hung=hung: hung)
        poll(monkeypatch, worker_s=1.0)
        dispatch.run(timezone.now())
    assert [(change["subject"], change["after"]) for change in receiver.changes()] == [("sql", "fail"), ("sql", "ok")]
    assert "sql" not in load_states(WATCHDOG)
