"""Tests the health verdict with a table of facts and expected results."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from monitoring.checks.diagnosis import Recorded, Seen, Verdict, diagnose
from monitoring.checks.rules import CLUSTER, SILENT_S, TITLES, WATCH, at_work
from monitoring.checks.verdicts import FAIL, OK, UNKNOWN, WARN, Sample, Standing

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
HOUR_S = 3_600.0
NODE, GROUP = ("node_answers", "n2"), ("group_leader", "s1")
WORKER, BEAT, CHECKS = ((WATCH, subject) for subject in ("worker", "beat", "checks"))


def standing(state: str, *recent: str, for_s: float = 60.0) -> Standing:
    return Standing(state, NOW - timedelta(seconds=for_s), "as it was recorded", 1.0, recent or (state,))


def of(check: str, subject: str = CLUSTER, state: str = OK, **changes: Any) -> Recorded:
    known = Recorded(check, check != "self_check", 3.0, 30.0, 0.0, {subject: standing(state)})
    return replace(known, **changes)


WELL = {check: of(check) for check in TITLES if check != WATCH} | {
    "node_answers": of(*NODE),
    "group_leader": of(*GROUP),
}
FRESH = {check: replace(known, age_s=None, standings={}) for check, known in WELL.items()}
STALE = {check: replace(known, age_s=HOUR_S, late_s=HOUR_S) for check, known in WELL.items()}


def judged(
    records: Mapping[str, Recorded],
    *,
    node: str = OK,
    leader: str = OK,
    worker_s: float | None = 2.0,
    beat_s: float | None = 2.0,
    watched_s: float = HOUR_S,
    working_s: float = HOUR_S,
    silent_s: float | None = None,
) -> Verdict:
    """`worker_s` and `beat_s` are the ages of their signs of life, and both have run for `working_s`. The store has
    been silent for `silent_s`."""
    ages_s = {"worker": worker_s, "beat": beat_s}
    samples = [at_work(name, age_s, watched_s) for name, age_s in ages_s.items()]
    programs = [Seen(each, working_s if each.state == OK else ages_s[each.subject] or 0.0) for each in samples]
    seen = {
        "node_answers": [Seen(Sample("n2", node, "as it is now"), 14.0)],
        "group_leader": [Seen(Sample("s1", leader, "as it is now"), 5.0)],
        WATCH: programs,
    }
    silence = Seen(Sample(CLUSTER, FAIL, "no node answers"), silent_s) if silent_s is not None else None
    return diagnose(list((WELL | records).values()), seen, silence, NOW)


CASES: dict[str, tuple[Verdict, str, bool, list[tuple[str, str]]]] = {
    "all is well": (judged({}), OK, True, []),
    "a node is down": (judged({}, node=FAIL), FAIL, True, [NODE]),
    "a node is down, and so its disk is unknown": (
        judged({"disk_space": of("disk_space", "n2", UNKNOWN)}, node=FAIL),
        FAIL,
        True,
        [NODE],
    ),
    "a disk is unknown": (
        judged({"disk_space": of("disk_space", "n2", UNKNOWN)}),
        UNKNOWN,
        True,
        [("disk_space", "n2")],
    ),
    "a group has no leader": (judged({}, leader=FAIL), FAIL, False, [GROUP]),
    "a node came back, which is not confirmed yet": (judged({NODE[0]: of(*NODE, FAIL)}), FAIL, True, [NODE]),
    "the canary fails": (judged({"canary": of("canary", state=FAIL)}), FAIL, True, [("canary", CLUSTER)]),
    "the canary is slow, and switched off": (judged({"canary": of("canary", state=WARN, is_on=False)}), OK, True, []),
    "the store does not answer": (judged({}, node=FAIL, silent_s=9), FAIL, False, [("node_answers", CLUSTER)]),
    "the worker has stopped": (judged({}, worker_s=SILENT_S + 1), FAIL, True, [WORKER]),
    "beat has stopped, for hours": (judged(STALE, beat_s=HOUR_S), FAIL, True, [BEAT, CHECKS]),
    "worker and beat were never there": (
        judged(FRESH, worker_s=None, beat_s=None),
        FAIL,
        True,
        [WORKER, BEAT, CHECKS],
    ),
    "all of it starts after a night": (
        judged(STALE, worker_s=HOUR_S, beat_s=HOUR_S, watched_s=1),
        UNKNOWN,
        True,
        [WORKER, BEAT, CHECKS],
    ),
    "worker and beat are back, and have not run all checks yet": (judged(STALE, working_s=4), UNKNOWN, True, [CHECKS]),
    "a group has no leader, and its check is off": (
        judged({GROUP[0]: of(*GROUP, is_on=False)}, leader=FAIL),
        FAIL,
        False,
        [GROUP],
    ),
    "a new home, before the first checks": (judged(FRESH), UNKNOWN, True, [CHECKS]),
    "one check does not run, nobody knows why": (
        judged({"disk_space": of("disk_space", age_s=31.0, late_s=SILENT_S + 1)}),
        FAIL,
        True,
        [CHECKS],
    ),
    "one check is late for the first time": (
        judged({"disk_space": of("disk_space", age_s=31.0, late_s=1.0)}),
        UNKNOWN,
        True,
        [CHECKS],
    ),
    "an old result said that the disk is full": (
        judged({"disk_space": of("disk_space", state=FAIL, age_s=HOUR_S)}),
        UNKNOWN,
        True,
        [CHECKS],
    ),
    "an anomaly of a self-check that is off": (
        judged({"self_check": of("self_check", "bank", FAIL, age_s=99 * HOUR_S, limit_s=None)}),
        FAIL,
        True,
        [("self_check", "bank")],
    ),
    "an anomaly of a self-check that no longer runs": (
        judged({"self_check": of("self_check", "bank", FAIL, is_on=True, age_s=99 * HOUR_S)}),
        FAIL,
        True,
        [("self_check", "bank"), CHECKS],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_each_set_of_facts_gives_its_verdict(case: str) -> None:
    verdict, state, serves, reasons = CASES[case]
    told = [(reason.check, reason.subject) for reason in verdict.reasons]
    assert (verdict.state, verdict.serves, told) == (state, serves, reasons)
    for reason in verdict.reasons:
        assert reason.headline
        assert reason.words
        assert reason.advice
        assert reason.since <= NOW


def test_a_stale_result_is_never_ok() -> None:
    verdict = judged(STALE, beat_s=HOUR_S)
    assert {check: judged.state for check, judged in verdict.checks.items() if judged.state == OK} == {}
    (finding,) = verdict.checks["disk_space"].findings
    assert (finding.state, finding.since) == (UNKNOWN, NOW - timedelta(hours=1))
    assert finding.words == "it has not been checked since; it was ok: as it was recorded"


def test_a_fault_began_when_it_was_seen_or_recorded_first() -> None:
    (reason,) = judged({NODE[0]: of(*NODE, FAIL, standings={"n2": standing(FAIL, for_s=4.0)})}, node=FAIL).reasons
    assert (reason.since, reason.words) == (NOW - timedelta(seconds=14), "as it is now")
    assert reason.headline == "n2 has not answered"


def test_a_recovery_says_that_it_awaits_confirmation() -> None:
    (reason,) = judged({"canary": of("canary", standings={CLUSTER: standing(FAIL, FAIL, OK)})}).reasons
    assert reason.words == "as it was recorded; the next results have to confirm it"


def test_a_standing_from_the_future_starts_now() -> None:
    known = of("canary", standings={CLUSTER: standing(FAIL, for_s=-HOUR_S)})
    assert judged({"canary": known}).since == NOW
