"""Tests membership changes over REST and in the admin, with their permissions, refusals and audit log."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from knox.models import AuthToken

from monitoring.server.models import Operation
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import FakeCluster, replacing_status
from txstore.errors import BadRequest, NotFound, OutcomeUnknown, Unavailable
from txstore.protocol.requests import NodeRemovals

NODES = "/api/v1/nodes"


def user(*groups: str, **fields: Any) -> User:
    created = User.objects.create_user("olga", **fields)
    created.groups.set(Group.objects.filter(name__in=groups))
    return created


def send(client: Any, method: str, path: str, body: Any = None, caller: User | None = None) -> Any:
    token = AuthToken.objects.create(caller or user("operators"))[1]
    headers = {"HTTP_AUTHORIZATION": f"Bearer {token}", "content_type": "application/json"}
    return getattr(client, method)(f"{NODES}{path}", body, **headers)


def test_the_list_shows_the_state_of_each_node(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    listed = send(client, "get", "", caller=user("readers")).json()["results"]
    assert [(each["node"], each["state"], each["successor"], each["up"]) for each in listed] == [
        (1, "member", None, True),
        (2, "leaving", 4, False),
        (3, "gone", None, False),
        (4, "member", None, True),
        (5, "waiting", None, True),
    ]
    assert [each["groups"] for each in listed] == [["c1", "s0"], ["s0"], [], ["c1", "s0"], []]
    assert [each["address"] for each in listed] == [
        f"127.0.0.1:710{node}" if node != 3 else None for node in range(1, 6)
    ]


@pytest.mark.parametrize(
    ("method", "path", "body", "calls", "logged", "response"),
    [
        ("put", "/4", {}, ("add_node", 4), "add-node n4", ("member", None)),
        ("put", "/4", {"timeout_ms": 500}, ("add_node", 4), "add-node n4", ("member", None)),
        ("delete", "/2", None, ("remove_node", (2, False)), "remove-node n2", ("leaving", None)),
        ("delete", "/2?fewer_replicas=true", None, ("remove_node", (2, True)), "remove-node n2 --fewer-replicas",
         ("leaving", None)),
        ("put", "/2/successor", {"node": 4}, ("replace_node", (2, 4)), "replace-node n2 n4", ("leaving", 4)),
    ],
)  # fmt: skip
def test_an_operator_changes_the_membership_and_it_is_logged(
    client: Any, cluster: FakeCluster, method: str, path: str, body: Any, calls: Any, logged: str, response: Any
) -> None:
    reported = send(client, method, path, body)
    assert reported.status_code == 200, reported.content
    assert (reported.json()["state"], reported.json()["successor"]) == response
    assert cluster.calls == [calls]
    row = Operation.objects.get()
    assert (row.by, row.via, row.what, row.outcome) == ("olga", "REST", logged, "happened")


def test_removing_a_removed_node_reports_that_it_is_gone(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["remove_node"] = NodeRemovals({}, [2])
    assert send(client, "delete", "/2").json() == {"node": 2, "state": "gone", "successor": None}
    assert Operation.objects.get().message == "is gone"


@pytest.mark.parametrize("groups", [[], ["readers"], ["writers"]], ids=str)
def test_only_operators_may_change_the_membership(client: Any, cluster: FakeCluster, groups: list[str]) -> None:
    caller = user(*groups)
    for method, path, body in (("put", "/4", {}), ("delete", "/2", None), ("put", "/2/successor", {"node": 4})):
        assert "operators" in check_problem(send(client, method, path, body, caller), 403, "forbidden")["detail"]
    assert cluster.calls == []
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("put", "/4", {"node": 4}, 400),
        ("put", "/4", {"timeout_ms": 0}, 400),
        ("put", "/0", {}, 404),
        ("put", "/256", {}, 404),
        ("put", f"/{10**30}", {}, 404),
        ("put", "/n4", {}, 404),
        ("delete", "/2?fewer_replicas=yes", None, 400),
        ("delete", "/2?fewer=true", None, 400),
        ("put", "/2/successor", {}, 400),
        ("put", "/2/successor", {"node": "n4"}, 400),
        ("put", "/2/successor", {"node": 256}, 400),
    ],
)
def test_an_invalid_command_is_refused(
    client: Any, cluster: FakeCluster, method: str, path: str, body: Any, status: int
) -> None:
    check_problem(send(client, method, path, body), status, "bad_request" if status == 400 else "not_found")
    assert cluster.calls == []
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (NotFound("there is no node n2"), 404, "not_found"),
        (BadRequest("without n2 there are 2 nodes for 3 replicas"), 400, "bad_request"),
        (Unavailable("no node answers"), 503, "unavailable"),
        (OutcomeUnknown("the leader of s0 did not say"), 504, "outcome_unknown"),
    ],
    ids=str,
)
def test_a_refusal_by_the_cluster_is_reported_and_logged(
    client: Any, cluster: FakeCluster, error: Any, status: int, code: str
) -> None:
    cluster.responses["remove_node"] = error
    check_problem(send(client, "delete", "/2"), status, code)
    row = Operation.objects.get()
    assert (row.outcome, row.message) == (error.info.outcome, str(error))


# -- the admin's pages

PAGE = "/admin/cluster/nodes/"


def text_of(response: Any) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", response.content.decode()))


def test_the_page_shows_members_waiting_nodes_and_the_progress_of_a_removal(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    client.force_login(user("operators", is_staff=True))
    page = client.get(PAGE)
    shown = text_of(page)
    for message in (
        "n2 is leaving 1 of 2 groups are done",
        "It still has a replica of s0.",
        "leaving, n4 takes its place",
        "n5 asks to join 127.0.0.1:7105",
        "Add n5",
        "Remove n1",
        "Removed for good: n3.",
    ):
        assert message in shown, message
    assert "Remove n2" not in shown  # it is leaving already
    assert f'hx-get="{PAGE}live/"' in page.content.decode()
    part = text_of(client.get(f"{PAGE}live/"))
    assert "1 of 2 groups are done" in part
    assert "Add n5" not in part


def test_a_page_on_which_nothing_changes_does_not_refresh_itself(client: Any, cluster: FakeCluster) -> None:
    client.force_login(user("operators", is_staff=True))
    assert f"{PAGE}live/" not in client.get(PAGE).content.decode()


def test_a_reader_sees_the_nodes_but_cannot_change_them(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    client.force_login(user("readers", is_staff=True))
    shown = text_of(client.get(PAGE))
    assert "n5 asks to join" in shown
    assert "Add n5" not in shown
    assert "Remove n1" not in shown
    cluster.calls.clear()
    assert client.post(f"{PAGE}5/add/").status_code == 403
    for method in (client.get, client.post):
        assert method(f"{PAGE}2/leave/").status_code == 403
    assert cluster.calls == []
    assert not Operation.objects.exists()


def test_a_visitor_sees_nothing(client: Any, cluster: FakeCluster) -> None:
    assert client.get(PAGE).url.startswith("/admin/login/")
    assert client.get(f"{PAGE}live/").headers["HX-Redirect"] == "/admin/login/"
    assert client.post(f"{PAGE}5/add/").url.startswith("/admin/login/")
    assert cluster.calls == []


def test_the_confirmation_page_says_what_will_happen(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    client.force_login(user("operators", is_staff=True))
    shown = text_of(client.get(f"{PAGE}1/leave/?successor="))
    for message in ("n1 leaves the cluster for good", "Any node with room takes its place in 2 groups", "Remove n1"):
        assert message in shown
    shown = text_of(client.get(f"{PAGE}1/leave/?successor=2"))
    for message in ("n2 takes its place", "n2 is not reached now", "Replace n1 with n2"):
        assert message in shown
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    ("path", "body", "calls", "logged", "message"),
    [
        ("5/add/", {}, ("add_node", 5), "add-node n5", "n5 was added."),
        ("2/leave/", {}, ("remove_node", (2, False)), "remove-node n2",
         "n2 leaves, any node with room takes its place."),
        ("2/leave/", {"fewer": "on"}, ("remove_node", (2, True)), "remove-node n2 --fewer-replicas",
         "n2 leaves, any node with room takes its place."),
        ("2/leave/", {"successor": "4"}, ("replace_node", (2, 4)), "replace-node n2 n4",
         "n2 leaves, n4 takes its place."),
    ],
)  # fmt: skip
def test_a_command_from_the_page_is_sent_confirmed_and_logged(
    client: Any, cluster: FakeCluster, path: str, body: Any, calls: Any, logged: str, message: str
) -> None:
    client.force_login(user("operators", is_staff=True))
    response = client.post(PAGE + path, body, follow=True)
    assert response.redirect_chain == [(PAGE, 302)]
    assert message in text_of(response)
    assert cluster.calls[0] == calls
    row = Operation.objects.get()
    assert (row.by, row.via, row.what, row.outcome) == ("olga", "admin", logged, "happened")


def test_a_refusal_and_a_silent_cluster_are_shown(client: Any, cluster: FakeCluster) -> None:
    client.force_login(user("operators", is_staff=True))
    cluster.responses["remove_node"] = BadRequest("without n2 there are 2 nodes for 3 replicas")
    assert "there are 2 nodes for 3 replicas" in text_of(client.post(f"{PAGE}2/leave/", follow=True))
    cluster.responses["status"] = Unavailable("no node answers")
    for path, status in ((PAGE, 503), (f"{PAGE}2/leave/", 503), (f"{PAGE}live/", 200)):
        response = client.get(path)
        assert response.status_code == status
        assert "no node answers" in text_of(response)


@pytest.mark.parametrize("path", ["9/leave/", "5/leave/", "3/leave/", "1/leave/?successor=9", "1/leave/?successor=n2"])
def test_the_removal_page_needs_existing_members(client: Any, cluster: FakeCluster, path: str) -> None:
    cluster.responses["status"] = replacing_status()
    client.force_login(user("operators", is_staff=True))
    assert client.get(PAGE + path).status_code == 404


def test_the_page_of_a_group_shows_its_learners(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["status"] = replacing_status()
    client.force_login(user("operators", is_staff=True))
    assert "n4 is copying the group" in text_of(client.get("/admin/cluster/groups/s0/"))
    assert "learn" not in text_of(client.get("/admin/cluster/groups/c1/"))
