"""Tests the output and the errors of `manage.py cluster`."""

from __future__ import annotations

import getpass
import stat
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError

from monitoring.server.models import Operation
from tests.monitoring.server.api.commands import row, run
from tests.support.fake_api import TOKEN, FakeCluster, status
from txstore.errors import Unavailable


def test_the_status_shows_nodes_groups_and_lag(cluster: FakeCluster) -> None:
    printed = run("status")
    assert row(printed, "n1") == ["n1", "127.0.0.1:7101", "up", "c1 s0", "2"]
    assert row(printed, "c1") == ["c1", "coordinator", "n1", "3", "n1 0"]
    assert "Cluster abc123" in printed
    assert "In doubt: 0" in printed


def test_the_status_shows_problems(cluster: FakeCluster) -> None:
    reported: dict[str, Any] = status(leader=None, second_up=False)
    reported["nodes"][1]["error"] = "did not [red]answer[/]"
    reported["groups"][1]["replicas"] = []
    reported["groups"][0]["replicas"][0]["stopped"] = "slot 7"
    reported["in_doubt"] = {"count": 2, "oldest_ms": 950}
    cluster.responses["status"] = reported
    printed = run("status")
    assert row(printed, "n2")[2:4] == ["down: did not [red]answer[/]", "-"]
    assert row(printed, "s0")[2:] == ["none", "3", "no replica answers"]
    assert row(printed, "c1")[4] == "n1 stopped: slot 7"
    assert "In doubt: 2, the oldest for 950 ms" in printed


def test_an_unreachable_cluster_gives_a_command_error(cluster: FakeCluster) -> None:
    cluster.responses["status"] = Unavailable("no node answers: 127.0.0.1:7101")
    with pytest.raises(CommandError, match="no node answers"):
        run("status")


def test_a_rotated_token_is_readable_only_by_its_owner(data_dir: Path) -> None:
    assert str(data_dir / "api-token") in run("rotate-token").replace("\n", "")
    token = (data_dir / "api-token").read_text()
    assert token != TOKEN
    assert len(token) >= 43
    assert stat.S_IMODE((data_dir / "api-token").stat().st_mode) == 0o600
    assert token not in run("rotate-token")


def test_there_is_no_token_to_rotate_before_the_first_start(data_dir: Path) -> None:
    (data_dir / "api-token").unlink()
    with pytest.raises(CommandError, match="make up"):
        run("rotate-token")
    assert not (data_dir / "api-token").exists()


def test_there_is_no_certificate_to_renew_before_the_first_start(data_dir: Path) -> None:
    with pytest.raises(CommandError, match="make up"):
        run("renew-certificates")


@pytest.mark.parametrize("subcommand", [[], ["bad"]])
def test_an_unknown_subcommand_is_refused(subcommand: list[str]) -> None:
    with pytest.raises(CommandError):
        run(*subcommand)


def test_transfer_leader_takes_a_group_and_a_node_by_name(cluster: FakeCluster) -> None:
    assert run("transfer-leader", "s1", "n2").strip() == "n2 leads s1 in epoch 7"
    assert cluster.calls == [("transfer_leader", ("s1", 2))]
    row = Operation.objects.get()
    assert (row.by, row.via, row.what) == (getpass.getuser(), "command", "transfer-leader s1 n2")
    assert (row.outcome, row.message) == ("happened", "leads in epoch 7")


def test_a_refused_operation_is_logged_too(cluster: FakeCluster) -> None:
    cluster.responses["transfer_leader"] = Unavailable("n2 is behind; the leader has not changed")
    with pytest.raises(CommandError, match="is behind"):
        run("transfer-leader", "s1", "n2")
    row = Operation.objects.get()
    assert (row.outcome, row.message) == ("did_not_happen", "n2 is behind; the leader has not changed")


@pytest.mark.parametrize("node", ["second", "n", "-1"])
def test_a_malformed_node_name_is_refused(cluster: FakeCluster, node: str) -> None:
    with pytest.raises(CommandError, match=r"no node|argument"):
        run("transfer-leader", "s1", node)
