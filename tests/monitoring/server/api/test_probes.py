"""Checks where the token of the health check goes, and which failures it leaves to another check."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.request import build_opener

import msgspec
import psycopg
import pytest
from knox.crypto import hash_token
from knox.models import AuthToken

from monitoring.checks.rules import ServerAnswers
from monitoring.server.hosts import reports
from monitoring.server.launcher.supervisor import ProgramState, RunState
from monitoring.server.pgwire.admin_client import admin_password
from monitoring.server.worker import probes
from nodes.hangs import Hang
from tests.support.certificates import AUTHORITY, OTHER_AUTHORITY
from tests.support.cluster import free_ports
from tests.support.webhook import webhook_server
from txstore import http_client
from txstore.config.data_dir import DataDir, Host

pytestmark = pytest.mark.django_db


def test_the_token_does_not_go_to_an_outgoing_proxy(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with webhook_server() as proxy, webhook_server() as server:
        monkeypatch.setenv("http_proxy", proxy.url)
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setattr(http_client, "_opener", build_opener())  # it reads the environment only once
        settings.SERVERS = [server.url]
        probes.probe_servers()
    assert (len(proxy.received), len(server.received)) == (0, 1)


@pytest.mark.parametrize(
    ("error", "is_user_refused"),
    [
        (psycopg.errors.InsufficientPrivilege("any text"), True),
        (psycopg.errors.InvalidAuthorizationSpecification("any text"), True),
        (psycopg.errors.InternalError_("permission denied for a file"), False),
        (psycopg.OperationalError("FATAL:  password authentication failed"), True),
        (psycopg.OperationalError("Connection refused"), False),
    ],
)
def test_a_refusal_of_the_user_is_known_by_its_sqlstate_if_it_has_one(
    error: psycopg.Error, is_user_refused: bool
) -> None:
    assert probes._refuses_user(error) is is_user_refused


def test_a_lost_host_knows_no_password_after_the_authority_is_replaced(settings: Any, tmp_path: Path) -> None:
    def passwords(authority: str) -> list[str]:
        data_dir.authority_file.write_text(authority)
        return [probes._credential(), admin_password(), reports.secret(data_dir)]

    settings.DATA_DIR = data_dir = DataDir(tmp_path)
    data_dir.host_file.write_text(Host(1, "db1").as_json())
    data_dir.django_secret_file.write_text(settings.SECRET_KEY)
    known = passwords(AUTHORITY.text)
    assert passwords(AUTHORITY.trusting(OTHER_AUTHORITY.certificates).text) == known
    assert set(passwords(OTHER_AUTHORITY.text)).isdisjoint(known)
    assert not AuthToken.objects.filter(digest=hash_token(known[0])).exists()


@pytest.mark.parametrize("hang", [Hang.STOPPED, Hang.STALLING])
def test_only_one_check_reports_a_program_that_has_hung(settings: Any, tmp_path: Path, hang: Hang) -> None:
    settings.DATA_DIR = data_dir = DataDir(tmp_path)
    data_dir.django_secret_file.write_text(settings.SECRET_KEY)
    (port,) = free_ports(1)
    settings.SERVERS = [f"http://127.0.0.1:{port}", f"postgresql://127.0.0.1:{port}"]
    killed = [ProgramState(name, "", RunState.DOWN, datetime.now(UTC), hang=hang) for name in ("n1", "sql")]
    data_dir.programs_file.write_bytes(msgspec.json.encode(killed))
    assert list(reports.hung_programs()) == ["sql"], "node_answers reports the node"
    assert [sample.state for sample in ServerAnswers().evaluate(probes.probe_servers(), {})] == ["fail", "unknown"]
