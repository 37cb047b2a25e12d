"""Sends flips to a real HTTP server, and checks that each is retried until it is accepted, and no longer."""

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
from monitoring.alerts import notify
from monitoring.checks.rules import ADVICE
from monitoring.models import Flip
from tests.support.receiver import Receiver, receiving

AT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)

pytestmark = pytest.mark.django_db


@pytest.fixture
def receiver(settings: Any) -> Iterator[Receiver]:
    with receiving() as found:
        settings.NOTIFY_URL = found.url
        yield found


def flip(before: str = "ok", after: str = "fail", at: datetime = AT) -> Flip:
    return Flip.objects.create(
        check_name="node_answers", subject="n2", at=at, before=before, after=after, cause="n2 did not answer"
    )


def test_a_flip_is_one_post_of_json(receiver):
    row = flip()
    tasks.tell.apply(args=[row.pk]).get()
    assert receiver.got == [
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
    assert row.told_at is not None


def test_a_delivered_flip_is_not_sent_again(receiver):
    row = flip()
    for _ in range(2):
        tasks.tell.apply(args=[row.pk]).get()
    assert len(receiver.got) == 1


def test_a_receiver_that_trickles_its_response_times_out(settings, monkeypatch):
    monkeypatch.setattr(notify, "PATIENCE_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        is_over = threading.Event()

        def say_little() -> None:
            connection, _ = listening.accept()
            with connection, suppress(OSError):
                while not is_over.wait(0.05):
                    connection.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")

        thread = threading.Thread(target=say_little)
        thread.start()
        begun = time.monotonic()
        with pytest.raises(notify.NotTold) as refused:
            notify.post(f"http://127.0.0.1:{listening.getsockname()[1]}/secret?key=secret", {})
        print(f"after {time.monotonic() - begun:.1f} s: {refused.value}")
        is_over.set()
        thread.join()
    assert "secret" not in str(refused.value)


def test_a_message_names_a_flip_by_a_whole_number():
    with pytest.raises(TypeError):
        tasks.tell.apply(args=[Decimal("1e9999999")]).get()


@pytest.mark.parametrize("status", [500, 503, 404, 302])
def test_a_rejected_notification_is_retried(receiver, status):
    receiver.statuses = [status, status]
    row = flip()
    tasks.tell.apply(args=[row.pk])
    assert len(receiver.got) == 3
    row.refresh_from_db()
    assert row.told_at is not None


def test_retries_end_and_the_flip_stays_undelivered(receiver):
    receiver.statuses = [500] * 50
    row = flip()
    tasks.tell.apply(args=[row.pk])
    assert len(receiver.got) == 1 + tasks.TELL_TRIES
    row.refresh_from_db()
    assert row.told_at is None


def test_an_unreachable_receiver_gives_a_retryable_error():
    with pytest.raises(notify.NotTold, match="did not take it"):
        notify.post("http://127.0.0.1:9/hook", {})


def test_only_flips_to_or_from_warn_or_fail_are_sent():
    assert not notify.is_news("ok", "unknown")
    assert not notify.is_news("unknown", "ok")
    assert notify.is_news("warn", "ok")
    assert notify.is_news("unknown", "fail")


def test_a_new_worker_sends_the_undelivered_flips(receiver, monkeypatch):
    sent: list[int] = []
    monkeypatch.setattr(tasks.tell, "delay", sent.append)
    young = timezone.now() - timedelta(hours=1)
    left = flip(at=young)
    flip(at=young, before="ok", after="unknown")
    flip(at=timezone.now() - timedelta(days=2))
    Flip.objects.filter(pk=flip(at=young).pk).update(told_at=young)
    tasks.tell_what_is_left()
    assert sent == [left.pk]


def test_without_an_address_nothing_is_sent(settings, monkeypatch):
    settings.NOTIFY_URL = ""
    monkeypatch.setattr(tasks.tell, "delay", pytest.fail)
    flip(at=timezone.now())
    tasks.tell_what_is_left()
    tasks.tell.apply(args=[flip().pk]).get()
