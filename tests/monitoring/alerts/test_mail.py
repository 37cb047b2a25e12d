"""Mail reaches each recipient once, through a real server with TLS and a password."""

from __future__ import annotations

import asyncio
import email
import re
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult
from django.db import connections

from monitoring.alerts import dispatch, mail
from monitoring.models import Receiver
from tests.support.cluster import free_ports
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config import environment

ARCHIVE = "archive@example.org"
ONCALL = "oncall@example.org"
FAIL = "FAIL Disk space: n2"
RESOLVED = "RESOLVED Disk space: n2"


class MailServer:
    """A handler for aiosmtpd. `refusals` has its replies to some recipients, and `subjects` what each has got."""

    def __init__(self) -> None:
        self.refusals: dict[str, str] = {}
        self.subjects: dict[str, list[str]] = {ARCHIVE: [], ONCALL: []}
        self.asked: list[str] = []
        self.before_reply: Callable[[], object] = lambda: None

    async def handle_RCPT(self, server: Any, session: Any, envelope: Any, address: str, options: Any) -> str:  # noqa: N802
        if not session.authenticated:
            return "530 log in first"
        self.asked.append(address)
        if address not in self.refusals:
            envelope.rcpt_tos.append(address)
        return self.refusals.get(address, "250 OK")

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:  # noqa: N802
        for address in envelope.rcpt_tos:
            self.subjects[address].append(email.message_from_bytes(envelope.content)["Subject"].partition(" ")[2])
        await asyncio.to_thread(self.before_reply)
        return "250 OK"

    async def handle_QUIT(self, *_: Any) -> str:  # noqa: N802
        return "421 closing anyway"


@pytest.fixture
def start(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., MailServer]]:
    key = tmp_path / "key.pem"
    certificate = tmp_path / "certificate.pem"
    request = "req -x509 -newkey ed25519 -nodes -subj /CN=mail -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))

    def start_server(scheme: str = "smtp+tls", password: str = "se%40cret") -> MailServer:
        handler = MailServer()
        starttls = {"tls_context": context, "require_starttls": True}
        controller = Controller(
            handler,
            hostname="127.0.0.1",
            port=free_ports(1)[0],
            ready_timeout=TIMEOUT_S,
            authenticator=lambda *arguments: AuthResult(success=arguments[-1].password == b"se@cret", handled=False),
            **(starttls if scheme == "smtp+tls" else {"ssl_context": context, "auth_require_tls": False}),
        )
        controller.start()
        servers.callback(controller.stop)
        url = f"{scheme}://alerts:{password}@127.0.0.1:{controller.port}"
        variables = {"TXSTORE_MAIL_URL": url, "TXSTORE_MAIL_TO": f"{ARCHIVE},{ONCALL}"}
        for name, value in environment.mail(variables).items():
            setattr(settings, name, value)
        return handler

    with ExitStack() as servers:
        yield start_server


def fail(harness) -> str:
    """Lets an alert fire and be mailed. Returns the error of that attempt."""
    harness.record_runs("disk_space", n2="fail")
    harness.wait(10)
    return Receiver.objects.get().error


@pytest.mark.parametrize("scheme", ["smtp+tls", "smtp+ssl"])
def test_a_mail_arrives_over_tls(harness, start, scheme):
    server = start(scheme)
    assert (fail(harness), server.subjects) == ("", {ARCHIVE: [FAIL], ONCALL: [FAIL]})


@pytest.mark.parametrize("scheme", ["smtp+tls", "smtp+ssl"])
def test_a_server_with_an_unknown_certificate_gets_nothing(harness, start, scheme, monkeypatch):
    server = start(scheme)
    monkeypatch.delenv("SSL_CERT_FILE")
    assert "CERTIFICATE_VERIFY_FAILED" in fail(harness)
    assert server.subjects == {ARCHIVE: [], ONCALL: []}


def test_a_wrong_password_is_reported(harness, start):
    start(password="wrong")
    assert "535" in fail(harness)


@pytest.mark.parametrize("refusal", ["450 try again later", "552 too many recipients"])
def test_only_a_refused_recipient_gets_the_mail_again(harness, start, refusal):
    server = start()
    server.refusals[ONCALL] = refusal
    assert f"{ONCALL}: {refusal}" in fail(harness)
    harness.wait(60)
    assert (server.subjects, Receiver.objects.get().failures) == ({ARCHIVE: [FAIL], ONCALL: []}, 2)
    server.refusals.clear()
    harness.wait(60)
    harness.wait(60)
    assert (server.subjects, Receiver.objects.get().error) == ({ARCHIVE: [FAIL], ONCALL: [FAIL]}, "")


@pytest.mark.parametrize("rejected", [[ONCALL], [ARCHIVE, ONCALL]], ids=["one", "all"])
def test_a_rejected_mail_is_not_repeated_and_the_page_names_its_address(harness, start, admin_client, rejected):
    server = start()
    server.refusals = dict.fromkeys(rejected, "550 no such user")
    fail(harness)
    for _ in range(3):
        harness.wait(60)
    assert server.asked == [ARCHIVE, ONCALL]
    assert re.search(f"{ONCALL} gets no alerts.*550 no such user", admin_client.get("/admin/alerts/").text)
    server.refusals.clear()
    harness.wait(mail.REPEAT_INTERVAL.total_seconds())
    assert server.subjects[ONCALL] == [FAIL]
    assert "gets no alerts" not in admin_client.get("/admin/alerts/").text


def test_a_rejected_address_is_tried_with_the_next_news(harness, start):
    server = start()
    server.refusals[ONCALL] = "550 no such user"
    fail(harness)
    server.refusals.clear()
    harness.record_runs("disk_space", n2="ok")
    harness.wait(60)
    assert server.subjects == {ARCHIVE: [FAIL, RESOLVED], ONCALL: [RESOLVED]}


def test_a_refused_recipient_delays_nobody_else_and_then_hears_the_present_state(harness, start):
    server = start()
    server.refusals[ONCALL] = "450 try again later"
    fail(harness)
    harness.record_runs("disk_space", n2="ok")
    harness.wait(60)
    assert server.subjects == {ARCHIVE: [FAIL, RESOLVED], ONCALL: []}
    server.refusals.clear()
    harness.wait(60)
    assert server.subjects == {ARCHIVE: [FAIL, RESOLVED], ONCALL: [RESOLVED]}


def test_a_server_that_closes_after_the_first_recipient_has_accepted_nothing(harness, start):
    server = start()
    server.refusals[ONCALL] = "421 shutting down"
    assert "421" in fail(harness)
    server.refusals.clear()
    harness.wait(60)
    assert server.subjects == {ARCHIVE: [FAIL], ONCALL: [FAIL]}


def test_a_slow_server_gets_the_mail_once(harness, start, monkeypatch):
    monkeypatch.setattr(dispatch, "RENEW_S", 0.05)
    # All threads use the test's connection, because only that one sees its rows.
    monkeypatch.setattr(connections["default"], "_thread_sharing_count", 1)
    monkeypatch.setattr(connections, "_connections", SimpleNamespace(default=connections["default"]))
    monkeypatch.setattr(connections, "close_all", lambda: None)
    server = start()
    may_reply = threading.Event()
    server.before_reply = lambda: may_reply.wait(TIMEOUT_S)
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(fail, harness)
        try:
            eventually(lambda: server.subjects[ONCALL], "the mail")
            harness.now += 9 * dispatch.LEASE
            eventually(lambda: Receiver.objects.get().due_at > harness.now, "a renewed lease")
            harness.wait(0)
        finally:
            may_reply.set()
    assert (sending.result(), server.subjects) == ("", {ARCHIVE: [FAIL], ONCALL: [FAIL]})
