"""Runs checks, notifications and a real mail server on a clock that the test moves."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from datetime import timedelta
from email.message import Message
from typing import Any

import pytest
from aiosmtpd import controller, handlers
from django.utils import timezone

from monitoring.alerts import dispatch, notify
from monitoring.checks import record
from monitoring.checks.verdicts import Sample
from tests.support.cluster import free_ports
from tests.support.receiver import Receiver, receiving
from txstore.server.config import environment


class Watch:
    def __init__(self) -> None:
        self.now = timezone.now()

    def find(self, check: str, runs: int = 2, **states: str) -> None:
        """Records runs of a check with a patience of 2, and calls the webhook as the worker does."""
        samples = [Sample(subject, state, f"{subject} is {state}") for subject, state in states.items()]
        for _ in range(runs):
            for flip in record.record(
                record.Run(uuid.uuid4().hex, check, self.now, 0, record.last_id(check)), samples, 2
            ):
                if notify.is_news(flip.before, flip.after):
                    notify.tell(flip.pk)

    def wait(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)
        dispatch.run(self.now)


@pytest.fixture
def watch(db: None, told: Any, monkeypatch: pytest.MonkeyPatch) -> Watch:
    found = Watch()
    monkeypatch.setattr(timezone, "now", lambda: found.now)
    return found


@pytest.fixture
def webhook(settings: Any) -> Iterator[Receiver]:
    with receiving() as found:
        settings.NOTIFY_URL = found.url
        yield found


@pytest.fixture
def mails(settings: Any) -> Iterator[list[Message]]:
    found: list[Message] = []

    class Inbox(handlers.Message):
        def handle_message(self, message: Message) -> None:
            found.append(message)

    server = controller.Controller(Inbox(), hostname="127.0.0.1", port=free_ports(1)[0], ready_timeout=30)
    variables = {"TXSTORE_MAIL_URL": f"smtp://127.0.0.1:{server.port}", "TXSTORE_MAIL_TO": "ops@example.org"}
    for name, value in environment.mail(variables).items():
        setattr(settings, name, value)
    server.start()
    yield found
    server.stop()
