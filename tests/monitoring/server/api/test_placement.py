"""Tests the placement and the orders to the balancer: as commands, over REST and in the admin."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from django.core.management.base import CommandError
from knox.models import AuthToken
from msgspec.structs import replace

from monitoring.server.api.endpoints import placement as endpoints
from monitoring.server.models import Operation
from monitoring.server.operations import progress
from monitoring.server.operations.placement import SETTINGS
from tests.monitoring.server.api.commands import row, run
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import FakeCluster, replacing_status
from tests.support.placements import placement
from txstore.errors import BadRequest, Unavailable
from txstore.protocol.placement import BalancerSettings, PlacementView

PAGE = "/admin/cluster/shards/"
ORDERS = [  # the command, the request, the form, their fields, and the entry in the audit log
    ("split s1 --no-wait", "put shards/s1/split", "s1/split/", {}, "split s1"),
    ("move-replica s1 n1 n4 --no-wait", "post groups/s1/moves", "s1/move/", {"source": 1, "target": 4},
     "move-replica s1 n1 n4"),
    ("cancel s1", "delete groups/s1/moves", "s1/cancel/", {}, "cancel s1"),
    ("balancer --resume", "post balancer", "balancer/", {"is_paused": False}, "balancer is_paused=False"),
    ("balancer --dead-after-s 0", "post balancer", "balancer/", {"dead_after_s": 0}, "balancer dead_after_s=0"),
]  # fmt: skip


def log_in(client: Any, group: str) -> None:
    user = User.objects.create_user("olga", is_staff=True)
    user.groups.set(Group.objects.filter(name=group))
    client.force_login(user)
    client.defaults["HTTP_AUTHORIZATION"] = f"Bearer {AuthToken.objects.create(user)[1]}"


def send(client: Any, request: str, body: dict[str, Any]) -> Any:
    method, path = request.split()
    return getattr(client, method)(f"/api/v1/{path}", body, content_type="application/json")


def test_each_interface_gives_the_same_orders_and_logs_them(client: Any, cluster: FakeCluster) -> None:
    log_in(client, "operators")
    for command, request, form, fields, logged in ORDERS:
        run(*command.split())
        assert send(client, request, fields).status_code == 200
        assert client.post(PAGE + form, {name: int(value) for name, value in fields.items()}).url == PAGE
        rows = Operation.objects.filter(what=logged, outcome="happened")
        assert sorted(each.via for each in rows) == ["REST", "admin", "command"]
    calls = [("split_shard", "s1"), ("move_replica", ("s1", 1, 4)), ("cancel_move", "s1")]
    settings = [("configure_balancer", {"is_paused": False}), ("configure_balancer", {"dead_after_s": 0})]
    assert cluster.calls == [call for call in [*calls, *settings] for _ in range(3)]


def test_only_operators_give_orders(client: Any, cluster: FakeCluster) -> None:
    log_in(client, "writers")
    for _, request, form, fields, _ in ORDERS:
        check_problem(send(client, request, fields), 403, "forbidden")
        assert client.post(PAGE + form, fields).status_code == 403
    assert cluster.calls == []
    assert not re.search("Split s1|Pause the|>Cancel<|Set replicas", client.get(f"{PAGE}?group=s1").text)


def test_a_refusal_gives_its_reason(client: Any, cluster: FakeCluster) -> None:
    log_in(client, "operators")
    cluster.responses["split_shard"] = BadRequest(reason := "s1 has a single slot")
    assert check_problem(send(client, "put shards/s1/split", {}), 400, "bad_request")["detail"] == reason
    assert reason in client.post(f"{PAGE}s1/split/", follow=True).text
    assert "must be a whole number" in client.post(f"{PAGE}balancer/", {"replicas": "-1"}, follow=True).text
    for body in ({"replicas": 0}, {"max_moves": "1"}, {"is_paused": 1}, {"other": 1}):
        check_problem(send(client, "post balancer", body), 400, "bad_request")


def test_each_interface_has_all_settings() -> None:
    names = set(BalancerSettings.__struct_fields__)
    assert names == {"is_paused", *SETTINGS} == set(endpoints.BalancerSettings.__struct_fields__)
    assert {"timeout_ms", *names} == set(endpoints.BalancerChanges.__struct_fields__)


def test_the_command_shows_nodes_groups_and_moves(cluster: FakeCluster) -> None:
    printed = run("placement")
    assert row(printed, "n3")[:5] == ["n3", "eu-2", "db02", "down", "3"]
    assert (row(printed, "s1")[-1], row(printed, "s4")[1]) == ("1500 (hot)", "retired")
    assert row(printed, "move s1") == ["move s1 from n1 to n4", "n4 has less data", "copying (25%)"]
    assert printed.endswith("1 move is running.\ns2: it cannot move while n3 is down\n")


def test_the_summary_names_what_matters_most(cluster: FakeCluster) -> None:
    view = placement()
    paused = replace(view.settings, is_paused=True)
    idle = replace(view, moves=[])
    all_up = replace(idle, nodes=view.nodes[:2])
    for shown, summary in (
        (replace(view, settings=paused), "The balancer is paused, but 1 move is running."),
        (replace(idle, settings=paused), "The balancer is paused."),
        (idle, "The balancer waits for n3 to return."),
        (all_up, "The balancer cannot do all that is needed."),
        (replace(all_up, obstacles=[]), "The balancer is preparing its next move."),
        (replace(all_up, obstacles=[], is_settled=True), "The cluster is balanced."),
    ):
        cluster.responses["placement"] = shown
        assert run("balancer").splitlines()[-1] == summary


def test_a_command_waits_until_its_order_is_done_or_cancelled(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def with_s1(**changes: Any) -> PlacementView:
        return replace(view, groups=[replace(view.groups[1], **changes)], moves=[])

    monkeypatch.setattr(progress, "POLL_INTERVAL_S", 0)
    view = placement()
    cluster.responses["placement"] = [view, Unavailable("s0 has no leader"), with_s1(voters=(4, 2, 3))]
    lines = ["move s1 from n1 to n4: copying (25%)", "s0 has no leader", "s1 has moved from n1 to n4."]
    assert run("move-replica", "s1", "n1", "n4").splitlines() == lines
    cluster.responses["placement"] = [with_s1(), with_s1(is_retired=True)]
    assert run("split", "s1") == "waiting for s1\ns1 has split.\n"
    cluster.responses["placement"] = replace(view, moves=[replace(view.moves[0], state="cancelled", phase="n4 died")])
    with pytest.raises(CommandError, match="cancelled: n4 died"):
        run("move-replica", "s1", "n1", "n4")


def test_the_map_shows_the_replicas_of_live_shards_and_the_moves(client: Any, cluster: FakeCluster) -> None:
    log_in(client, "operators")
    page = client.get(f"{PAGE}?group=s1").text
    roles = re.findall(r'title="([a-z, ]+):[^"]*" aria-current', page)
    assert roles == ["leader, hot", "follower, hot", "follower, hot, unavailable", "learner, hot"]
    for text in ("3 shards on 4 nodes", "Zone eu-2", "n4 has less data", "copying (25%)", "Split s1", "cannot move"):
        assert text in page
    assert "?group=s4" not in page
    cluster.responses["placement"] = Unavailable("s0 has no leader")
    assert "s0 has no leader" in client.get(f"{PAGE}live/").text


def test_a_running_move_has_a_button_that_cancels_it(client: Any, cluster: FakeCluster) -> None:
    log_in(client, "operators")
    assert client.get(f"{PAGE}live/").text.count(f'action="{PAGE}s1/cancel/"') == 1


def test_each_interface_cancels_a_removal_and_logs_it(client: Any, cluster: FakeCluster) -> None:
    log_in(client, "operators")
    cluster.responses["status"] = replacing_status()
    form = "/admin/cluster/nodes/2/keep/"
    assert f'action="{form}"' in client.get("/admin/cluster/nodes/live/").text
    assert run("cancel", "n2") == "n2 stays a member.\n"
    assert send(client, "delete nodes/2/removal", {}).json()["state"] == "member"
    assert "n2 stays a member." in client.post(form, follow=True).text
    rows = Operation.objects.filter(what="cancel n2", outcome="happened")
    assert sorted(logged.via for logged in rows) == ["REST", "admin", "command"]
    User.objects.get(username="olga").groups.set(Group.objects.filter(name="writers"))
    check_problem(send(client, "delete nodes/2/removal", {}), 403, "forbidden")
    assert client.post(form).status_code == 403
