"""Celery and Prometheus raise the same alerts: each scenario goes through our checks and `promtool test rules`."""

from __future__ import annotations

import re
import subprocess
from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import pytest
import yaml

from monitoring.checks.base import MIB, Source, StatusPoll
from monitoring.checks.metric_rules import LockBlocking, MetricFacts
from monitoring.checks.rules import CHECKS
from monitoring.checks.states import SEVERITY, SubjectState, is_bad
from monitoring.export.collectors import status_samples
from monitoring.promql import Window
from nodes.metrics.definitions import METRICS
from tests.support.lint import ROOT
from tests.support.statuses import group, node, status
from tests.support.tiers import sampled
from txstore.protocol.samples import BUCKETS, Sample, sample, with_label

STEP_S = 5
STEPS = 80
FAULTY_STEPS = 25


@dataclass(frozen=True)
class Scenario:
    """Describes n2 and the group s1. The events of counters are per second."""

    up: bool = True
    leader: int | None = 1
    lag: int = 0
    stopped: str = ""
    compared_s: int = 10
    in_doubt_s: float = 0
    free_mib: int = 50_000
    refusal: str = ""
    ahead_ms: int = 0
    elections: float = 0
    blocking_s: float = 0
    commits: float = 300
    aborts: float = 20
    rollbacks: float = 0
    commit_s: float = 0.01
    kind: str = "write"  # of these commits, and of the failures
    failures: float = 0
    error: str = "unavailable"
    sync_s: float = 0.001
    sync_running_s: float = 0
    journal_mib: int = 20
    refused: float = 0

    def poll(self) -> StatusPoll:
        facts = {"free_bytes": self.free_mib * MIB, "refusal": self.refusal, "clock_ahead_ms": self.ahead_ms}
        nodes = [node(1), node(2, **facts) if self.up else node(2, up=False), node(3)]
        s1 = group("s1", self.leader, [2], {2: self.lag}, {2: self.stopped}) | {
            "compared_ago_ms": self.compared_s * 1_000
        }
        return StatusPoll(status(nodes, [s1], {"count": 1, "oldest_ms": int(self.in_doubt_s * 1_000)}))

    def gauges(self) -> list[Sample]:
        return [
            sample("txstore_node_ready", 1),
            sample("txstore_health_state", 0),
            sample("txstore_replica_is_stopped", bool(self.stopped), group="s1"),
            sample("txstore_in_doubt_oldest_seconds", self.in_doubt_s),
            sample("txstore_disk_free_bytes", self.free_mib * MIB),
            sample("txstore_disk_refuses_writes", bool(self.refusal)),
            sample("txstore_lock_blocking_seconds", self.blocking_s, table="accounts"),
            sample("txstore_journal_sync_running_seconds", self.sync_running_s),
            sample("txstore_journal_bytes", self.journal_mib * MIB),
        ]

    def rates(self) -> list[Sample]:
        found = [
            sample("txstore_replica_elections_won_total", self.elections, group="s1"),
            sample("txstore_aborts_total", self.aborts, cause="wounded"),
            sample("txstore_aborts_total", self.rollbacks, cause="rolled_back"),
            sample("txstore_transactions_total", self.commits, kind=self.kind, outcome="committed"),
            sample("txstore_transactions_total", self.failures, kind=self.kind, outcome=self.error),
            sample("txstore_transaction_duration_seconds_count", self.commits, kind=self.kind),
            sample("txstore_transaction_duration_seconds_sum", self.commits * self.commit_s, kind=self.kind),
            sample("txstore_transactions_total", 100, kind="read", outcome="committed"),
            sample("txstore_transactions_total", self.refused, kind="read", outcome="unavailable"),
        ]
        for le in [*map(str, BUCKETS), "+Inf"]:
            commits = self.commits * (self.commit_s <= float(le))
            found.append(sample("txstore_transaction_duration_seconds_bucket", commits, kind=self.kind, le=le))
            found.append(sample("txstore_journal_sync_duration_seconds_bucket", self.sync_s <= float(le), le=le))
        return found

    def scrapes(self) -> list[list[Sample]]:
        """Returns the scrapes of a healthy cluster that turns into this scenario."""
        totals = defaultdict[Any, float](float)
        found = []
        healthy = Scenario(kind=self.kind, error=self.error)
        for scenario in [healthy] * (STEPS - FAULTY_STEPS) + [self] * FAULTY_STEPS:
            for name, labels, rate in scenario.rates():
                totals[name, labels] += rate * STEP_S
            samples = [*scenario.gauges(), *(Sample(*series, total) for series, total in totals.items())]
            found.append([*with_label(samples, "node", "n2"), *status_samples(scenario.poll())])
        return found

    def readings(self) -> MetricFacts:
        scrapes = self.scrapes()

        def window(seconds: float) -> Window:
            steps = min(STEPS - 1, max(1, int(seconds) // STEP_S))
            return Window(scrapes[-1], scrapes[-1 - steps], steps * STEP_S)

        return MetricFacts(self.poll(), window)


BELOW_THRESHOLDS = Scenario(
    lag=999, in_doubt_s=9.9, free_mib=2_048, ahead_ms=499, blocking_s=2.9, aborts=28, journal_mib=255, refused=5
)
SCENARIOS = [
    (Scenario(), ""),
    (replace(BELOW_THRESHOLDS, commit_s=1, sync_s=0.25, elections=0.03, rollbacks=900), ""),
    (Scenario(commits=0, aborts=0), ""),
    (Scenario(commits=0.2, aborts=1, commit_s=9), ""),
    (Scenario(kind="interactive", failures=200, error="constraint"), ""),
    (Scenario(kind="interactive", failures=15), ""),
    (Scenario(up=False), "node_answers n2 fail"),
    (Scenario(leader=None), "group_leader s1 fail"),
    (Scenario(lag=1_000), "replica_lag n2 warn"),
    (Scenario(compared_s=300), "replica_lag n2 warn"),
    (Scenario(lag=10_000), "replica_lag n2 fail"),
    (Scenario(stopped="damaged"), "replica_lag n2 fail"),
    (Scenario(in_doubt_s=10), "in_doubt_age cluster warn"),
    (Scenario(in_doubt_s=60), "in_doubt_age cluster fail"),
    (Scenario(free_mib=2_047), "disk_space n2 warn"),
    (Scenario(free_mib=511), "disk_space n2 fail"),
    (Scenario(refusal="read-only"), "disk_space n2 fail"),
    (Scenario(ahead_ms=-500), "clock_difference n2 warn"),
    (Scenario(ahead_ms=10_000), "clock_difference n2 fail"),
    (Scenario(elections=0.05), "leader_changes cluster warn"),
    (Scenario(blocking_s=3), "lock_blocking cluster warn"),
    (Scenario(aborts=50), "aborts cluster warn"),
    (Scenario(aborts=3, commits=2), "aborts cluster warn"),
    (Scenario(commit_s=2), "commit_latency cluster warn"),
    (Scenario(kind="interactive", commit_s=2), "commit_latency cluster warn"),
    (Scenario(kind="interactive", commits=1, aborts=0, commit_s=9), "commit_latency cluster warn"),
    (Scenario(kind="read", aborts=0, commit_s=2), "commit_latency cluster warn"),
    (Scenario(kind="interactive", failures=16), "transactions_failed cluster warn"),
    (Scenario(failures=16, error="outcome_unknown"), "transactions_failed cluster warn"),
    (Scenario(failures=16, error="timed_out"), "transactions_failed cluster warn"),
    (Scenario(sync_s=0.3), "fsync_latency n2 warn"),
    (Scenario(sync_running_s=30), "fsync_latency n2 warn"),
    (Scenario(journal_mib=256), "journal_size n2 warn"),
    (Scenario(refused=6), "reads_refused cluster warn"),
]
EXPORTED = [check() for check in CHECKS.values() if check().promql()]


@pytest.mark.parametrize(("scenario", "alert"), SCENARIOS)
def test_our_checks_raise_exactly_the_expected_alert(scenario, alert):
    facts = {Source.STATUS: scenario.poll(), Source.METRICS: scenario.readings()}
    found = [(check.name, each) for check in EXPORTED for each in check.evaluate(facts[check.source], {})]
    assert ", ".join(f"{name} {each.subject} {each.state}" for name, each in found if is_bad(each.state)) == alert


def promtool_case(scrapes: list[list[Sample]], alert: str) -> dict[str, Any]:
    series = defaultdict[str, list[str]](list)
    expected = []
    for name, labels, value in (each for scrape in scrapes for each in scrape):
        assert re.sub("_(bucket|count|sum)$", "", name) in METRICS
        series[name + "{" + ",".join(f'{label}="{text}"' for label, text in labels) + "}"].append(str(value))
    if alert:
        check, subject, state = alert.split()
        expected = [{"labels": f'{{check="{check}", subject="{subject}"}}', "value": SEVERITY[state]}]
    worst = 'ALERTS{alertstate="firing", severity="critical"} * 3 or ALERTS{alertstate="firing"} * 2'
    query = {"expr": f"max by (check, subject) ({worst})", "eval_time": f"{(len(scrapes) - 1) * STEP_S}s"}
    return {
        "interval": f"{STEP_S}s",
        "input_series": [{"series": name, "values": " ".join(values)} for name, values in series.items()],
        "promql_expr_test": [query | {"exp_samples": expected}],
    }


@pytest.mark.system
@pytest.mark.parametrize("part", sampled(range(4), 4))
def test_prometheus_raises_the_same_alerts(tmp_path, part):
    assert {alert.partition(" ")[0] for _, alert in SCENARIOS} == {"", *(check.name for check in EXPORTED)}
    web = sample("txstore_health_state", 3)
    stopped = sample("txstore_health_check_state", 3, check="watch", subject="worker")
    restarts = [[web, sample("txstore_node_starts_total", starts, node="n2")] for starts in (1, 2, 2, 2)]
    cases = [
        *(promtool_case(scenario.scrapes(), alert) for scenario, alert in SCENARIOS),
        promtool_case([[web, stopped]] * 3, "watch worker fail"),
        promtool_case([[web, *status_samples(StatusPoll(None))]] * 3, "node_answers cluster fail"),
        promtool_case(restarts, "node_answers n2 warn"),
        promtool_case([[]] * 15, "watch web fail"),
    ][part::4]
    rules = str(ROOT / "docker/prometheus/rules.yml")
    tests = tmp_path / "tests.yml"
    tests.write_text(yaml.safe_dump({"rule_files": [rules], "evaluation_interval": f"{STEP_S}s", "tests": cases}))
    subprocess.run(["promtool", "check", "rules", rules], check=True)
    subprocess.run(["promtool", "test", "rules", tests], check=True)


@pytest.mark.parametrize(
    ("before", "seconds", "after"), [("ok", 2.5, "ok"), ("warn", 2.5, "warn"), ("warn", 2.3, "ok")]
)
def test_a_value_near_the_threshold_keeps_its_state(before, seconds, after):
    previous = {"cluster": SubjectState(before, datetime.now(UTC), "", None, ())}
    assert [each.state for each in LockBlocking().evaluate(Scenario(blocking_s=seconds).readings(), previous)] == [
        after
    ]


@pytest.mark.parametrize("window", [Window([], [], 0), Window(Scenario().gauges(), Scenario().gauges(), 300)])
def test_missing_or_old_metrics_are_not_healthy(window):
    assert [
        each.state for each in LockBlocking().evaluate(MetricFacts(StatusPoll(status()), lambda _: window), {})
    ] == ["unknown"]
