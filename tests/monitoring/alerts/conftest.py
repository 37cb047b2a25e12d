"""Runs checks, notifications and a real mail server on a clock that the test moves."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from email.message import Message
from typing import Any

import pytest
from aiosmtpd import controller, handlers
from django.utils import timezone

from monitoring.alerts import dispatch
from tests.support.alerts import record_run
from tests.support.cluster import free_ports
from tests.support.webhook import WebhookReceiver, webhook_server
from txstore.config import environment


class AlertHarness:
    def __init__(self) -> None:
        self.now = timezone.now()

    def record_runs(self, check: str, runs: int = 2, **states: str) -> None:
        """Records runs of a check with a patience of 2, and sends alerts after a change, as the worker does."""
        for _ in range(runs):
            if record_run(check, states, self.now):
                dispatch.run(self.now)

    def wait(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)
        dispatch.run(self.now)


@pytest.fixture
def harness(db: None, responses: Any, monkeypatch: pytest.MonkeyPatch) -> AlertHarness:
    found = AlertHarness()
    monkeypatch.setattr(timezone, "now", lambda: found.now)
    return found


@pytest.fixture
def webhook(settings: Any) -> Iterator[WebhookReceiver]:
    with webhook_server() as found:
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
