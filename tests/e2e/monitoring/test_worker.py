"""Celery's worker stops on its signal, whatever its tasks do."""

from __future__ import annotations

import pytest

from tests.support.cluster import LocalCluster
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer


@pytest.mark.parametrize(
    ("module", "obstacle"), [("slow_task", "tests.never_ends"), long("slow_shutdown", "Celery's shutdown")]
)
def test_nothing_keeps_the_worker_from_stopping(local_cluster: LocalCluster, module: str, obstacle: str) -> None:
    server = WebServer(local_cluster)
    server.prepare()
    log = server.log.with_name("worker")
    log.unlink(missing_ok=True)  # other tests share the cluster's directory
    worker = server.start_worker(f"--include=tests.e2e.monitoring.{module}")
    try:
        eventually(lambda: "the obstacle is in place" in log.read_text(), log.read_text)
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0
    finally:
        worker.kill()
    assert f"stops without waiting for the end of {obstacle}" in log.read_text()
