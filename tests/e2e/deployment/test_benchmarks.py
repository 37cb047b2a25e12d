"""Tests the benchmark's verdicts, its refusal of in-memory disks, and the durability of its baseline."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from benchmarks import applications, loadgen, machine, pairs, postgres, report
from benchmarks.__main__ import METRICS, SUBJECTS
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.smoke


def points(subject: str, rates: dict[int, list[float]]) -> list[dict[str, object]]:
    return [
        {"subject": subject, "clients": count, "per_second": rate, "p50_ms": 1.0, "p99_ms": 2.0}
        for count, each in rates.items()
        for rate in each
    ]


def paired(subject: str, baseline: str, rates: list[tuple[float, float]]) -> list[dict[str, Any]]:
    return [{"subject": subject, "peer": baseline, "clients": (64, 8), "per_second": rate} for rate in rates]


def test_each_side_runs_at_the_number_of_clients_where_its_median_is_best() -> None:
    measured = points(report.PG_2PC, {8: [90, 100, 500], 16: [80, 80, 80]})
    measured += points("txstore-1", {16: [120, 120, 120], 64: [10, 200, 210]})
    rates = report.medians(measured)
    assert (report.best(rates[report.PG_2PC]), report.best(rates["txstore-1"])) == ((8, 100), (64, 200))
    assert "2.00" in report.table(measured, rates)


def test_the_ratio_compares_the_means_and_has_a_standard_error() -> None:
    assert report.ratio([(200, 100), (100, 50), (50, 25)]) == (2.0, 0.0)  # the machine's speed cancels out
    value, error = report.ratio([(110, 100), (90, 100)] * 8)
    assert (value, round(error, 4)) == (1.0, 0.0258)  # 10 / 100 / sqrt(15)
    assert report.ratio([(5, 0)]) == (0.0, 0.0)


def test_each_limit_is_checked_and_a_miss_is_reported() -> None:
    assert {(target.subject, target.baseline): target.threshold for target in report.RATIO_TARGETS} == {
        ("txstore-1", "postgres-2pc"): 2.0,
        ("txstore-3", "postgres-2pc"): 2.0,
        ("rest-txstore", "rest-2pc"): 1.2,
        ("contended-1", "contended-postgres"): 0.5,
        ("contended-3", "contended-postgres"): 0.2,
        ("atomic-3", "atomic-2pc"): 0.5,
        ("sql-transfers", "standby-transfers"): 0.6,
    }
    for target in report.RATIO_TARGETS:
        for rate, met in ((100 * target.threshold, True), (100 * target.threshold - 0.1, False)):
            (verdict,) = report.verdicts(paired(target.subject, target.baseline, [(rate, 100.0)] * 3), [])
            assert verdict["met"] == met, target
            assert f"{rate:.0f}/s with 64 clients over 100/s with 8" in verdict["words"]


def test_the_cpu_time_of_the_resting_side_is_deducted() -> None:
    assert pairs.WindowResult(transfers=90, seconds=1.0, resting=0.1, failures={}).per_second == 100


def test_a_figure_is_evaluated_by_its_worst_round() -> None:
    targets = {(target.subject, target.metric): target.threshold for target in report.LIMIT_TARGETS}
    assert targets == {
        ("nodes", "first_s"): 5, ("nodes", "again_s"): 5, ("up", "nodes_mb"): 300, ("up", "all_mb"): 600,
        ("up", "all_cpu_percent"): 6, ("up", "reported_s"): 15, ("shop", "tpcb_simple"): 0.25,
        ("growth", "late_statement"): 1.5, ("growth", "late_table"): 1.5, ("growth", "disk"): 1.5,
        ("up", "cpu_percent"): 5, ("up", "ready_s"): 12, ("shop", "latency"): 1.9, ("shop", "tpcb_failed"): 0,
        ("shop", "mix"): 0.5, ("shop", "select_simple"): 0.15, ("shop", "select_prepared"): 0.15,
        ("loading", "load_s"): 5, ("loading", "revenue_s"): 2, ("connections", "idle_kb"): 100,
        ("shop", "report"): 3, ("shop", "bulk_create"): 2, ("shop", "pgbench_init"): 8,
        ("large-tables", "first_ratio"): 5, ("large-tables", "repeated_ratio"): 3,
        ("pretix", "repeated_median"): 3, ("pretix", "failed"): 0, ("pretix", "plan_hits"): 99,
        ("pretix", "rows_within"): 98, ("wagtail", "failed"): 0, ("wagtail", "plan_hits"): 99,
        ("wagtail", "rows_within"): 98, ("shapes", "mean"): 3, ("shapes", "worst"): 10, ("shapes", "rows_within"): 100,
        ("shapes", "failed"): 0, ("bulk-writes", "stall_s"): 1,
    }  # fmt: skip
    for (subject, figure), target in targets.items():
        blank = {other: limit for (of, other), limit in targets.items() if of == subject}
        minima = ("mix", "select_simple", "select_prepared", "tpcb_simple", "plan_hits", "rows_within")
        worse = -0.1 if figure in minima else 0.1
        for worst, met in ((target, True), (target + worse, False)):
            rounds = [{"subject": subject, **blank, figure: value} for value in (target - worse, worst, target)]
            found = {verdict["figure"]: verdict["met"] for verdict in report.verdicts([], rounds)}
            assert found == {**dict.fromkeys(blank, True), figure: met}


def test_a_limit_without_measurements_has_no_verdict() -> None:
    assert report.verdicts([], []) == []


def smoke_run(result: Path, *options: str) -> tuple[dict[str, Any], str]:
    """Runs too briefly to measure speed, and only checks that each figure comes from a real run."""
    small = ["--rounds", "1", "--rows", "200", "--clients", "2", "--seconds", "0.5", "--window", "0.5"]
    small += ["--idle-seconds", "0.5", "--cpu-seconds", "0.5", "--no-assert", "--json", str(result)]
    command = [sys.executable, "-m", "benchmarks", *small, *options]
    process = subprocess.run(command, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr
    saved = json.loads(result.read_text())
    assert not [point for point in saved["points"] if point["failures"] or not point["transfers"]]
    assert all(verdict["words"] in process.stdout for verdict in saved["verdicts"])
    return saved, process.stdout


@pytest.mark.alone
@pytest.mark.parametrize("part", range(4))
def test_every_subject_runs_and_its_result_is_kept(tmp_path: Path, part: int) -> None:
    subjects = sorted(SUBJECTS)[part::4]
    saved, _ = smoke_run(tmp_path / "bench.json", "--pairs", "0", "--only", *subjects)
    assert {point["subject"] for point in saved["points"]} == set(subjects)


@pytest.mark.alone
def test_figures_of_a_cluster_are_kept(tmp_path: Path) -> None:
    few_shapes = ["--kinds", "small subquery|duplicate|rollback", "--runs", "1"]
    only = ["--bulk-rows", "2000", "--only", "shapes", "bulk-writes", *METRICS]
    saved, output = smoke_run(tmp_path / "bench.json", "--pairs", "0", *few_shapes, *only)
    assert "There were 0 failures or differences." in output
    assert output.index("| pgbench TPC-B, prepared") < output.index("round 1"), "the shop comes first"
    assert len(saved["verdicts"]) == sum(target.subject not in applications.NAMES for target in report.LIMIT_TARGETS)
    (up,) = [figure for figure in saved["figures"] if figure["subject"] == "up"]
    assert set(up["mb"]) == {"supervisor", "n1", "n2", "n3", "web", "pgwire", "backups", "worker", "beat"}
    assert all(mb > 5 for mb in up["mb"].values())


@pytest.mark.alone
def test_a_subject_is_compared_with_its_baseline(tmp_path: Path) -> None:
    saved, output = smoke_run(tmp_path / "bench.json", "--pairs", "2", "--only", "contended-1", report.PG_HOT)
    assert [(pair["subject"], pair["peer"]) for pair in saved["pairs"]] == [("contended-1", report.PG_HOT)] * 2
    assert all(side["transfers"] and not side["failures"] for pair in saved["pairs"] for side in pair["windows"])
    (verdict,) = saved["verdicts"]
    assert verdict["value"] == round(report.ratio([tuple(pair["per_second"]) for pair in saved["pairs"]])[0], 3)
    assert f"beside {report.PG_HOT}" in output


def test_a_file_system_in_memory_is_refused() -> None:
    assert machine.file_system(Path("/dev/shm"))[0] in machine.MEMORY_FILE_SYSTEMS
    with pytest.raises(SystemExit, match="real file system"):
        machine.require_disk(Path("/dev/shm"))


@pytest.mark.alone
def test_the_baseline_moves_money_durably_and_loses_none() -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        Path(directory).chmod(0o755)  # for the user that PostgreSQL runs as
        servers = postgres.TwoPhaseSubject(Path(directory))
        try:
            servers.start()
            servers.load(100, 1000)
            point = loadgen.measure(servers.arguments(), 2, 100, 0.5)
            assert point.transfers > 0
            assert point.failures == {}
            assert servers.total() == 100 * 1000
            assert all(server["fsync"] == "on" for server in servers.facts()["servers"])
        finally:
            servers.stop()


@pytest.mark.alone
def test_the_cost_of_a_call_is_measured_in_both_forms() -> None:
    command = [sys.executable, "-m", "benchmarks.client", "--threads", "1,4", "--seconds", "0.3"]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=TIMEOUT_S).stdout.splitlines()
    assert [line.split()[:2] for line in output] == [
        [form, width] for form in ("blocking", "awaited") for width in ("1:", "4:")
    ]
    assert all(0 < float(line.split()[2]) < 100_000 for line in output)
