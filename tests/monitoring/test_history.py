"""The history and its baselines, fed with synthetic scrapes and minutes."""

from __future__ import annotations

import io
import time
from random import Random

import pytest
from django.core.management import CommandError, call_command

from benchmarks import days
from monitoring import scrapes
from monitoring.history import anomalies, backtest, baseline, rollup, series, store
from monitoring.history.store import DAY, HOUR, MINUTE, STEP, Period
from monitoring.models import Rollup, SeriesAnomaly
from monitoring.pages import dashboard, history
from nodes.metrics.definitions import METRICS
from tests.support.fake_admin import cluster as cluster
from tests.support.fake_admin import node, status
from txstore.protocol.samples import sample

pytestmark = pytest.mark.django_db
T0 = 1_767_225_600  # 2026-01-01 00:00


def scrape(second, *more, clock_s=0):
    """Adds a scrape of a node that aborts two transactions a second."""
    gauges = {"txstore_node_up": 1, "txstore_node_starts_total": 1, "txstore_node_uptime_seconds": second}
    aborts = sample("txstore_aborts_total", 2 * second, node="n1", cause="wounded")
    scrapes.save([*(sample(name, value, node="n1") for name, value in gauges.items()), aborts, *more])
    rollup.add_scrape(T0 + second + clock_s, dashboard.cluster)


def line(span, until_s, name):
    return next(each for each in history.charts(span, until_s)["data"]["charts"] if each["name"] == name)["lines"][0]


def test_every_essential_metric_has_a_chart_and_every_chart_has_its_metric_and_label():
    charts = series.CHARTS.values()
    assert {name for name, each in METRICS.items() if each.is_essential} <= {each.metric for each in charts}
    assert all(each.by in ("", "node", *METRICS[each.metric].labels) for each in charts)


def test_a_minute_and_its_hour_keep_the_mean_of_a_rate_and_the_peak_of_a_gauge(cluster):
    for second in range(0, 125, STEP):
        scrape(second, sample("txstore_in_doubt_oldest_seconds", 9 * (second == 20), node="n1"))
    for width_s in (MINUTE, HOUR):
        values = store.read(width_s, T0, T0 + 1)[T0].values
        assert (values["aborts:wounded"], values["in_doubt_age:"]) == (2, 9)


def test_a_past_minute_shows_its_worst_moment(cluster, admin_client):
    for second in range(0, 70, STEP):
        cluster.responses["status"] = status(nodes=[node(1), node(2, up=second != 30), node(3)])
        scrape(second, sample("txstore_health_check_state", 3 * (second == 30)))
    shown = [admin_client.get("/admin/history/minute/", {"at": f"2026-01-01T00:0{at}"}).text for at in range(3)]
    assert ["n2 has not answered" in each for each in shown] == [True, False, False]
    assert ["was not recorded" in each for each in shown] == [False, False, True]


@pytest.mark.long
@pytest.mark.parametrize("jump_s", [-90, -1_000 * DAY, 1_000 * DAY])
def test_a_clock_that_jumps_neither_stops_nor_deletes_the_history_nor_changes_a_rate(cluster, jump_s):
    for second in range(0, 250, STEP):
        scrape(second, clock_s=jump_s * (second > 125))
    store.prune()
    minutes = store.read(MINUTE, 0, 2 * T0)
    assert {T0, (T0 + 180 + jump_s) // MINUTE * MINUTE} <= minutes.keys()
    assert {each.values["aborts:"] for each in minutes.values()} == {2}


def test_minutes_are_pruned_to_hours_which_the_pages_then_show(monkeypatch):
    monkeypatch.setitem(store.RETENTION_S, MINUTE, 10 * MINUTE)
    for minute in range(70):
        rollup.add_minute(T0 // MINUTE + minute, {"cpu:n1": 0.5})
    store.prune()
    assert Rollup.objects.filter(width_s=MINUTE).count() == 10
    assert [history.minute(T0 + at * MINUTE)["period"] for at in (59, 60)] == ["hour", "minute"]
    assert history.minute(T0)["values"][0]["value"] == "50 %"
    assert history.charts("1h", T0 + HOUR)["resolution"] == "ten minutes"


def test_no_line_crosses_a_time_without_records():
    for minute in (0, 1, 5):
        rollup.add_minute(T0 // MINUTE + minute, {"cpu:n1": 0.5})
    assert line("1h", T0 + HOUR, "cpu")["values"] == [0.5, 0.5, None, 0.5]


def test_a_new_cluster_notices_sudden_changes_within_forty_seconds_and_lists_the_first_one_first():
    for second in range(0, 110, STEP):
        blocked = {"blocking:accounts": 3.0} if second >= 60 else {}
        rollup.add_step(T0 + second, {"up:": 3, "cpu:n1": 0.2, "aborts:": 4 if second >= 70 else 2} | blocked)
    rows = anomalies.list_context(T0, T0 + HOUR)["rows"]
    assert [(f"{row['since']:%M:%S}", row["title"]) for row in rows] == [
        ("01:00", "Lock waits on accounts"),
        ("01:10", "Aborts"),
    ]
    assert line("15m", T0 + 110, "aborts")["unusual"] == list(range(14, 22))


@pytest.mark.parametrize(("last_week", "count"), [(0.2, 1), (0.8, 0)])
def test_a_value_is_unusual_unless_one_of_the_earlier_days_had_it(last_week, count):
    for days_ago, value in ((7, last_week), (2, 0.2), (1, 0.2)):
        for minute in range(20):
            store.write(MINUTE, T0 - days_ago * DAY + minute * MINUTE, Period({"cpu:n1": value}))
    for minute in range(12):
        rollup.add_minute(T0 // MINUTE + minute, {"cpu:n1": 0.8})
    assert SeriesAnomaly.objects.count() == count


@pytest.mark.long
def test_on_synthetic_days_alarms_are_rare_and_a_doubling_is_found():
    found = sum((days.score_synthetic(kind, 2) for kind in ("rate", "p99")), backtest.Score())
    assert found.alarms_a_day <= 0.07
    assert len(found.delays) == found.trials == 4
    assert max(found.delays) <= 9


def test_the_measurement_counts_alarms_and_missed_doublings():
    window = range(2 * baseline.DAY, 3 * baseline.DAY)
    incident = {at: 5.0 if 3_000 <= at < 3_030 else 1.0 for at in range(window.stop)}
    assert backtest.score(incident, window, 0, [3_500]) == backtest.Score(baseline.DAY, 1, 1, 0, [7])
    noisy = {at: 10.0 ** (at % 3) for at in range(window.stop)}
    assert backtest.score(noisy, window, 0, [3_500]) == backtest.Score(baseline.DAY, 0, 1, 0, [])


def test_the_command_measures_the_history_of_the_data_dir():
    with pytest.raises(CommandError, match="three days"):
        call_command("baselines")
    now = int(time.time()) // MINUTE
    out = io.StringIO()
    rng = Random(0)
    for minute in range(now - 3 * baseline.DAY, now):
        store.write(MINUTE, minute * MINUTE, Period({"cpu:n1": rng.uniform(0.2, 0.22)}))
    call_command("baselines", stdout=out)
    assert "12 of 12" in out.getvalue()


@pytest.mark.parametrize("text", ["x", "0001-01-01", "9999-12-31T23:59", "2026-13-01", "9" * 500], ids=range(5))
def test_a_wrong_time_is_explained(admin_client, text):
    for path in ("/admin/history/", "/admin/history/minute/"):
        answer = admin_client.get(path, {"at": text, "until": text, "span": text})
        assert (answer.status_code, "not a time" in answer.text) == (400, True)
