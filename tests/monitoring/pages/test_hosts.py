"""Tests the page of hosts. tests/e2e/hosts/ asks real agents."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
import pytest
from django.contrib.auth.models import Group, User
from django.test import Client

from monitoring.server.hosts import setup
from monitoring.server.launcher.supervisor import ProgramState, RunState
from txstore.config.data_dir import DataDir, Host, Topology

pytestmark = pytest.mark.django_db
PAGE = "/admin/cluster/hosts/"


@pytest.fixture(autouse=True)
def _two_hosts(settings, tmp_path, cluster) -> None:
    settings.DATA_DIR = data_dir = DataDir(tmp_path)
    own = Host(1, "db1")
    dead = Host(2, "127.0.0.1", agent_port=1)
    setup.create_first(data_dir, own, Topology(nodes=1), {}, "")
    data_dir.hosts_file.write_bytes(msgspec.json.encode([own, dead]))
    data_dir.log_file("sql").write_bytes(b"forgotten\n" + b"line\n" * 300 + b"<b>newest</b> \xff")
    state = ProgramState(
        "sql", str(data_dir.log_file("sql")), RunState.DOWN, datetime.now(UTC), 2, "was ended by SIGKILL"
    )
    data_dir.programs_file.write_bytes(msgspec.json.encode([state]))


def log_in(client: Client, *groups: str) -> None:
    user = User.objects.create_user("alice", is_staff=True)
    user.groups.add(*Group.objects.filter(name__in=groups))
    client.force_login(user)


@pytest.mark.parametrize("group", ["writers", "operators"])
def test_staff_see_programs_and_silent_hosts_but_no_logs(client: Client, group: str) -> None:
    log_in(client, group)
    for path in (PAGE, f"{PAGE}live/"):
        text = client.get(path).text
        assert "2; the last one was ended by SIGKILL" in text
        assert "The agent at 127.0.0.1:1 does not answer" in text
        assert f"{PAGE}1/sql/" not in text
    assert client.get(f"{PAGE}1/sql/").status_code == 403


def test_an_operator_of_all_databases_sees_the_end_of_a_log_and_no_other_file(client: Client) -> None:
    log_in(client, "operators", "writers")
    assert f"{PAGE}1/sql/" in client.get(PAGE).text
    text = client.get(f"{PAGE}1/sql/").text
    assert "&lt;b&gt;newest" in text
    assert "forgotten" not in text
    paths = ("1/api-token/", "1/..%2Fapi-token/", "3/sql/", "2/sql/")
    assert [client.get(PAGE + path).status_code for path in paths] == [404, 404, 404, 503]
