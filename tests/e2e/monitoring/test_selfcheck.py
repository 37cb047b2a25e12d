"""Tests `manage.py selfcheck` on a real cluster, and its verdicts in the admin."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from playwright.sync_api import Browser, expect

from monitoring.checks.states import HealthState
from monitoring.selfcheck.run import SelfCheckOptions, WorkloadResult, run
from tests.support.browser import Window
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.mutants import copy_with
from tests.support.rest import ApiClient
from tests.support.waiting import TIMEOUT_S
from tests.support.web import WebServer
from txstore.config.data_dir import DataDir, Topology

RUNS = 8

INSERT_RESULTS = """
from uuid import uuid4
from django.utils import timezone
from monitoring.models import HealthEvent, SelfCheck, CheckState
from monitoring.selfcheck.checker.dependencies import check
from monitoring.selfcheck.run import WorkloadResult
from monitoring.selfcheck.results import save
from tests.monitoring.selfcheck.histories import history
SelfCheck.objects.filter(run__startswith="sample").delete()
for model in (HealthEvent, CheckState):
    model.objects.all().delete()
anomaly, = check(history("l x [], a y 1", "l y [], a x 1", "l x [1], l y [1]")).anomalies
good = WorkloadResult("list-append", "ok", "no anomaly", 40)
bad = WorkloadResult("list-append", "fail", "G2-item", 3, 0, 0, [str(anomaly)])
not_run = WorkloadResult("bank", "unknown", "was not carried out: no node answers: 127.0.0.1:7101: refused")
for findings in [good], [bad], [good, not_run], [bad]:
    save(findings, timezone.now(), 10000, f"sample {uuid4()}")
print(SelfCheck.objects.filter(state="fail").first().pk)
"""


def run_failing(data_dir: Path, *options: str) -> tuple[int, str]:
    """Returns (exit status, standard error) of a run that should fail."""
    command = [sys.executable, str(ROOT / "manage.py"), "selfcheck", *options]
    environment = {"TXSTORE_HOME": str(data_dir), "PATH": "/usr/bin:/bin"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert "Traceback" not in result.stderr
    return result.returncode, result.stderr


class SelfCheckOutput(NamedTuple):
    """Holds a run's output, and the state of the health check afterwards."""

    text: str
    health: dict[str, Any]


@pytest.fixture(scope="module")
def output(web: WebServer) -> SelfCheckOutput:
    """Runs one self-check, whose verdicts stay in the database."""
    text = web.manage("selfcheck", "--seconds", "3", "--clients", "2")
    status, _, health = ApiClient(web.address, web.token).request("GET", "/api/v1/health")
    assert status == 200
    return SelfCheckOutput(text, next(each for each in health["checks"] if each["check"] == "self_check"))


def test_it_reports_each_workload_and_drops_its_tables(
    output: SelfCheckOutput, web: WebServer, local_cluster: LocalCluster
) -> None:
    assert output.text.count("no anomaly") == 9
    assert output.text.rstrip().endswith("The clients' history is strictly serializable.")
    with local_cluster.client() as client:
        assert [table.name for table in client.tables() if table.name.startswith("txstore_selfcheck_")] == []
    assert (output.health["state"], output.health["enabled"], len(output.health["subjects"])) == ("ok", False, 9)
    verdicts = json.loads(
        web.manage("shell", "-v", "0", "-c", "import json; from monitoring.models import SelfCheck;"
                   "print(json.dumps(list(SelfCheck.objects.exclude(run__startswith='sample')"
                   ".values_list('workload', 'state', 'happened'))))")
    )  # fmt: skip
    assert len(verdicts) == 9
    assert all(state == "ok" and happened > 0 for _, state, happened in verdicts)


@pytest.mark.long
def test_invalid_options_are_refused_before_anything_is_done(local_cluster: LocalCluster) -> None:
    for options, message in (
        (["--workloads", "elle"], "no workload is called 'elle'"),
        (["--seconds", "0"], "seconds must be above 0"),
        (["--clients", "99"], "from 1 to 32"),
    ):
        status, output = run_failing(local_cluster.directory, *options)
        assert status == 2
        assert message in output
        assert "Nothing was done" in output


@pytest.mark.long
def test_an_unreachable_cluster_is_reported(tmp_path: Path) -> None:
    status, output = run_failing(tmp_path / "nowhere")
    assert (status, "No cluster answers" in output) == (2, True)
    data_dir = DataDir(tmp_path / "cluster")
    data_dir.create(Topology(1, 1, 1), {1: "127.0.0.1:1"})
    status, output = run_failing(data_dir.path)
    assert (status, "No cluster answers" in output) == (2, True)


@pytest.mark.long
@pytest.mark.usefixtures("output")
@pytest.mark.parametrize(("width", "theme"), [(1440, "light"), (390, "dark")])
def test_the_admin_shows_the_verdicts_and_the_cycle(web: WebServer, browser: Browser, width: int, theme: str) -> None:
    failed_id = web.manage("shell", "-v", "0", "-c", INSERT_RESULTS).strip()
    window = Window(browser, web.address, width, theme)
    window.log_in(web.password)
    window.open("/admin/monitoring/selfcheck/")
    expect(window.page.locator("#result_list").get_by_text("G2-item").first).to_be_visible()
    expect(window.page.locator("#result_list").get_by_text("no anomaly").first).to_be_visible()
    window.check_layout("selfchecks", widths=[width])
    window.open(f"/admin/monitoring/selfcheck/{failed_id}/change/")
    expect(window.page.get_by_text("T0 read [] of x, and T1 then appended 1")).to_be_visible()
    expect(window.page.locator("h1").get_by_text("List-append fail")).to_be_visible()
    window.check_layout("selfcheck", widths=[width])
    assert [window.clipped_texts() for _ in window.themes()] == [[], []]
    for name, message in (
        ("healthevent", "the anomaly that was found before stays"),
        ("checkstate", "nothing was judged"),
    ):
        window.open(f"/admin/monitoring/{name}/?check_name=self_check")
        expect(window.page.locator("#result_list").get_by_text(message).first).to_be_visible()
        assert [window.clipped_texts() for _ in window.themes()] == [[], []]
        window.check_layout(f"selfcheck-{name}s", widths=[width])
    assert (window.errors, window.external_urls) == ([], [])
    window.context.close()


@pytest.mark.alone  # a run lasts some seconds, so a busy machine tries fewer interleavings
@pytest.mark.parametrize(
    ("bug", "workloads"),
    [
        ("prefix-under-an-intention", ("predicate",)),
        ("snapshot-does-not-wait-for-those-in-flight", ("bank", "register")),
        ("shop-parent-not-locked", ("foreign-key",)),
        ("unique-index-takes-duplicates", ("unique",)),
    ],
)
def test_a_mutant_in_real_nodes_is_found(tmp_path: Path, bug: str, workloads: tuple[str, ...]) -> None:
    code = copy_with(bug, tmp_path / "code")
    with running_cluster(tmp_path / "cluster", code=code) as cluster, cluster.client() as client:
        found: list[WorkloadResult] = []
        for _ in range(RUNS):
            found = [
                each for each in run(client, SelfCheckOptions(4.0, 4, workloads)) if each.state == HealthState.FAIL
            ]
            if found:
                break
    assert found, f"{bug} was not found in {RUNS} runs"
    assert all(each.anomalies for each in found)
