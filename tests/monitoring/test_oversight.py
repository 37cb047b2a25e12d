"""Checks that the web server reports a stopped worker or beat."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from monitoring.alerts.notify import NotTold
from monitoring.checks import oversight
from monitoring.checks.record import standings
from monitoring.checks.rules import SILENT_S, WATCH
from monitoring.models import CheckResult, Flip, SignOfLife, Standing
from tests.support.receiver import Receiver, receiving
from tests.support.statuses import forget

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("told")]


@pytest.fixture
def receiver(settings: Any) -> Iterator[Receiver]:
    with receiving() as found:
        settings.NOTIFY_URL = found.url
        yield found


def look(monkeypatch: pytest.MonkeyPatch, *, worker_s: float, watched_s: float = 99.0) -> None:
    """Polls once while beat runs and the worker's last sign of life is `worker_s` old."""
    for program, age_s in (("worker", worker_s), ("beat", 1.0)):
        at = timezone.now() - timedelta(seconds=age_s)
        SignOfLife.objects.update_or_create(program=program, defaults={"at": at})
    forget(monkeypatch)
    monkeypatch.setattr(oversight.health.ages, "watched_s", lambda: watched_s)
    oversight.look()


def flips() -> list[tuple[str, str, str]]:
    return list(Flip.objects.order_by("id").values_list("subject", "before", "after"))


def test_the_web_server_reports_a_worker_that_stops_and_returns(monkeypatch, receiver):
    for worker_s in (1.0, SILENT_S + 1, SILENT_S + 3, 1.0):
        look(monkeypatch, worker_s=worker_s)
        oversight.tell()
    assert flips() == [("worker", "ok", "fail"), ("worker", "fail", "ok")]
    assert [(flip["check"], flip["subject"], flip["after"]) for flip in receiver.got] == [
        (WATCH, "worker", "fail"),
        (WATCH, "worker", "ok"),
    ]


def test_a_failed_notification_is_sent_later(monkeypatch, receiver):
    look(monkeypatch, worker_s=1.0)
    look(monkeypatch, worker_s=SILENT_S + 1)
    receiver.statuses = [503]
    with pytest.raises(NotTold):
        oversight.tell()
    oversight.tell()
    oversight.tell()
    assert len(receiver.got) == 2


def test_a_start_after_a_night_is_no_alarm(monkeypatch):
    look(monkeypatch, worker_s=1.0)
    look(monkeypatch, worker_s=8 * 3_600, watched_s=2.0)
    look(monkeypatch, worker_s=1.0, watched_s=9.0)
    assert flips() == [("worker", "ok", "unknown"), ("worker", "unknown", "ok")]


def test_a_web_server_that_starts_again_knows_since_when_all_is_well(monkeypatch):
    look(monkeypatch, worker_s=1.0)
    Standing.objects.update(since=timezone.now() - timedelta(hours=3))
    look(monkeypatch, worker_s=1.0, watched_s=2.0)
    since = {each.subject: each.since for each in oversight.health.verdict().checks[WATCH].findings}
    assert max(since["worker"], since["beat"]) < timezone.now() - timedelta(hours=2)


def test_nothing_is_written_while_all_stays_as_it_is(monkeypatch):
    for worker_s in (1.0, 3.0, 5.0):
        look(monkeypatch, worker_s=worker_s)
    assert CheckResult.objects.filter(check_name=WATCH).count() == 1
    assert standings(WATCH).keys() == {"worker", "beat", "checks"}
