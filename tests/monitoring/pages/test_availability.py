"""The banner says whether the store serves, from the present status alone."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import Client

from monitoring.health.availability import Coverage, availability
from tests.support.fake_admin import FakeCluster
from tests.support.statuses import group, node, status
from txstore.errors import Unavailable


def with_nodes_down(*down: int, size: int = 3) -> dict[str, Any]:
    """n1 still believes that it leads."""
    numbers = range(1, size + 1)
    up = [each for each in numbers if each not in down]
    groups = [group(name, nodes=up) | {"members": list(numbers)} for name in ("c1", "s0", "s1")]
    return status([node(each, up=each in up) for each in numbers], groups)


@pytest.mark.parametrize(
    ("found", "state", "detail"),
    [
        (status(), Coverage.ALL, "any one node"),
        (with_nodes_down(size=1), Coverage.AT_RISK, "three replicas"),
        (with_nodes_down(3), Coverage.AT_RISK, "n3 did not answer"),
        (with_nodes_down(3, size=5), Coverage.ALL, "n3 did not answer. It tolerates the failure of any one node"),
        (with_nodes_down(2, 3), Coverage.NOT_AT_ALL, "n2 and n3 did not answer. There is no majority in any group"),
        (status(groups=[group("c1"), group("s1", learners=[3])]), Coverage.AT_RISK, "three replicas"),
        (status(groups=[group("c1"), group("s1", stopped={2: "damaged"})]), Coverage.AT_RISK, "stopped on n2"),
        (status(groups=[group("c1"), group("s1"), group("s2", leader=None)]), Coverage.PARTLY, "no leader in s2"),
        (status(groups=[group("c1", leader=None), group("s1")]), Coverage.NOT_AT_ALL, "no leader in c1"),
        (status([node(1, refusal="full"), node(2), node(3)]), Coverage.PARTLY, "n1 cannot write"),
        (status([node(1), node(2, refusal="full"), node(3)]), Coverage.AT_RISK, "n2 cannot write"),
    ],
)
def test_the_state_follows_from_the_majorities(found: dict[str, Any], state: str, detail: str) -> None:
    assert availability(found).state == state
    assert detail in availability(found).detail


@pytest.mark.parametrize("path", ["auth/user/", "auth/group/add/", "password_change/", "tables/", "console/"])
def test_a_page_has_the_banner_without_asking_the_store(admin_client: Client, cluster: FakeCluster, path: str) -> None:
    assert 'id="availability"' in admin_client.get(f"/admin/{path}").text
    assert cluster.calls == []


def test_good_news_is_not_repeated_once_no_node_answers(admin_client: Client, cluster: FakeCluster) -> None:
    assert admin_client.get("/admin/availability/").json()["state"] == Coverage.ALL
    cluster.responses["status"] = Unavailable("no node answers")
    assert admin_client.get("/admin/availability/").json()["state"] == Coverage.NOT_AT_ALL
    assert Client().get("/admin/availability/").status_code == 401
