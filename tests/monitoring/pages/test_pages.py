"""Only staff can see the admin pages. The pages explain every state and load nothing from other hosts."""

from __future__ import annotations

import re
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.test import Client

from tests.support.fake_admin import OTHER, STEPS, TXN, FakeCluster, node, status, transaction
from txstore.errors import NotFound, Unavailable
from txstore.protocol.requests import TraceStep, TxnSummaryPage

PAGES = ["/admin/cluster/", "/admin/transactions/", f"/admin/transactions/{TXN}/"]
FRAGMENTS = ["/admin/cluster/live/", "/admin/transactions/live/"]

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def plain_static(settings: Any) -> None:
    settings.ALLOWED_HOSTS = ["testserver"]


def text_of(response: Any) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", response.content.decode()))


@pytest.mark.parametrize("path", ["/admin/", *PAGES])
def test_a_visitor_is_redirected_to_the_login(client: Client, cluster: FakeCluster, path: str) -> None:
    response = client.get(path, follow=True)
    assert response.redirect_chain[-1][0].startswith("/admin/login/?next=/admin/")
    assert cluster.calls == []


@pytest.mark.parametrize("path", PAGES)
def test_a_user_who_is_not_staff_sees_nothing(client: Client, cluster: FakeCluster, path: str) -> None:
    client.force_login(User.objects.create_user("guest"))
    assert client.get(path).status_code == 302
    assert cluster.calls == []


@pytest.mark.parametrize("path", FRAGMENTS)
def test_a_live_fragment_redirects_a_logged_out_page_to_the_login(
    client: Client, cluster: FakeCluster, path: str
) -> None:
    response = client.get(path)
    assert (response.status_code, response.headers["HX-Redirect"]) == (401, "/admin/login/")
    assert cluster.calls == []


@pytest.mark.parametrize("path", [*PAGES, *FRAGMENTS])
def test_pages_refuse_post(admin_client: Client, cluster: FakeCluster, path: str) -> None:
    assert admin_client.post(path).status_code == 405
    assert cluster.calls == []


def test_the_root_and_the_admin_lead_to_the_cluster_page(admin_client: Client, cluster: FakeCluster) -> None:
    response = admin_client.get("/", follow=True)
    assert [path for path, _ in response.redirect_chain] == ["/admin/", "/admin/cluster/"]


def test_the_navigation_begins_with_the_pages_of_the_store(admin_client: Client, cluster: FakeCluster) -> None:
    text = admin_client.get("/admin/cluster/").content.decode()
    menu = text.partition('id="nav-sidebar-apps"')[2].partition("openUserLinks")[0]  # the user's links follow
    links = re.findall(r'<a href="(/admin/[a-z/]*)"', menu)
    assert links[:2] == ["/admin/cluster/", "/admin/txstore/operation/"]
    assert len(links) == len(set(links))
    assert "/admin/transactions/" in links
    assert "/admin/auth/user/" in links


@pytest.mark.parametrize("path", PAGES)
def test_nothing_is_loaded_from_another_host(admin_client: Client, cluster: FakeCluster, path: str) -> None:
    text = admin_client.get(path).content.decode()
    assert re.findall(r'(?:src|href)="(?:https?:)?//[^"]*"', text) == []


def test_the_cluster_page_shows_nodes_groups_and_rates(admin_client: Client, cluster: FakeCluster) -> None:
    text = text_of(admin_client.get("/admin/cluster/"))
    for expected in ("n1", "n3", "c1", "s1", "ballot 3.n1", "term 7", "Transactions a second", "In doubt", "in step"):
        assert expected in text
    assert "has not answered" not in text
    assert "Nothing has changed since the nodes started." in text


def test_the_cluster_page_reports_a_silent_node_and_a_silent_cluster(
    admin_client: Client, cluster: FakeCluster
) -> None:
    cluster.responses["status"] = status(nodes=[node(1), node(2, up=False), node(3)])
    assert "n2 has not answered since" in text_of(admin_client.get("/admin/cluster/live/"))
    cluster.responses["status"] = Unavailable("no node answers: refused")
    text = text_of(admin_client.get("/admin/cluster/live/"))
    assert "The cluster has not answered since" in text
    assert "no node answers: refused" in text
    assert "The last known state is shown below." in text


def test_the_page_says_when_the_cluster_is_not_bootstrapped_yet(admin_client: Client, cluster: FakeCluster) -> None:
    cluster.responses["status"] = status(nodes=[], groups=[])
    assert "not bootstrapped yet" in text_of(admin_client.get("/admin/cluster/"))


def test_the_list_applies_the_filter_and_links_to_the_next_page(admin_client: Client, cluster: FakeCluster) -> None:
    one = transaction(state="aborted", cause="was <wounded>")
    cluster.responses["transactions"] = TxnSummaryPage([one], f"17.{TXN}", {1: 5}, [3])
    response = admin_client.get("/admin/transactions/?filter=aborted")
    assert cluster.calls == [("transactions", ("aborted", 25, ""))]
    text = response.content.decode()
    assert "was &lt;wounded&gt;" in text
    assert f'href="/admin/transactions/{TXN}/"' in text
    assert f"?filter=aborted&amp;after=17.{TXN}" in text
    assert "n3 did not answer" in text_of(response)


def test_only_the_first_page_of_a_list_refreshes_itself(admin_client: Client, cluster: FakeCluster) -> None:
    assert b"transactions/live/?filter=slow" in admin_client.get("/admin/transactions/?filter=slow").content
    assert b"transactions/live/" not in admin_client.get(f"/admin/transactions/?after=17.{TXN}").content


def test_an_unknown_filter_shows_the_newest_transactions(admin_client: Client, cluster: FakeCluster) -> None:
    admin_client.get("/admin/transactions/?filter=fastest")
    assert cluster.calls == [("transactions", ("newest", 25, ""))]


def test_an_id_is_looked_up(admin_client: Client, cluster: FakeCluster) -> None:
    response = admin_client.get(f"/admin/transactions/?id=+{TXN}+")
    assert response.headers["Location"] == f"/admin/transactions/{TXN}/"
    for text in ("a/b", "..", "?", "%00", "x" * 500):
        assert admin_client.get("/admin/transactions/", {"id": text}, follow=True).status_code in (200, 404)


def test_the_transaction_page_shows_all_details(admin_client: Client, cluster: FakeCluster) -> None:
    trace = cluster.responses["trace"]
    trace.transaction = transaction()
    trace.steps = STEPS
    response = admin_client.get(f"/admin/transactions/{TXN}/")
    text = text_of(response)
    for expected in (
        "UPDATE t SET x = $1",
        "1 parameter: integer. Their values are not kept.",
        "by c1 in ballot 3.n1, slot 12",
        "yes (term 4, slot 99)",
        "waits for a lock",
    ):
        assert expected in text
    assert f'href="/admin/transactions/{OTHER}/"' in response.content.decode()


def test_the_page_of_a_victim_shows_the_deadlock(admin_client: Client, cluster: FakeCluster) -> None:
    waits = [{"waiter": TXN, "behind": OTHER, "statement": "DELETE FROM a"}, {"waiter": OTHER, "behind": TXN}]
    cluster.responses["trace"].steps = [TraceStep(1, 1, "", "deadlock", each | {"lock": "table a"}) for each in waits]
    text = text_of(admin_client.get(f"/admin/transactions/{TXN}/"))
    assert f"{TXN} (this one) waited for table a behind {OTHER} DELETE FROM a {OTHER} waited" in text


def test_the_page_says_when_no_node_remembers_a_transaction(admin_client: Client, cluster: FakeCluster) -> None:
    text = text_of(admin_client.get(f"/admin/transactions/{TXN}/"))
    assert "No node remembers a step of it. They remember everything since 2023-11-14 22:13:20.000 UTC" in text


def test_an_unknown_transaction_is_not_found(admin_client: Client, cluster: FakeCluster) -> None:
    cluster.responses["trace"] = NotFound("no such transaction")
    response = admin_client.get("/admin/transactions/nonsense/")
    assert (response.status_code, "There is no such transaction." in text_of(response)) == (404, True)


@pytest.mark.parametrize("path", PAGES)
def test_every_page_reports_an_unreachable_cluster(admin_client: Client, cluster: FakeCluster, path: str) -> None:
    for method in cluster.responses:
        cluster.responses[method] = Unavailable("no node answers: refused")
    response = admin_client.get(path)
    assert response.status_code == 200
    assert "no node answers: refused" in text_of(response)
