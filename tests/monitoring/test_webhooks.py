"""Sends alerts to a real HTTP server, and checks that each is retried until it is accepted, and no longer."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from monitoring.alerts import dispatch, webhooks
from monitoring.checks.rules import ADVICE
from monitoring.models import Alert, HealthEvent
from tests.support.alerts import record_run
from tests.support.webhook import WebhookReceiver, webhook_server

AT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)

pytestmark = pytest.mark.django_db


@pytest.fixture
def receiver(settings: Any) -> Iterator[WebhookReceiver]:
    with webhook_server() as found:
        settings.NOTIFY_URL = found.url
        yield found


def report(state: str, at: datetime = AT) -> None:
    for _ in range(2):
        record_run("node_answers", {"n2": state}, at)


def test_a_change_is_one_post_of_json(receiver):
    report("fail")
    for _ in range(2):
        dispatch.run(AT)
    assert receiver.received == [
        {
            "id": receiver.received[0]["id"],
            "alert": Alert.objects.get().pk,
            "check": "node_answers",
            "subject": "n2",
            "at": "2026-01-02T03:04:05Z",
            "before": "ok",
            "after": "fail",
            "cause": "n2 is fail",
            "advice": ADVICE["node_answers"],
            "runbook_url": "http://127.0.0.1:8000/docs/monitoring#node_answers",
            "evidence_url": "http://127.0.0.1:8000/admin/cluster/",
            "related": [],
            "type": "application/json",
        }
    ]
    assert HealthEvent.objects.get().notified_at == AT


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


@pytest.mark.parametrize("status", [500, 503, 404, 302])
def test_a_rejected_notification_is_retried_with_the_same_id(receiver, status):
    receiver.statuses = [status, status]
    report("fail")
    for minutes in range(5):
        dispatch.run(AT + timedelta(minutes=minutes))
    assert receiver.received == receiver.received[:1] * 3


def test_a_receiver_that_has_missed_a_whole_alert_hears_of_it_later(receiver):
    receiver.statuses = [500]
    report("fail")
    dispatch.run(AT)
    report("ok")
    dispatch.run(AT + timedelta(minutes=1))
    assert [(body["before"], body["after"]) for body in receiver.received[1:]] == [("fail", "ok")]


def test_an_unreachable_receiver_gives_a_retryable_error():
    with pytest.raises(webhooks.DeliveryError, match="did not take it"):
        webhooks.post("http://127.0.0.1:9/hook", {})
