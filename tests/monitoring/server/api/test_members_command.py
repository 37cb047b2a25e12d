"""Tests what `manage.py cluster members`, `add-node`, `remove-node` and `replace-node` print, and how they wait."""

from __future__ import annotations

import getpass
from typing import Any

import pytest
from django.core.management import CommandError

from monitoring.server.models import Operation
from monitoring.server.operations import progress
from tests.monitoring.server.api.commands import row, run
from tests.support.fake_api import FakeCluster, replacing_status, status
from txstore.errors import NotFound, Unavailable
from txstore.protocol.requests import NodeRemovals


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "POLL_INTERVAL_S", 0.0)


def joining(**facts: Any) -> dict[str, Any]:
    reported = status()
    node = {"node": 4, "name": "n4", "address": "127.0.0.1:7104", "up": True, "ready": True, "error": "", **facts}
    reported["nodes"].append(node)
    return reported


def after_removal() -> dict[str, Any]:
    return replacing_status(leaving=[], gone=[2, 3], nodes=status()["nodes"][:1])


def test_members_shows_the_state_of_each_node(cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    printed = run("members")
    assert row(printed, "n1") == ["n1", "member", "127.0.0.1:7101", "yes", "2"]
    assert row(printed, "n2")[1:] == ["leaving, n4 takes its place", "127.0.0.1:7102", "no", "1"]
    assert row(printed, "n3") == ["n3", "gone", "-", "-", "-"]
    assert row(printed, "n5") == ["n5", "asks to join", "127.0.0.1:7105", "yes", "-"]
    assert row(printed, "s0") == ["s0", "n1", "n1 n2", "n4"]


def test_add_node_waits_until_the_node_serves(cluster: FakeCluster) -> None:
    waits = status() | {"waiting": [[4, "127.0.0.1:7104", "aa"]]}
    statuses = [status(), waits, joining(up=False, ready=None), joining(ready=False), joining()]
    cluster.responses["status"] = statuses
    printed = run("add-node", "n4")
    assert printed.splitlines() == [
        "n4 was added, but does not know it yet",
        "n4 does not answer",
        "n4 is copying the catalog",
        "n4 is a member and serves. The balancer gives it its share of the replicas.",
    ]
    assert cluster.calls[0] == ("add_node", 4)
    logged = Operation.objects.get()
    assert (logged.by, logged.via, logged.what) == (getpass.getuser(), "command", "add-node n4")


@pytest.mark.parametrize(
    ("command", "calls", "first"),
    [
        (["remove-node", "n2"], ("remove_node", (2, False)), "n2 leaves, any node with room takes its place."),
        (["remove-node", "2", "--fewer-replicas"], ("remove_node", (2, True)),
         "n2 leaves, any node with room takes its place."),
        (["replace-node", "n2", "n4"], ("replace_node", (2, 4)), "n2 leaves, n4 takes its place."),
    ],
)  # fmt: skip
def test_the_command_waits_until_a_leaving_node_is_gone(
    cluster: FakeCluster, command: list[str], calls: Any, first: str
) -> None:
    empty = replacing_status()
    empty["groups"][1]["members"] = [1, 4]
    cluster.responses["status"] = [replacing_status(), Unavailable("no node answers"), empty, after_removal()]
    assert run(*command).splitlines() == [
        first,
        "n2 is still in 1 of 2 groups: s0",
        "no node answers",
        "n2 holds no replica any more, and is being removed",
        "n2 is gone. Its process, if it runs, ends by itself; its data can be deleted.",
    ]
    assert cluster.calls[0] == calls


@pytest.mark.parametrize("command", [["add-node", "n4"], ["remove-node", "n2"], ["replace-node", "n2", "n4"]])
def test_no_wait_still_sends_the_command(cluster: FakeCluster, command: list[str]) -> None:
    run(*command, "--no-wait")
    assert [method for method, _ in cluster.calls] == [command[0].replace("-", "_")]
    assert Operation.objects.get().outcome == "happened"


def test_the_command_does_not_wait_for_a_node_that_is_already_gone(cluster: FakeCluster) -> None:
    cluster.responses["remove_node"] = NodeRemovals({}, [2])
    assert run("remove-node", "n2") == "n2 is gone.\n"
    assert len(cluster.calls) == 1


def test_a_timeout_says_that_the_cluster_continues(cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    with pytest.raises(CommandError, match=r"Not done after 0.01 s: n2 is still in .* continues by itself"):
        run("remove-node", "n2", "--timeout", "0.01")


def test_ctrl_c_only_stops_the_waiting_and_says_so(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cluster, "status", interrupt)
    with pytest.raises(CommandError, match=r"cluster placement` shows the progress") as stopped:
        run("replace-node", "n2", "n4")
    assert stopped.value.returncode == progress.INTERRUPTED


def test_a_refusal_is_reported_and_logged_without_waiting(cluster: FakeCluster) -> None:
    cluster.responses["add_node"] = NotFound("n4 has not asked to join")
    with pytest.raises(CommandError, match="has not asked"):
        run("add-node", "n4")
    assert [method for method, _ in cluster.calls] == ["add_node"]
    assert Operation.objects.get().outcome == "did_not_happen"
