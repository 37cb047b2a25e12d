"""Rates stay right when nodes restart or miss a scrape, and when the clock is set."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.utils import timezone

from monitoring import collect, scrapes
from monitoring.export import collectors
from monitoring.health.runs import run_check
from monitoring.models import CheckResult, Scrape, ShardUsage, StatementUsage
from monitoring.promql import Window
from txstore.protocol.samples import Histogram, Sample, sample, with_label


def node_samples(node: str, count: float, starts: int = 1, uptime_s: float = 0) -> list[Sample]:
    values = {"count": count, "txstore_node_starts_total": starts, "txstore_node_uptime_seconds": uptime_s}
    return [sample(name, value, node=node) for name, value in values.items()]


def test_a_restarted_node_counts_from_zero_and_one_that_was_missing_not_at_all():
    now = [*node_samples("n1", 11), *node_samples("n2", 20, starts=2), *node_samples("n3", 9_000)]
    assert Window(now, [*node_samples("n1", 10), *node_samples("n2", 10)], 5).increases("count") == {(): 21}


def test_a_quantile_covers_only_the_window():
    histogram = Histogram()
    histogram.observe(7)
    before = list(histogram.samples("took"))
    histogram.observe(0.6)
    assert Window(histogram.samples("took"), before, 5).quantiles(0.5, "took") == {(): 0.75}


@pytest.mark.parametrize("hours", [-5, 5])
def test_setting_the_clock_changes_no_rate_and_old_scrapes_go(db, hours):
    for seconds in range(0, 1_200, 20):
        scrapes.save(node_samples("n1", 3 * seconds, uptime_s=seconds))
        Scrape.objects.update(at=timezone.now() + timedelta(hours=hours))
    assert (scrapes.window(60).seconds, scrapes.window(60).rates("count")) == (60, {(): 3})
    assert scrapes.window(9_999).seconds == scrapes.RETENTION_S


@pytest.mark.parametrize("every_s", [1, 5, 30, 90])
def test_an_outlier_counts_in_exactly_one_run_at_any_interval(db, responses, monkeypatch, every_s):
    syncs = Histogram()
    for second in range(2 * every_s + 11):
        syncs.observe(9 if second == every_s + 1 else 0.001)
        samples = [
            *node_samples("n1", 0, uptime_s=second),
            sample("txstore_node_ready", 1, node="n1"),
            *with_label(syncs.samples("txstore_journal_sync_duration_seconds"), "node", "n1"),
        ]
        monkeypatch.setattr(collect, "node_samples", samples.copy)
        if second % scrapes.INTERVAL_S == 0:
            scrapes.save(samples)
        if second % every_s == 0:
            run_check(f"run {second}", "fsync_latency", {})
    assert CheckResult.objects.filter(state="warn").count() == 1


def test_only_the_busiest_statements_and_tables_become_series(db):
    at = timezone.now().replace(second=0, microsecond=0)
    for number in range(30):
        StatementUsage.objects.create(
            span_s=60, at=at, text=f"SELECT secret{number}", calls=60 * number, total_s=number
        )
        ShardUsage.objects.create(span_s=60, at=at, table=f"t{number}", shard="s1", reads=60 * number)
    found = list(collectors.workload_samples(at + timedelta(seconds=90)))
    for name in ("txstore_statement_calls_per_second", "txstore_table_accesses_per_second"):
        assert sorted(each.value for each in found if each.name == name and each.value) == list(range(10, 30))
    assert "secret" not in str(found)
