"""On a host, the web server and the SQL server speak only TLS, and follow their certificate."""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Iterator
from typing import Any

import httpx
import psycopg
import pytest

from monitoring.server.launcher import up
from monitoring.server.worker import probes
from tests.support.cluster import HOST, running_cluster
from tests.support.rest import LONGEST_TIMEOUT_MS
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S
from tests.support.web import WebServer
from txstore.config import tls
from txstore.config.data_dir import DataDir

pytestmark = pytest.mark.smoke


class HttpsServer(WebServer):
    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])

    def _is_up(self) -> bool:
        return not up.not_ready_reason(self.port, TIMEOUT_S, tls.client_context(self._data_dir, {}))


Servers = tuple[DataDir, HttpsServer, SqlServer]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with running_cluster(tmp_path_factory.mktemp("tls"), nodes=1, shards=1, replicas=1) as cluster:
        data_dir = DataDir(cluster.directory)
        web = HttpsServer(cluster)
        port = int(cluster.addresses[1].rpartition(":")[2])
        sql = SqlServer(cluster)
        data_dir.host_file.write_text(json.dumps({"node": 1, "address": HOST, "node_port": port, "sql_port": sql.port}))
        with sql:
            try:
                web.start()
                yield data_dir, web, sql
            finally:
                web.stop()


def test_a_large_request_and_its_answer_pass_through_https(servers: Servers) -> None:
    data_dir, web, _ = servers
    verify = ssl.create_default_context(cafile=data_dir.ca_file)
    verify.verify_flags |= ssl.VERIFY_X509_STRICT
    # The kernel cannot take this answer at once, so the server must pause writing, and resume for the next one.
    statement = {"sql": "SELECT repeat($1::text, 12)", "params": ["x" * 500_000]}
    body = {"statements": [statement], "timeout_ms": LONGEST_TIMEOUT_MS}
    with httpx.Client(base_url=f"https://{web.address}", verify=verify, timeout=TIMEOUT_S, trust_env=False) as client:
        response = client.post("/api/v1/transactions", json=body, headers={"Authorization": f"Bearer {web.token}"})
        assert response.json()["results"][0]["rows"] == [["x" * 6_000_000]]
        assert "Secure" in client.get("/admin/login/").headers["set-cookie"]


def test_a_client_that_reads_late_gets_all_of_a_large_result(servers: Servers) -> None:
    data_dir, _, sql = servers
    with sql.connect(**tls.libpq_options(data_dir, {})) as session:
        rows = session.cursor().stream("SELECT n, repeat('x', 100000) FROM generate_series(1, 100) AS n")
        first = next(rows)
        time.sleep(0.5)  # the rest fills the kernel's buffers, so the server must pause writing
        assert [first, *rows] == [(n, "x" * 100_000) for n in range(1, 101)]


def test_plain_text_is_refused_with_advice(servers: Servers) -> None:
    _, web, sql = servers
    assert "use https://" in httpx.get(f"http://{web.address}/healthz", timeout=TIMEOUT_S, trust_env=False).text
    with pytest.raises(psycopg.OperationalError, match="connections must use TLS"):
        sql.connect(sslmode="disable")


@pytest.mark.long
def test_a_handshake_that_stalls_is_closed(servers: Servers) -> None:
    with socket.create_connection((HOST, servers[1].port), TIMEOUT_S) as stalled:
        stalled.sendall(b"\x16\x03\x01")
        assert stalled.recv(1) == b""


def test_a_renewed_certificate_is_served_at_once_and_open_sessions_go_on(servers: Servers) -> None:
    data_dir, web, sql = servers
    with sql.connect(**tls.libpq_options(data_dir, {})) as session:
        data_dir.host_file.write_text(json.dumps(json.loads(data_dir.host_file.read_text()) | {"names": ["db.test"]}))
        data_dir.renew_certificates()
        assert ssl.get_server_certificate((HOST, web.port)) in data_dir.server_certificate_file.read_text()
        sql.connect(host="db.test", hostaddr=HOST, channel_binding="require", **tls.libpq_options(data_dir, {})).close()
        assert session.execute("SELECT 1").fetchall() == [(1,)]


def test_the_probes_refuse_the_servers_of_another_authority(
    servers: Servers, settings: Any, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "TIMEOUT_S", int(TIMEOUT_S))
    data_dir, web, sql = servers
    settings.DATA_DIR = other = DataDir(tmp_path)
    other.host_file.write_text(data_dir.host_file.read_text())
    other.create_certificates()
    for url in (f"https://{web.address}", f"postgresql://{HOST}:{sql.port}"):
        assert "certificate verify failed" in probes._probe(url, "password").error
