"""Checks that every valid or invalid request gets a response that the OpenAPI document describes, and no crash.

TXSTORE_FUZZ_S sets the duration in seconds (25 by default). Longer runs find more.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.addresses import addresses
from tests.e2e.admin import AdminDoor
from tests.e2e.cluster import ROOT, LocalCluster
from tests.e2e.logs import faults
from tests.e2e.rest import Door
from tests.e2e.test_supervisor import eventually
from tests.e2e.web import WebServer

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
SECONDS = int(os.environ.get("TXSTORE_FUZZ_S", "25"))


@pytest.fixture(scope="module")
def web(local_cluster: LocalCluster) -> Iterator[WebServer]:
    server = WebServer(local_cluster)
    try:
        server.start()
        server.start_worker()
        yield server
    finally:
        server.stop()


def fuzz(web: WebServer, folder: Path, seconds: int) -> subprocess.CompletedProcess[str]:
    """Runs schemathesis in `folder`, with the document that the server publishes."""
    settings = ROOT / "tests" / "e2e" / "fuzz" / "schemathesis.toml"
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", str(settings), "run"]
    command += [f"http://{web.address}/api/schema/", "--header", f"Authorization: Bearer {web.token}"]
    command += ["--checks", "all", "--max-time", str(seconds), "--no-color"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=seconds + 120)


@pytest.mark.timeout(SECONDS + 240)
def test_every_answer_is_one_that_the_document_describes(
    web: WebServer, local_cluster: LocalCluster, tmp_path: Path
) -> None:
    door = Door(web.address, web.token)
    columns = "b BIGINT NOT NULL CHECK (b >= 0), n TEXT, d DOUBLE PRECISION, y BYTEA, u UUID"
    create = f"CREATE TABLE fuzzed (id BIGINT PRIMARY KEY, {columns}, z TIMESTAMPTZ DEFAULT now())"
    assert door.transact((create, [])).status == 200
    run = fuzz(web, tmp_path, SECONDS)
    assert run.returncode == 0, run.stdout[-20_000:] + run.stderr[-5_000:]
    # schemathesis leaves out the address of the document itself.
    described = sum(map(len, door.ask("GET", "/api/schema/").body["paths"].values())) - 1
    assert f"Tested: {described}\n" in run.stdout, run.stdout[-5_000:]
    assert faults(local_cluster.directory) == []
    assert door.ask("GET", "/api/v1/tables/fuzzed").status == 200
    eventually(lambda: door.ask("GET", "/api/v1/cluster").body["in_doubt"]["count"] == 0)


def addresses_to_try(seconds: float) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields pages with unexpected values in the parameters and headers that their libraries read."""
    rng, deadline = random.Random(), time.monotonic() + seconds
    pages = [path for path in addresses() if not path.startswith("/api/v1/")]
    while time.monotonic() < deadline:
        path = rng.choice([*pages, "/static/", "/docs/", "/api/"]) + rng.choice(["", "", "", *VALUES])
        query = "&".join(f"{rng.choice(PARAMETERS)}={rng.choice(VALUES)}" for _ in range(rng.randrange(3)))
        headers = {name: rng.choice(values) for name, values in HEADERS.items() if rng.random() < 0.2}
        yield f"{path}?{query}", headers


@pytest.mark.timeout(SECONDS + 240)
def test_no_page_fails_whatever_its_address_and_headers_say(web: WebServer, local_cluster: LocalCluster) -> None:
    """Each page is requested anonymously and as a superuser."""
    staff = AdminDoor(web.address)
    staff.log_in(web.password)
    tried = 0
    for address, headers in addresses_to_try(SECONDS):
        for cookie in ("", staff.cookie()):
            line = http.client.HTTPConnection(web.address, timeout=30)
            with contextlib.closing(line):
                line.request("GET", address, headers={"Cookie": cookie, **headers})
                status = line.getresponse().status
            assert status < 500 or status == 503, (status, address, headers)
            tried += 1
    assert tried > SECONDS, "it asks more than once a second"
    assert faults(local_cluster.directory) == []


def test_a_traceback_in_a_log_is_found(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "nodes" / "n1").mkdir(parents=True)
    (tmp_path / "logs" / "web").write_text("a line\n")
    (tmp_path / "nodes" / "n1" / "log").write_text("INFO n1 listens\nTraceback (most recent call last):\n  File\n")
    assert faults(tmp_path) == ["nodes/n1/log: Traceback (most recent call last):"]
    (tmp_path / "nodes" / "n1" / "log").write_text("INFO n1 listens\n")
    assert faults(tmp_path) == []
