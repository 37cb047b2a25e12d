"""Celery beat keeps its schedule when the wall clock jumps an hour forward or back, and stops when it is told to."""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from datetime import timedelta
from unittest.mock import Mock

import pytest
from celery.beat import Service
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from monitoring.server.worker.scheduler import Entry, Scheduler
from txstore.celery import app
from txstore.errors import Unavailable

pytestmark = pytest.mark.django_db
HOUR_S = 3_600


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Records the names of the tasks that beat sends to the worker."""
    found: list[str] = []
    monkeypatch.setattr(Scheduler, "apply_entry", lambda self, entry, producer=None: found.append(entry.name))
    monkeypatch.setattr(Scheduler, "producer", None)
    return found


def tick(beat: Scheduler) -> None:
    while beat.tick() == 0:
        pass


@pytest.mark.parametrize("ahead_s", [HOUR_S, -HOUR_S])
def test_after_a_clock_jump_each_task_is_due_within_its_interval(
    sent: list[str], ahead_s: int, caplog: pytest.LogCaptureFixture
) -> None:
    PeriodicTask.objects.update(last_run_at=timezone.now() - timedelta(days=2))
    beat = Scheduler(app=app)
    beat._finalize.cancel()  # it would write when this process ends
    tick(beat)
    assert set(sent) == set(PeriodicTask.objects.filter(enabled=True).values_list("name", flat=True))
    beat.sync()
    # Shift all recorded times, as if they had been taken before the jump.
    PeriodicTask.objects.update(last_run_at=timezone.now() + timedelta(seconds=ahead_s))
    for entry in beat.schedule.values():
        entry.last_run_at += timedelta(seconds=ahead_s)
    beat._heap = [event._replace(time=event.time + ahead_s) for event in beat._heap]
    beat._offset_s += ahead_s
    tick(beat)
    assert f"the clock was set by {-ahead_s:+.0f} s" in caplog.text
    for event in beat._heap:
        assert event.time - time.time() <= event.entry.schedule.run_every.total_seconds(), event.entry


def test_a_check_that_ran_late_is_next_due_with_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    noon = timezone.now().replace(hour=12, minute=0, second=0, microsecond=0)
    task = PeriodicTask.objects.filter(enabled=True, interval__every=5, interval__period="seconds")[0]
    task.last_run_at = noon + timedelta(seconds=1)
    entry = Entry(task, app=app)
    monkeypatch.setattr(entry, "_default_now", lambda: noon + timedelta(seconds=2))
    entry.schedule.nowfun = entry._default_now
    assert tuple(entry.is_due()) == (False, 3)


def test_an_expired_task_is_not_due_although_the_store_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    task = PeriodicTask.objects.filter(enabled=True)[0]
    task.last_run_at = task.expires = timezone.now() - timedelta(days=2)
    monkeypatch.setattr(task, "save", Mock(side_effect=Unavailable("no node answers")))
    assert not Entry(task, app=app).is_due().is_due
    assert not task.enabled


def test_beat_stops_even_if_a_send_swallows_the_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    handlers = {}
    ticks = []

    def interrupted_tick(scheduler: Scheduler) -> float:
        assert not ticks, "beat has gone on"
        ticks.append(scheduler)
        with suppress(SystemExit):
            handlers[signal.SIGTERM]()
        return 0

    service = Service(app, scheduler_cls=Scheduler)
    service.scheduler._finalize.cancel()
    with monkeypatch.context() as patch:
        patch.setattr(Scheduler, "tick", interrupted_tick)
        patch.setattr(signal, "signal", handlers.__setitem__)
        service.start()
    assert ticks
