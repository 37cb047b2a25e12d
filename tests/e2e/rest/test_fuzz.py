"""Checks that every valid or invalid request gets a response that the OpenAPI document describes, and no crash."""

from __future__ import annotations

import contextlib
import http.client
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from tests.support.admin import AdminClient
from tests.support.cluster import ROOT, LocalCluster
from tests.support.logs import log_errors
from tests.support.rest import ApiClient
from tests.support.urls import all_paths
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer

pytestmark = [pytest.mark.long, pytest.mark.fuzz]

VALUES = [
    "", "0", "1", "-1", "1.5", "9" * 30, "x" * 3_000, "%00", "%FF%FE", "%ED%A0%80", "%F0%9F%98%80", "%2e%2e%2f", "[]",
]  # fmt: skip
PARAMETERS = [  # our libraries and Django's admin read these
    "lang", "version", "format", "script", "next", "id", "filter", "after", "successor", "s", "extended",
    "p", "q", "o", "e", "all", "_popup", "_to_field", "_changelist_filters", "_facets", "id__in", "id__exact",
    "id__isnull", "state", "check_name", "at__gte", "date_joined__year", "user__id__exact", "groups__id__exact",
    "term=x&app_label=knox&model_name=authtoken&field_name",
]  # fmt: skip
HEADERS = {
    "Accept": ["*/*", "application/yaml", "application/vnd.oai.openapi;version=x", "text/html;q=x", ",;", "\xff"],
    "Accept-Language": ["de", "x" * 600, "\xff"],
    "Accept-Encoding": ["gzip", "br;q=x", ""],
    "Authorization": ["Bearer x", "Basic x", "\xff"],
    "Content-Type": ["application/json; charset=x", "multipart/form-data", "x"],
    "If-Modified-Since": ["x", "Mon, 99 Jan 99999 00:00:00 GMT"],
    "If-None-Match": ["x", '"'],
    "Range": ["bytes=0-1", "bytes=9-1", "bytes=x"],
    "X-Forwarded-For": ["x", "1.2.3.4, ::1"],
}
# for each operation of the API, and in all
EXAMPLES = 10
PAGES = 500


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(local_cluster)
    try:
        server.start()
        server.start_worker()
        yield server
    finally:
        server.stop()


def fuzz(web: WebServer, folder: Path, seed: int) -> subprocess.CompletedProcess[str]:
    """Runs schemathesis in `folder`, with the document that the server publishes."""
    settings = ROOT / "tests" / "e2e" / "fuzz" / "schemathesis.toml"
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", str(settings), "run"]
    command += [f"http://{web.address}/api/schema/", "--header", f"Authorization: Bearer {web.token}"]
    command += ["--checks", "all", "--seed", str(seed), "--max-examples", str(EXAMPLES), "--no-color"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


def test_every_answer_is_one_that_the_document_describes(
    web: WebServer, local_cluster: LocalCluster, tmp_path: Path, seed: int
) -> None:
    api = ApiClient(web.address, web.token)
    columns = "b BIGINT NOT NULL CHECK (b >= 0), n TEXT, d DOUBLE PRECISION, y BYTEA, u UUID"
    create = f"CREATE TABLE fuzzed (id BIGINT PRIMARY KEY, {columns}, z TIMESTAMPTZ DEFAULT now())"
    assert api.transact((create, [])).status == 200
    run = fuzz(web, tmp_path, seed)
    assert run.returncode == 0, run.stdout[-20_000:] + run.stderr[-5_000:]
    # schemathesis leaves out the address of the document itself.
    described = sum(map(len, api.request("GET", "/api/schema/").body["paths"].values())) - 1
    assert f"Tested: {described}\n" in run.stdout, run.stdout[-5_000:]
    assert log_errors(local_cluster.directory) == []
    assert api.request("GET", "/api/v1/tables/fuzzed").status == 200
    eventually(lambda: api.request("GET", "/api/v1/cluster").body["in_doubt"]["count"] == 0)


def random_requests(rng: Random) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields pages with unexpected values in the parameters and headers that their libraries read."""
    pages = [path for path in all_paths() if not path.startswith("/api/v1/")]
    for _ in range(PAGES):
        path = rng.choice([*pages, "/static/", "/docs/", "/api/"]) + rng.choice(["", "", "", *VALUES])
        query = "&".join(f"{rng.choice(PARAMETERS)}={rng.choice(VALUES)}" for _ in range(rng.randrange(3)))
        headers = {name: rng.choice(values) for name, values in HEADERS.items() if rng.random() < 0.2}
        yield f"{path}?{query}", headers


def test_no_page_fails_whatever_its_address_and_headers_say(
    web: WebServer, local_cluster: LocalCluster, seed: int
) -> None:
    """Each page is requested anonymously and as a superuser."""
    staff = AdminClient(web.address)
    staff.log_in(web.password)
    for address, headers in random_requests(Random(seed)):
        for cookie in ("", staff.cookie()):
            connection = http.client.HTTPConnection(web.address, timeout=TIMEOUT_S)
            with contextlib.closing(connection):
                connection.request("GET", address, headers={"Cookie": cookie, **headers})
                status = connection.getresponse().status
            assert status < 500 or status == 503, (status, address, headers)
    assert log_errors(local_cluster.directory) == []
