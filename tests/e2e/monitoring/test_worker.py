"""Celery's worker stops on its signal, whatever its tasks do."""

from __future__ import annotations

from tests.support.cluster import LocalCluster
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer


def test_a_task_that_never_ends_does_not_keep_the_worker_from_stopping(local_cluster: LocalCluster) -> None:
    server = WebServer(local_cluster)
    server.prepare()
    worker = server.start_worker("--include=tests.e2e.monitoring.slow_task")
    log = server.log.with_name("worker")
    try:
        eventually(lambda: "the task has begun" in log.read_text(), log.read_text)
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0
    finally:
        worker.kill()
    assert "stops without waiting for the end of tests.never_ends" in log.read_text()
