"""Tests the health state of self-checks: an anomaly fails, a failed run warns, and a clean verdict ends both."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from monitoring import tasks
from monitoring.checks.rules import SELF_CHECK
from monitoring.health.overall import list_events
from monitoring.health.record import load_states
from monitoring.models import CheckResult, SelfCheck
from monitoring.selfcheck import results
from monitoring.selfcheck.run import WORKLOADS, WorkloadResult
from tests.support.webhook import WebhookReceiver, webhook_server
from txstore.errors import Unavailable

pytestmark = pytest.mark.django_db
CYCLE = "G2-item: transactions did not see each other's writes"
GOOD = WorkloadResult("bank", "ok", "no anomaly", happened=40)
ANOMALY = WorkloadResult("bank", "fail", "G2-item", happened=40, anomalies=[CYCLE])
EMPTY = WorkloadResult("bank", "unknown", "no transaction happened")


@pytest.fixture
def receiver(settings: Any) -> Iterator[WebhookReceiver]:
    """Runs a webhook receiver."""
    with webhook_server() as found:
        settings.NOTIFY_URL = found.url
        yield found


@pytest.fixture
def nightly(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns a function that runs the task with the given findings or exception."""
    numbers = iter(range(1_000))
    monkeypatch.setattr(tasks.send_alerts, "delay", tasks.send_alerts)

    def once(*found: WorkloadResult | Exception, **options: Any) -> None:
        def run(*_: Any) -> list[WorkloadResult]:
            if isinstance(found[0], Exception):
                raise found[0]
            return [each for each in found if isinstance(each, WorkloadResult)]

        monkeypatch.setattr(results, "run", run)
        monkeypatch.setattr("monitoring.collect.cluster", lambda: None)
        wanted = {
            "workloads": [each.workload for each in found if isinstance(each, WorkloadResult)] or ["bank"],
            **options,
        }
        tasks.selfcheck.apply(kwargs=wanted, task_id=f"night {next(numbers)}").get()

    return once


def transitions() -> list[tuple[str, str, str]]:
    """Returns every event, oldest first."""
    return [(each["subject"], each["before"], each["after"]) for each in reversed(list_events(100, check=SELF_CHECK))]


def states() -> dict[str, str]:
    return {subject: subject_state.state for subject, subject_state in load_states(SELF_CHECK).items()}


def test_an_anomaly_fails_at_once_and_the_next_good_verdict_recovers(nightly: Any, receiver: WebhookReceiver) -> None:
    for finding in (GOOD, ANOMALY, GOOD):
        nightly(finding)
    assert transitions() == [("bank", "ok", "fail"), ("bank", "fail", "ok")]
    reported = [
        (each["check"], each["subject"], each["before"], each["after"], each["cause"]) for each in receiver.received
    ]
    assert reported == [
        ("self_check", "bank", "ok", "fail",
         "bank was not strictly serializable: G2-item; the proof is among the self-checks"),
        ("self_check", "bank", "fail", "ok",
         "bank: no anomaly, 40 transactions happened; the anomaly that was found before stays among the self-checks"),
    ]  # fmt: skip
    assert [each["told_at"] is not None for each in list_events(9)] == [True, True]
    assert SelfCheck.objects.get(state="fail").anomalies == CYCLE


def test_an_anomaly_in_the_very_first_run_is_reported(nightly: Any, receiver: WebhookReceiver) -> None:
    nightly(ANOMALY)
    assert transitions() == [("bank", "unknown", "fail")]
    assert [each["after"] for each in receiver.received] == ["fail"]


@pytest.mark.parametrize(
    ("failure", "message"),
    [
        (EMPTY, "bank: no transaction happened; nothing was judged"),
        (Unavailable("no node answers"), "bank: was not carried out: no node answers; nothing was judged"),
        (RuntimeError("a bug"), "bank: was not carried out: RuntimeError: a bug; nothing was judged"),
    ],
)
def test_a_failed_run_warns_and_is_reported(
    nightly: Any, receiver: WebhookReceiver, failure: WorkloadResult | Exception, message: str
) -> None:
    for found in (GOOD, failure, failure, GOOD):
        nightly(found)
    assert transitions() == [("bank", "ok", "warn"), ("bank", "warn", "ok")]
    assert [each["after"] for each in receiver.received] == ["warn", "ok"]
    assert receiver.received[0]["cause"] == message


def test_a_failed_first_run_is_reported_too(nightly: Any, receiver: WebhookReceiver) -> None:
    nightly(EMPTY)
    assert [(each["before"], each["after"]) for each in receiver.received] == [("ok", "warn")]


def test_a_failed_run_does_not_clear_an_anomaly(nightly: Any) -> None:
    for finding in (GOOD, ANOMALY, EMPTY):
        nightly(finding)
    assert (transitions(), states()) == ([("bank", "ok", "fail")], {"bank": "fail"})
    message = load_states(SELF_CHECK)["bank"].message
    assert (
        message == "bank: no transaction happened; nothing was judged; the anomaly that was found before still stands"
    )
    assert list(CheckResult.objects.order_by("id").values_list("state", flat=True)) == ["ok", "fail", "warn"]
    nightly(GOOD)
    assert states() == {"bank": "ok"}


def test_a_run_of_other_workloads_leaves_an_anomaly_where_it_is(nightly: Any) -> None:
    nightly(ANOMALY)
    nightly(WorkloadResult("predicate", "ok", "no anomaly", happened=9))
    assert states() == {"bank": "fail", "predicate": "ok"}
    assert transitions() == [("bank", "unknown", "fail")]


def test_invalid_options_count_as_a_failed_run(nightly: Any, receiver: WebhookReceiver) -> None:
    nightly(GOOD, seconds=0)
    assert states() == dict.fromkeys(WORKLOADS, "warn")
    assert {each["after"] for each in receiver.received} == {"warn"}
    assert "seconds must be above 0" in receiver.received[0]["cause"]
    nightly(GOOD, second=3)
    assert SelfCheck.objects.filter(message__contains="unexpected keyword argument 'second'").count() == len(WORKLOADS)
