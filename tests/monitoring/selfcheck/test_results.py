"""Checks that each run stores one verdict per workload, and that the admin controls the schedule."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from monitoring import tasks
from monitoring.admin import PeriodicTaskForm, SelfCheckAdmin
from monitoring.checks.schedule import SELFCHECK_TASK
from monitoring.models import SelfCheck
from monitoring.selfcheck import results
from monitoring.selfcheck.run import WORKLOADS, SelfCheckOptions
from tests.monitoring.selfcheck import broken_store
from tests.monitoring.selfcheck.broken_store import BrokenStore
from txstore.client import Cluster
from txstore.errors import Unavailable

pytestmark = [pytest.mark.django_db, pytest.mark.slow]
SHORT = SelfCheckOptions(1.0, 2, ("causal-reverse", "bank"))


def store(fault: str) -> Callable[[], Cluster]:
    return lambda: BrokenStore(fault)


def test_a_run_leaves_a_row_for_each_workload() -> None:
    results.run_and_save(store(broken_store.CORRECT), SHORT, "run 1")
    rows = {row.workload: row for row in SelfCheck.objects.all()}
    assert rows.keys() == set(SHORT.workloads)
    for row in rows.values():
        assert (row.state, row.message, row.anomalies, row.run) == ("ok", "no anomaly", "", "run 1")
        assert row.happened > 0
        assert row.took_ms >= 1000


def test_an_anomaly_is_stored_logged_and_shown_with_its_cycle(caplog: pytest.LogCaptureFixture) -> None:
    for number in range(30):
        results.run_and_save(store(broken_store.STALE_READS), SHORT, f"run {number}")
        row = SelfCheck.objects.filter(workload="causal-reverse", state="fail").first()
        if row is not None:
            break
    assert row is not None
    assert "Each came before the next, and the last before the first" in row.anomalies
    assert "self-check: causal-reverse" in caplog.text
    shown = SelfCheckAdmin.cycles(None, row)  # type: ignore[arg-type]
    lines = re.findall(r'<div style="[^"]*padding-left: calc\((\d+)ch[^"]*">(.*?)</div>', shown)
    assert "\n".join(" " * int(indent) + html.unescape(message) for indent, message in lines) == row.anomalies


def test_a_message_that_comes_twice_is_kept_once() -> None:
    first, second = (results.run_and_save(store(broken_store.CORRECT), SHORT, "the same") for _ in range(2))
    assert (len(first.results), second.results) == (2, [])
    assert SelfCheck.objects.count() == 2


def test_a_cluster_that_is_not_there_leaves_all_unknown() -> None:
    def no_cluster() -> Cluster:
        raise Unavailable("this data directory has no cluster yet")

    by_workload = results.run_and_save(no_cluster, SelfCheckOptions(), "run").results
    assert {finding.state for finding in by_workload} == {"unknown"}
    assert set(SelfCheck.objects.values_list("state", "message")) == {
        ("unknown", "was not carried out: this data directory has no cluster yet")
    }
    assert SelfCheck.objects.count() == len(WORKLOADS)


def test_old_verdicts_are_deleted() -> None:
    results.run_and_save(store(broken_store.CORRECT), SHORT, "run")
    assert results.prune(timezone.now() + timedelta(days=364)) == 0
    assert results.prune(timezone.now() + timedelta(days=366)) == 2


def test_a_verdict_with_an_anomaly_is_never_deleted() -> None:
    results.run_and_save(store(broken_store.CORRECT), SHORT, "run")
    anomaly = SelfCheck.objects.filter(workload="bank")
    anomaly.update(state="fail")
    results.prune(timezone.now() + timedelta(days=9 * 365))
    assert list(SelfCheck.objects.all()) == list(anomaly)


def test_the_task_runs_what_its_row_says_and_keeps_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("monitoring.collect.cluster", store(broken_store.CORRECT))
    tasks.selfcheck.apply(kwargs={"seconds": 1.0, "clients": 1, "workloads": ["write-skew"]}, task_id="task 7")
    row = SelfCheck.objects.get()
    assert (row.run, row.workload, row.state) == ("task 7", "write-skew", "ok")


def test_a_new_data_dir_has_a_nightly_self_check_that_is_disabled() -> None:
    row = PeriodicTask.objects.get(task=SELFCHECK_TASK)
    assert (row.enabled, str(row.crontab.hour), str(row.crontab.minute)) == (False, "3", "30")
    assert SelfCheckOptions(**json.loads(row.kwargs)) == SelfCheckOptions()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"kwargs": '{"seconds": 0}'}, "seconds must be above 0"),
        ({"kwargs": '{"clients": 100}'}, "from 1 to 32"),
        ({"kwargs": '{"workloads": ["elle"]}'}, "no workload is called"),
        ({"kwargs": '{"second": 3}'}, "second"),
        ({"kwargs": '{"seconds": "long"}'}, "cannot run with these settings"),
        ({"args": '["bank"]'}, "only keyword arguments"),
    ],
)
def test_the_form_refuses_invalid_options(changes: dict[str, Any], message: str) -> None:
    row = PeriodicTask.objects.get(task=SELFCHECK_TASK)
    fields = {**PeriodicTaskForm(instance=row).initial, **changes}
    form = PeriodicTaskForm({key: value for key, value in fields.items() if value is not None}, instance=row)
    assert not form.is_valid()
    assert message in str(form.errors)


@pytest.mark.parametrize("workloads", [(), ("bank", "bank"), ("nobody",)])
def test_invalid_workloads_are_refused(workloads: tuple[str, ...]) -> None:
    with pytest.raises(ValueError):
        SelfCheckOptions(workloads=workloads)
