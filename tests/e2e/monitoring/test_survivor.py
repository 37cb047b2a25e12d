"""One host whose two peers hang lets the operator in, shows what is wrong, and sends the alert."""

from __future__ import annotations

import time
from contextlib import suppress

import httpx
import pytest

from tests.support.admin import AdminClient
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, HOST, running_cluster
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from tests.support.webhook import webhook_server
from txstore.config.data_dir import DataDir, Host

PAGES = ("cluster/", "alerts/", "monitoring/checkstate/", "cluster/nodes/", "in-doubt/", "running/", "auth/user/")


class HostServer(WebServer):
    def status_of(self, path: str) -> int:
        with suppress(httpx.TransportError):
            return httpx.get(f"https://{self.address}{path}", verify=False, timeout=TIMEOUT_S).status_code
        return 0

    def _is_up(self) -> bool:
        return self.status_of("/healthz") == 200

    def admin(self) -> AdminClient:
        admin = AdminClient(self.address)
        admin._http.base_url = admin._http.headers["Referer"] = f"https://{self.address}"
        admin.log_in(self.password)
        return admin


@pytest.mark.long
def test_a_survivor_that_has_restarted_its_programs_shows_the_outage_and_reports_it(tmp_path):
    with running_cluster(tmp_path, DEFAULT_ELECTION_TIMEOUT, shards=2) as cluster, webhook_server() as receiver:
        data_dir = DataDir(tmp_path)
        port = int(data_dir.node_addresses()[0].rpartition(":")[2])
        sql = SqlServer(cluster)
        data_dir.host_file.write_text(Host(1, HOST, node_port=port, sql_port=sql.port).as_json())
        web = HostServer(cluster, TXSTORE_NOTIFY_URL=receiver.url)

        def reported() -> set[tuple[str, str]]:
            return {(each["check"], each["subject"]) for each in receiver.changes() if each["after"] == "fail"}

        try:
            web.start()
            with sql:  # /readyz goes through it
                eventually(lambda: web.status_of("/readyz") == 200)
                cluster.pause(2)
                cluster.pause(3)
                eventually(lambda: web.status_of("/readyz") == 503)
            web.stop()
            web.start()
            web.start_worker("--concurrency=8")
            web.start_beat()
            eventually(lambda: {("node_answers", "n2"), ("node_answers", "n3"), ("group_leader", "s0")} <= reported())
            admin = web.admin()
            assert "n2 has not answered" in admin.get("/admin/cluster/")
            for page in PAGES:
                began = time.monotonic()
                admin.get(f"/admin/{page}")
                print(f"{page} took {time.monotonic() - began:.1f} s")
        finally:
            cluster.resume(2)
            cluster.resume(3)
            web.stop()
        for program in ("web", "worker", "beat"):
            assert "Traceback" not in data_dir.log_file(program).read_text()
