"""Sends events to a real HTTP server, and checks that each is retried until it is accepted, and no longer."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from django.utils import timezone

from monitoring import tasks
from monitoring.alerts import webhooks
from monitoring.checks.rules import ADVICE
from monitoring.models import HealthEvent
from tests.support.webhook import WebhookReceiver, webhook_server

AT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)

pytestmark = pytest.mark.django_db


@pytest.fixture
def receiver(settings: Any) -> Iterator[WebhookReceiver]:
    with webhook_server() as found:
        settings.NOTIFY_URL = found.url
        yield found


def event(before: str = "ok", after: str = "fail", at: datetime = AT) -> HealthEvent:
    return HealthEvent.objects.create(
        check_name="node_answers", subject="n2", at=at, before=before, after=after, cause="n2 did not answer"
    )


def test_an_event_is_one_post_of_json(receiver):
    row = event()
    tasks.notify.apply(args=[row.pk]).get()
    assert receiver.received == [
        {
            "id": row.pk,
            "check": "node_answers",
            "subject": "n2",
            "at": "2026-01-02T03:04:05Z",
            "before": "ok",
            "after": "fail",
            "cause": "n2 did not answer",
            "advice": ADVICE["node_answers"],
            "runbook_url": "http://127.0.0.1:8000/docs/monitoring#node_answers",
            "evidence_url": "http://127.0.0.1:8000/admin/cluster/",
            "type": "application/json",
        }
    ]
    row.refresh_from_db()
    assert row.notified_at is not None


def test_a_delivered_event_is_not_sent_again(receiver):
    row = event()
    for _ in range(2):
        tasks.notify.apply(args=[row.pk]).get()
    assert len(receiver.received) == 1


def test_a_receiver_that_trickles_its_response_times_out(settings, monkeypatch):
    monkeypatch.setattr(webhooks, "TIMEOUT_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        is_over = threading.Event()

        def trickle() -> None:
            connection, _ = listening.accept()
            with connection, suppress(OSError):
                while not is_over.wait(0.05):
                    connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")

        thread = threading.Thread(target=trickle)
        thread.start()
        started = time.monotonic()
        with pytest.raises(webhooks.DeliveryError) as refused:
            webhooks.post(f"http://127.0.0.1:{listening.getsockname()[1]}/secret?key=secret", {})
        print(f"after {time.monotonic() - started:.1f} s: {refused.value}")
        is_over.set()
        thread.join()
    assert "secret" not in str(refused.value)


def test_a_message_names_an_event_by_a_whole_number():
    with pytest.raises(TypeError):
        tasks.notify.apply(args=[Decimal("1e9999999")]).get()


@pytest.mark.parametrize("status", [500, 503, 404, 302])
def test_a_rejected_notification_is_retried(receiver, status):
    receiver.statuses = [status, status]
    row = event()
    tasks.notify.apply(args=[row.pk])
    assert len(receiver.received) == 3
    row.refresh_from_db()
    assert row.notified_at is not None


def test_retries_end_and_the_event_stays_undelivered(receiver):
    receiver.statuses = [500] * 50
    row = event()
    tasks.notify.apply(args=[row.pk])
    assert len(receiver.received) == 1 + tasks.MAX_NOTIFY_RETRIES
    row.refresh_from_db()
    assert row.notified_at is None


def test_an_unreachable_receiver_gives_a_retryable_error():
    with pytest.raises(webhooks.DeliveryError, match="did not take it"):
        webhooks.post("http://127.0.0.1:9/hook", {})


def test_only_events_to_or_from_warn_or_fail_are_sent():
    assert not webhooks.should_notify("ok", "unknown")
    assert not webhooks.should_notify("unknown", "ok")
    assert webhooks.should_notify("warn", "ok")
    assert webhooks.should_notify("unknown", "fail")


def test_a_new_worker_sends_the_undelivered_events(receiver, monkeypatch):
    sent: list[int] = []
    monkeypatch.setattr(tasks.notify, "delay", sent.append)
    recent = timezone.now() - timedelta(hours=1)
    undelivered = event(at=recent)
    event(at=recent, before="ok", after="unknown")
    event(at=timezone.now() - timedelta(days=2))
    HealthEvent.objects.filter(pk=event(at=recent).pk).update(notified_at=recent)
    tasks.notify_undelivered()
    assert sent == [undelivered.pk]


def test_without_an_address_nothing_is_sent(settings, monkeypatch):
    settings.NOTIFY_URL = ""
    monkeypatch.setattr(tasks.notify, "delay", pytest.fail)
    event(at=timezone.now())
    tasks.notify_undelivered()
    tasks.notify.apply(args=[event().pk]).get()
