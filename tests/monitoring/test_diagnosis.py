"""Tests the health verdict with a table of facts and expected results."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from monitoring.checks.base import CLUSTER
from monitoring.checks.rules import HEARTBEAT_TIMEOUT_S, TITLES, WATCHDOG, heartbeat_sample
from monitoring.checks.states import CheckSample, HealthState, SubjectState
from monitoring.health.diagnosis import CheckRecord, HealthVerdict, LiveSample, diagnose

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
HOUR_S = 3_600.0
NODE = ("node_answers", "n2")
GROUP = ("group_leader", "s1")
WORKER, BEAT, CHECKS = ((WATCHDOG, subject) for subject in ("worker", "beat", "checks"))


def subject_state(state: str, *recent: str, for_s: float = 60.0) -> SubjectState:
    return SubjectState(state, NOW - timedelta(seconds=for_s), "as it was recorded", 1.0, recent or (state,))


def record(check: str, subject: str = CLUSTER, state: str = HealthState.OK, **changes: Any) -> CheckRecord:
    stored = CheckRecord(check, check != "self_check", 3.0, 30.0, 0.0, {subject: subject_state(state)})
    return replace(stored, **changes)


HEALTHY = {check: record(check) for check in TITLES if check != WATCHDOG} | {
    "node_answers": record(*NODE),
    "group_leader": record(*GROUP),
}
FRESH = {check: replace(stored, age_s=None, subject_states={}) for check, stored in HEALTHY.items()}
STALE = {check: replace(stored, age_s=HOUR_S, late_s=HOUR_S) for check, stored in HEALTHY.items()}


def evaluate(
    records: Mapping[str, CheckRecord],
    *,
    node: str = HealthState.OK,
    leader: str = HealthState.OK,
    worker_s: float | None = 2.0,
    beat_s: float | None = 2.0,
    uptime_s: float = HOUR_S,
    working_s: float = HOUR_S,
    silent_s: float | None = None,
    retired: tuple[str, ...] = (),
) -> HealthVerdict:
    """`worker_s` and `beat_s` are the ages of their heartbeats, and both have run for `working_s`. The store has
    been silent for `silent_s`."""
    ages_s = {"worker": worker_s, "beat": beat_s}
    samples = [heartbeat_sample(name, age_s, uptime_s) for name, age_s in ages_s.items()]
    programs = [
        LiveSample(each, working_s if each.state == HealthState.OK else ages_s[each.subject] or 0.0) for each in samples
    ]
    live = {
        "node_answers": [LiveSample(CheckSample("n2", node, "as it is now"), 14.0)],
        "group_leader": [LiveSample(CheckSample("s1", leader, "as it is now"), 5.0)],
        WATCHDOG: programs,
    }
    silence = (
        LiveSample(CheckSample(CLUSTER, HealthState.FAIL, "no node answers"), silent_s)
        if silent_s is not None
        else None
    )
    return diagnose(list((HEALTHY | records).values()), live, silence, NOW, retired)


CASES: dict[str, tuple[HealthVerdict, str, bool, list[tuple[str, str]]]] = {
    "all is well": (evaluate({}), HealthState.OK, True, []),
    "a retired shard has no leader": (
        evaluate({}, leader=HealthState.FAIL, retired=("s1",)),
        HealthState.FAIL,
        True,
        [GROUP],
    ),
    "a node is down": (evaluate({}, node=HealthState.FAIL), HealthState.FAIL, True, [NODE]),
    "a node is down, and so its disk is unknown": (
        evaluate({"disk_space": record("disk_space", "n2", HealthState.UNKNOWN)}, node=HealthState.FAIL),
        HealthState.FAIL,
        True,
        [NODE],
    ),
    "a disk is unknown": (
        evaluate({"disk_space": record("disk_space", "n2", HealthState.UNKNOWN)}),
        HealthState.UNKNOWN,
        True,
        [("disk_space", "n2")],
    ),
    "a group has no leader": (evaluate({}, leader=HealthState.FAIL), HealthState.FAIL, False, [GROUP]),
    "a node came back, which is not confirmed yet": (
        evaluate({NODE[0]: record(*NODE, HealthState.FAIL)}),
        HealthState.FAIL,
        True,
        [NODE],
    ),
    "the canary fails": (
        evaluate({"canary": record("canary", state=HealthState.FAIL)}),
        HealthState.FAIL,
        True,
        [("canary", CLUSTER)],
    ),
    "the canary is slow, and switched off": (
        evaluate({"canary": record("canary", state=HealthState.WARN, is_enabled=False)}),
        HealthState.OK,
        True,
        [],
    ),
    "the store does not answer": (
        evaluate({}, node=HealthState.FAIL, silent_s=9),
        HealthState.FAIL,
        False,
        [("node_answers", CLUSTER)],
    ),
    "the worker has stopped": (evaluate({}, worker_s=HEARTBEAT_TIMEOUT_S + 1), HealthState.FAIL, True, [WORKER]),
    "beat has stopped, for hours": (evaluate(STALE, beat_s=HOUR_S), HealthState.FAIL, True, [BEAT, CHECKS]),
    "worker and beat were never there": (
        evaluate(FRESH, worker_s=None, beat_s=None),
        HealthState.FAIL,
        True,
        [WORKER, BEAT, CHECKS],
    ),
    "all of it starts after a night": (
        evaluate(STALE, worker_s=HOUR_S, beat_s=HOUR_S, uptime_s=1),
        HealthState.UNKNOWN,
        True,
        [WORKER, BEAT, CHECKS],
    ),
    "worker and beat are back, and have not run all checks yet": (
        evaluate(STALE, working_s=4),
        HealthState.UNKNOWN,
        True,
        [CHECKS],
    ),
    "a group has no leader, and its check is off": (
        evaluate({GROUP[0]: record(*GROUP, is_enabled=False)}, leader=HealthState.FAIL),
        HealthState.FAIL,
        False,
        [GROUP],
    ),
    "a new data directory, before the first checks": (evaluate(FRESH), HealthState.UNKNOWN, True, [CHECKS]),
    "one check does not run, nobody knows why": (
        evaluate({"disk_space": record("disk_space", age_s=31.0, late_s=HEARTBEAT_TIMEOUT_S + 1)}),
        HealthState.FAIL,
        True,
        [CHECKS],
    ),
    "one check is late for the first time": (
        evaluate({"disk_space": record("disk_space", age_s=31.0, late_s=1.0)}),
        HealthState.UNKNOWN,
        True,
        [CHECKS],
    ),
    "an old result said that the disk is full": (
        evaluate({"disk_space": record("disk_space", state=HealthState.FAIL, age_s=HOUR_S)}),
        HealthState.UNKNOWN,
        True,
        [CHECKS],
    ),
    "an anomaly of a self-check that is off": (
        evaluate({"self_check": record("self_check", "bank", HealthState.FAIL, age_s=99 * HOUR_S, limit_s=None)}),
        HealthState.FAIL,
        True,
        [("self_check", "bank")],
    ),
    "an anomaly of a self-check that no longer runs": (
        evaluate({"self_check": record("self_check", "bank", HealthState.FAIL, is_enabled=True, age_s=99 * HOUR_S)}),
        HealthState.FAIL,
        True,
        [("self_check", "bank"), CHECKS],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_each_set_of_facts_gives_its_verdict(case: str) -> None:
    verdict, state, is_serving, reasons = CASES[case]
    reported = [(reason.check, reason.subject) for reason in verdict.reasons]
    assert (verdict.state, verdict.is_serving, reported) == (state, is_serving, reasons)
    for reason in verdict.reasons:
        assert reason.headline
        assert reason.message
        assert reason.advice
        assert reason.since <= NOW


def test_a_stale_result_is_never_ok() -> None:
    verdict = evaluate(STALE, beat_s=HOUR_S)
    assert {check: each.state for check, each in verdict.checks.items() if each.state == HealthState.OK} == {}
    (finding,) = verdict.checks["disk_space"].findings
    assert (finding.state, finding.since) == (HealthState.UNKNOWN, NOW - timedelta(hours=1))
    assert finding.message == "it has not been checked since; it was ok: as it was recorded"


def test_a_fault_began_when_it_was_seen_or_recorded_first() -> None:
    (reason,) = evaluate(
        {NODE[0]: record(*NODE, HealthState.FAIL, subject_states={"n2": subject_state(HealthState.FAIL, for_s=4.0)})},
        node=HealthState.FAIL,
    ).reasons
    assert (reason.since, reason.message) == (NOW - timedelta(seconds=14), "as it is now")
    assert reason.headline == "n2 has not answered"


def test_a_recovery_says_that_it_awaits_confirmation() -> None:
    (reason,) = evaluate(
        {
            "canary": record(
                "canary", subject_states={CLUSTER: subject_state(HealthState.FAIL, HealthState.FAIL, HealthState.OK)}
            )
        }
    ).reasons
    assert reason.message == "as it was recorded; the next results have to confirm it"


def test_a_state_from_the_future_starts_now() -> None:
    stored = record("canary", subject_states={CLUSTER: subject_state(HealthState.FAIL, for_s=-HOUR_S)})
    assert evaluate({"canary": stored}).since == NOW
