"""Checks where the token of the health check goes."""

from __future__ import annotations

from typing import Any
from urllib.request import build_opener

import pytest

from tests.support.webhook import webhook_server
from txstore import http_client
from txstore.server.worker import probes

pytestmark = pytest.mark.django_db


def test_the_token_does_not_go_to_an_outgoing_proxy(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with webhook_server() as proxy, webhook_server() as server:
        monkeypatch.setenv("http_proxy", proxy.url)
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setattr(http_client, "_opener", build_opener())  # it reads the environment only once
        settings.SERVERS = [server.url]
        probes.probe_servers()
    assert (len(proxy.received), len(server.received)) == (0, 1)
