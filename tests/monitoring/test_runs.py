"""Runs checks as the worker does, against a fake cluster."""

from __future__ import annotations

import logging
import threading

import pytest

from monitoring import collect
from monitoring.health.record import load_states
from monitoring.health.runs import run_check
from monitoring.models import CheckResult, HealthEvent
from tests.support.statuses import node, status
from txstore.errors import Conflict, ConflictInfo, Unavailable

pytestmark = pytest.mark.django_db


def runs(count: int, name: str = "node_answers", **thresholds: object) -> list[HealthEvent]:
    first = CheckResult.objects.count()
    return [event for number in range(count) for event in run_check(f"run {first + number}", name, thresholds)]


def states(name: str) -> dict[str, str]:
    return {subject: subject_state.state for subject, subject_state in load_states(name).items()}


def test_a_node_that_dies_and_returns_fails_and_recovers(responses, caplog):
    runs(2)
    responses["status"] = status(nodes=[node(1), node(2, up=False), node(3)])
    with caplog.at_level(logging.WARNING):
        (event,) = runs(3)
    assert (event.subject, event.before, event.after) == ("n2", "ok", "fail")
    assert caplog.messages == ["node_answers n2: ok -> fail: n2 (127.0.0.1:7102) did not answer"]
    responses["status"] = status(nodes=[node(1), node(2, boot=2), node(3)])
    assert [(each.before, each.after) for each in runs(3)] == [("fail", "ok")]


def test_a_replaced_node_recovers_and_is_then_dropped(responses):
    responses["status"] = status(nodes=[node(1), node(2, up=False), node(3)])
    runs(3)
    responses["status"] = status(nodes=[node(1), node(3), node(4)], gone=[2])
    (event,) = runs(2)
    assert (event.subject, event.before, event.after) == ("n2", "fail", "ok")
    assert event.cause == "n2 was removed from the cluster"
    assert runs(1) == []
    assert states("node_answers") == {"n1": "ok", "n3": "ok", "n4": "ok"}


def test_a_node_that_was_away_between_two_runs_fails_and_recovers(responses):
    runs(1)
    responses["status"] = status(nodes=[node(1), node(2, boot=2), node(3)])
    assert [(each.subject, each.before, each.after) for each in runs(3)] == [("n2", "ok", "warn"), ("n2", "warn", "ok")]


def test_the_canary_does_not_name_the_transaction_that_it_lost_to(responses):
    lost = "the older transaction t7 needs the row (id) = (1) of txstore_canary"
    responses["submit"] = Conflict(lost, conflict=ConflictInfo("t7"))
    runs(1, "canary")
    message = load_states("canary")["cluster"].message
    assert message == "the older transaction of a user needs the row (id) = (1) of txstore_canary"


def test_a_cluster_that_does_not_answer_is_unknown_and_says_why(responses):
    runs(1, "disk_space")
    responses["status"] = Unavailable("no node answers: refused")
    events = runs(2, "disk_space")
    assert [(event.subject, event.after, event.cause) for event in events] == [
        (name, "unknown", "no node answers: refused") for name in ("n1", "n2", "n3")
    ]


def test_patience_is_a_threshold_like_any_other(responses):
    runs(3, patience=3)
    responses["status"] = status(nodes=[node(1, up=False)])
    assert runs(2, patience=3) == []
    assert len(runs(1, patience=3)) == 1


def test_invalid_thresholds_make_the_check_unknown_with_an_explanation(responses, caplog):
    runs(1, "in_doubt_age")
    events = runs(2, "in_doubt_age", warn_s=3)
    assert states("in_doubt_age") == {"cluster": "unknown"}
    assert "in_doubt_age has no threshold 'warn_s'" in events[0].cause
    assert "the check in_doubt_age cannot run" in caplog.text


def test_a_check_that_does_not_exist_is_an_error_and_leaves_nothing(responses):
    with pytest.raises(ValueError, match="there is no check 'weather'"):
        run_check("run", "weather", {})
    assert not CheckResult.objects.exists()


def test_checks_that_begin_together_ask_the_cluster_once(monkeypatch):
    calls = []
    barrier = threading.Barrier(6)
    monkeypatch.setattr(collect._status, "_latest", None)
    monkeypatch.setattr(collect, "FRESH_S", 60.0)
    monkeypatch.setattr(collect._status, "_make", lambda: calls.append(1) or "seen")
    found = []

    def poll() -> None:
        barrier.wait(30)
        found.append(collect.status())

    threads = [threading.Thread(target=poll) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert found == ["seen"] * 6
    assert len(calls) == 1


def test_facts_that_are_not_fresh_are_asked_for_again(responses):
    assert collect.status().status == responses["status"]
    responses["status"] = status(nodes=[node(1, up=False)])
    assert collect.status().status == responses["status"]
