"""Logs in to the admin through nginx with TLS, configured as docs/how-to/install.md says."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Browser

from tests.support.browser import Window
from tests.support.cluster import HOST, ROOT, LocalCluster, free_ports
from tests.support.processes import die_with_parent
from tests.support.tiers import long
from tests.support.waiting import eventually
from tests.support.web import WebServer

CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout key.pem -out certificate.pem"


@contextmanager
def nginx(folder: Path, port: int, upstream: str, sets_headers: bool) -> Iterator[None]:
    subprocess.run(CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
    (server,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/how-to/install.md").read_text(), re.S)
    server = server.replace("443", f"{HOST}:{port}").replace("127.0.0.1:8000", upstream)
    server = server.replace("/etc/ssl/txstore", str(folder))
    if not sets_headers:
        server = re.sub("proxy_set_header.*", "", server)
    config = folder / "nginx.conf"
    config.write_text(f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {server} }}")
    with subprocess.Popen(
        [*die_with_parent(), "/usr/sbin/nginx", "-e", "stderr", "-p", folder, "-c", config]
    ) as process:
        try:
            eventually(lambda: (folder / "pid").exists() or process.poll() is not None)
            yield
        finally:
            process.kill()


@pytest.mark.parametrize("reported_by", ["headers", long("public URL")])
def test_the_log_in_works_and_its_cookies_are_secure(
    local_cluster: LocalCluster, browser: Browser, tmp_path: Path, reported_by: str
) -> None:
    (port,) = free_ports(1)
    public_url = "" if reported_by == "headers" else f"https://localhost:{port}"
    web = WebServer(local_cluster, TXSTORE_PROXIES="1", TXSTORE_PUBLIC_URL=public_url)
    with ExitStack() as stack:
        stack.callback(web.stop)
        web.start()
        stack.enter_context(nginx(tmp_path, port, web.address, reported_by == "headers"))
        window = Window(browser, f"localhost:{port}", 1440, "light", scheme="https")
        stack.callback(window.context.close)
        window.log_in(web.password)
        cookies = {each["name"]: each for each in window.context.cookies()}
        assert "sessionid" in cookies
        assert [name for name, each in cookies.items() if not each["secure"]] == []
        assert (window.errors, window.external_urls) == ([], [])
        forged = {"Origin": "https://attacker.example", "X-CSRFToken": cookies["csrftoken"]["value"]}
        assert window.context.request.post("/admin/logout/", headers=forged).status == 403
