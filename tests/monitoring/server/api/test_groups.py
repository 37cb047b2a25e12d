"""Tests leader transfer over REST and in the admin, with its permissions, refusals and audit log."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from knox.models import AuthToken

from monitoring.server.models import Operation
from tests.monitoring.server.api.problems import check_problem
from tests.support.fake_api import FakeCluster
from txstore.errors import NotFound, OutcomeUnknown, Unavailable

PATH = "/api/v1/groups/s1/leader"


def user(*groups: str, **fields: Any) -> User:
    created = User.objects.create_user("olga", **fields)
    created.groups.set(Group.objects.filter(name__in=groups))
    return created


def put(client: Any, caller: User, body: Any, path: str = PATH) -> Any:
    token = AuthToken.objects.create(caller)[1]
    return client.put(path, body, content_type="application/json", HTTP_AUTHORIZATION=f"Bearer {token}")


@pytest.mark.parametrize("who", [{"groups": ["operators"]}, {"groups": [], "is_superuser": True}], ids=str)
def test_an_operator_transfers_leadership_and_it_is_logged(
    client: Any, cluster: FakeCluster, who: dict[str, Any]
) -> None:
    response = put(client, user(*who.pop("groups"), **who), {"node": 2})
    assert (response.status_code, response.json()) == (200, {"group": "s1", "leader": 2, "epoch": 7})
    assert cluster.calls == [("transfer_leader", ("s1", 2))]
    row = Operation.objects.get()
    assert (row.by, row.via, row.what, row.outcome) == ("olga", "REST", "transfer-leader s1 n2", "happened")


@pytest.mark.parametrize("groups", [[], ["readers"], ["writers"]], ids=str)
def test_only_operators_may_transfer_leadership(client: Any, cluster: FakeCluster, groups: list[str]) -> None:
    assert "operators" in check_problem(put(client, user(*groups), {"node": 2}), 403, "forbidden")["detail"]
    assert cluster.calls == []
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    "body", [{}, {"node": "n2"}, {"node": 0}, {"node": 256}, {"node": True}, {"node": 2, "now": 1}, [2],
             {"node": 2, "timeout_ms": 0}],
)  # fmt: skip
def test_an_invalid_body_is_refused(client: Any, cluster: FakeCluster, body: Any) -> None:
    check_problem(put(client, user("operators"), body), 400, "bad_request")
    assert cluster.calls == []
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (NotFound("there is no group s1"), 404, "not_found"),
        (Unavailable("n2 is far behind"), 503, "unavailable"),
        (OutcomeUnknown("n2 was not seen to lead"), 504, "outcome_unknown"),
    ],
    ids=str,
)
def test_a_refusal_by_the_cluster_is_reported_and_logged(
    client: Any, cluster: FakeCluster, error: Any, status: int, code: str
) -> None:
    cluster.responses["transfer_leader"] = error
    check_problem(put(client, user("operators"), {"node": 2}), status, code)
    row = Operation.objects.get()
    assert (row.outcome, row.message) == (error.info.outcome, str(error))


# -- the admin's page


def test_the_page_offers_the_other_nodes(client: Any, cluster: FakeCluster) -> None:
    client.force_login(user("operators", is_staff=True))
    page = client.get("/admin/cluster/groups/s0/").content.decode()
    assert "n1, its preferred leader, leads it now" in page
    assert "Make n2 the leader of s0" in page
    assert "Make n1 the leader of s0" not in page


def test_a_choice_on_the_page_is_carried_out_and_logged(client: Any, cluster: FakeCluster) -> None:
    client.force_login(user("operators", is_staff=True))
    response = client.post("/admin/cluster/groups/s1/", {"node": "2"})
    assert (response.status_code, response.url) == (302, "/admin/cluster/")
    assert cluster.calls == [("transfer_leader", ("s1", 2))]
    row = Operation.objects.get()
    assert (row.by, row.via, row.outcome) == ("olga", "admin", "happened")


def test_a_refusal_is_shown_on_the_page(client: Any, cluster: FakeCluster) -> None:
    client.force_login(user("operators", is_staff=True))
    cluster.responses["transfer_leader"] = Unavailable("n2 is far behind")
    response = client.post("/admin/cluster/groups/s0/", {"node": "2"}, follow=True)
    assert "n2 is far behind" in response.content.decode()
    cluster.responses["status"] = Unavailable("no node answers")
    response = client.get("/admin/cluster/groups/s0/")
    assert response.status_code == 503
    assert "no node answers" in response.content.decode()


@pytest.mark.parametrize("groups", [[], ["readers"], ["writers"]], ids=str)
def test_the_page_is_for_operators(client: Any, cluster: FakeCluster, groups: list[str]) -> None:
    client.force_login(user(*groups, is_staff=True))
    assert client.get("/admin/cluster/groups/s1/").status_code == 403
    assert client.post("/admin/cluster/groups/s1/", {"node": "2"}).status_code == 403
    assert cluster.calls == []


def test_an_unknown_group_or_malformed_node_is_not_found(client: Any, cluster: FakeCluster) -> None:
    client.force_login(user("operators", is_staff=True))
    assert client.get("/admin/cluster/groups/s99/").status_code == 404
    assert client.post("/admin/cluster/groups/s1/", {"node": "n2"}).status_code == 404
    assert client.post("/admin/cluster/groups/s1/", {"node": "9" * 5_000}).status_code == 404
