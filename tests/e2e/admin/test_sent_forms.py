"""A form of the admin acts once, whichever host gets it again, and also while the store is down."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from tests.support.admin import AdminClient
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.other_host import other_host
from tests.support.web import WebServer

NEW_TOKEN = "/admin/knox/authtoken/add/"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "first", nodes=1, replicas=1, shards=1, restart_s=None) as started:
        yield started


@pytest.fixture
def hosts(cluster: LocalCluster, tmp_path: Path) -> Iterator[list[WebServer]]:
    first = WebServer(cluster)
    first.start()
    second = WebServer(other_host(cluster, tmp_path / "second"))
    second.start()
    yield [first, second]
    first.stop()
    second.stop()


@pytest.mark.long
def test_a_form_acts_once_on_all_hosts_and_may_be_sent_again_after_a_refusal(
    cluster: LocalCluster, hosts: list[WebServer]
) -> None:
    browser, other = (AdminClient(host.address) for host in hosts)
    browser.log_in(hosts[0].password)
    other.log_in(hosts[0].password)
    # These hosts share no sessions, so the second gets its own, with the first one's CSRF cookie.
    session = re.search(r"sessionid=\w+", other.cookie())[0]
    cookies = {hosts[0]: browser.cookie(), hosts[1]: re.sub(r"sessionid=\w+", session, browser.cookie())}

    def new_form() -> dict[str, str]:
        fields = re.findall(r'name="(csrfmiddlewaretoken|expiry_\d)"[^>]* value="([^"]+)"', browser.get(NEW_TOKEN))
        return dict(fields, user="1")

    def send(host: WebServer, form: dict[str, str]) -> int:
        url = f"http://{host.address}{NEW_TOKEN}"
        response = httpx.post(url, data=form, headers={"Cookie": cookies[host], "Referer": url}, timeout=60)
        assert response.headers.get("Location", url) == url
        return response.status_code

    form = new_form()
    with ThreadPoolExecutor() as pool:
        assert sorted(pool.map(send, hosts * 2, [form] * 4)) == [200, 302, 302, 302]
    assert send(hosts[1], new_form()) == 200

    unsent = new_form()
    cluster.stop(1)
    assert [send(hosts[0], form), send(hosts[0], unsent)] == [302, 503]
    cluster.start(1)
    cluster.wait_ready()
    browser.get("/admin/")
    assert [send(hosts[0], unsent), send(hosts[0], unsent)] == [200, 302]
