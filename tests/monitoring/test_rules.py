"""Tests each check's states and messages with made-up facts."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from monitoring.checks.base import Source, StatusPoll
from monitoring.checks.rules import CHECKS, MIB, CanaryResult, Check, build_check
from monitoring.checks.states import CheckSample, HealthState, SubjectState
from monitoring.health.runs import SOURCES
from tests.support.statuses import CLOCK_MS, group, node, status

NO_STATUS = StatusPoll(None, "no node answers")


def evaluate(
    name: str, facts: Any, previous: dict[str, SubjectState] | None = None, **thresholds: Any
) -> dict[str, CheckSample]:
    return {sample.subject: sample for sample in build_check(name, thresholds).evaluate(facts, previous or {})}


def states(name: str, cluster_status: dict[str, Any], **thresholds: Any) -> dict[str, str]:
    return {
        subject: sample.state for subject, sample in evaluate(name, StatusPoll(cluster_status), **thresholds).items()
    }


def subject_state(state: str, value: float | None = None) -> SubjectState:
    return SubjectState(state, datetime(2026, 1, 1, tzinfo=UTC), "", value, (state,))


@pytest.mark.parametrize("name", [name for name, check in CHECKS.items() if check.source == Source.STATUS])
def test_a_healthy_cluster_is_ok_and_no_subject_is_ok_without_a_status(name):
    assert set(states(name, status()).values()) == {HealthState.OK}
    samples = evaluate(name, NO_STATUS, {"n1": subject_state(HealthState.OK, 5.0), "n2": subject_state(HealthState.OK)})
    expected = HealthState.FAIL if name == "node_answers" else HealthState.UNKNOWN
    assert [(s.subject, s.state, s.message, s.value) for s in samples.values()] == [
        ("n1", expected, "no node answers", 5.0),
        ("n2", expected, "no node answers", None),
    ]
    assert list(evaluate(name, NO_STATUS)) == ["cluster"]


def test_a_node_that_is_only_slow_is_not_taken_for_dead():
    slow = node(2, up=False, since_ms=CLOCK_MS - 400)
    groups = [group("s0", leader=None, nodes=(1, 3)), group("s1", leader=None, nodes=(1, 3))]
    groups[0]["members"] = [1, 2, 3]
    cluster_status = status([node(1), slow, node(3)], groups)
    assert states("node_answers", cluster_status) == {"n1": "ok", "n2": "ok", "n3": "ok"}
    assert states("group_leader", cluster_status) == {"s0": "unknown", "s1": "fail"}


def test_a_silent_node_fails_alone_and_keeps_its_boot_number():
    cluster_status = status(nodes=[node(1), node(2, up=False), node(3)])
    found = evaluate("node_answers", StatusPoll(cluster_status), {"n2": subject_state(HealthState.OK, 3.0)})
    assert [found[name].state for name in ("n1", "n2", "n3")] == [HealthState.OK, HealthState.FAIL, HealthState.OK]
    assert found["n2"].message == "n2 (127.0.0.1:7102) did not answer"
    assert found["n2"].value == 3.0


def test_a_quick_restart_is_detected_by_the_boot_number():
    cluster_status = status(nodes=[node(1, boot=4)])
    found = evaluate("node_answers", StatusPoll(cluster_status), {"n1": subject_state(HealthState.OK, 3.0)})["n1"]
    assert found == CheckSample("n1", HealthState.WARN, "n1 restarted (boot 4)", 4, conclusive=True)
    assert (
        evaluate("node_answers", StatusPoll(cluster_status), {"n1": subject_state(HealthState.FAIL, 3.0)})["n1"].state
        == HealthState.OK
    )
    assert (
        evaluate("node_answers", StatusPoll(cluster_status), {"n1": subject_state(HealthState.OK, 4.0)})["n1"].state
        == HealthState.OK
    )
    assert (
        evaluate("node_answers", StatusPoll(cluster_status), {"n1": subject_state(HealthState.OK, None)})["n1"].state
        == HealthState.OK
    )


def test_a_group_without_a_leader_fails():
    cluster_status = status(groups=[group("c1"), group("s0", leader=None)])
    assert states("group_leader", cluster_status) == {"c1": HealthState.OK, "s0": HealthState.FAIL}


@pytest.mark.parametrize(
    ("lag", "state"),
    [
        (0, HealthState.OK),
        (999, HealthState.OK),
        (1_000, HealthState.WARN),
        (9_999, HealthState.WARN),
        (10_000, HealthState.FAIL),
    ],
)
def test_the_lag_of_a_node_is_that_of_its_worst_replica(lag, state):
    cluster_status = status(groups=[group("s0"), group("s1", lags={2: lag})])
    assert states("replica_lag", cluster_status) == {"n1": HealthState.OK, "n2": state, "n3": HealthState.OK}


def test_a_stopped_replica_fails_whatever_its_lag():
    cluster_status = status(groups=[group("s1", stopped={3: "slot 7 names a version that is not there"})])
    found = evaluate("replica_lag", StatusPoll(cluster_status))["n3"]
    assert (found.state, found.value) == (HealthState.FAIL, 0)
    assert found.message == "a replica on n3 has stopped: s1: slot 7 names a version that is not there"


@pytest.mark.parametrize(
    ("ago_ms", "state"), [(9_000, HealthState.OK), (299_999, HealthState.OK), (300_000, HealthState.WARN)]
)
def test_it_says_when_the_replicas_compared_their_rows_and_warns_if_that_is_long_ago(ago_ms, state):
    cluster_status = status(
        groups=[group("c1"), group("s0") | {"compared_ago_ms": 0}, group("s1") | {"compared_ago_ms": ago_ms}]
    )
    found = evaluate("replica_lag", StatusPoll(cluster_status))["n2"]
    assert (found.state, found.message) == (state, f"n2 has all entries; replicas compared {ago_ms // 1_000} s ago")


@pytest.mark.parametrize("name", ["replica_lag", "disk_space", "clock_difference"])
def test_the_facts_of_a_silent_node_are_unknown(name):
    cluster_status = status(nodes=[node(1), node(2, up=False), node(3)], groups=[group("s0", nodes=(1, 3))])
    assert states(name, cluster_status) == {"n1": HealthState.OK, "n2": HealthState.UNKNOWN, "n3": HealthState.OK}


def test_the_lag_of_a_learner_is_ignored():
    joined = [node(1), node(2), node(3), node(4)]
    groups = [group("s0", nodes=(1, 2, 3, 4), lags={4: 50_000, 2: 1_000}, learners=(4,))]
    assert states("replica_lag", status(nodes=joined, groups=groups)) == {
        "n1": HealthState.OK,
        "n2": HealthState.WARN,
        "n3": HealthState.OK,
        "n4": HealthState.OK,
    }


def test_the_lag_of_a_replica_that_builds_its_store_or_has_moved_away_is_ignored():
    child = group("s7", lags={2: 50_000, 3: 50_000}) | {"members": [1, 2]}
    child["replicas"][1]["role"] = "building"
    assert states("replica_lag", status(groups=[child])) == {
        "n1": HealthState.OK,
        "n2": HealthState.OK,
        "n3": HealthState.OK,
    }


def test_a_removed_node_becomes_ok_and_is_then_dropped():
    cluster_status = StatusPoll(status(nodes=[node(1), node(3)], gone=[2]))
    for name in ("node_answers", "replica_lag", "disk_space", "clock_difference"):
        for state in (HealthState.FAIL, HealthState.UNKNOWN, HealthState.WARN):
            found = evaluate(
                name, cluster_status, {"n1": subject_state(HealthState.OK), "n2": subject_state(state, 3.0)}
            )
            assert (found["n2"].state, found["n2"].message) == (HealthState.OK, "n2 was removed from the cluster")
        assert set(
            evaluate(
                name, cluster_status, {"n1": subject_state(HealthState.OK), "n2": subject_state(HealthState.OK, 3.0)}
            )
        ) == {
            "n1",
            "n3",
        }
        assert set(evaluate(name, cluster_status)) == {"n1", "n3"}


@pytest.mark.parametrize(
    ("oldest_ms", "state"),
    [(0, HealthState.OK), (9_999, HealthState.OK), (10_000, HealthState.WARN), (60_000, HealthState.FAIL)],
)
def test_the_oldest_in_doubt_is_evaluated_by_its_age(oldest_ms, state):
    found = evaluate("in_doubt_age", StatusPoll(status(in_doubt={"count": 3, "oldest_ms": oldest_ms})))["cluster"]
    assert (found.state, found.value) == (state, oldest_ms)
    assert found.message.startswith("3 in doubt")


@pytest.mark.parametrize(
    ("free_mib", "state"),
    [(2_048, HealthState.OK), (2_047, HealthState.WARN), (512, HealthState.WARN), (511, HealthState.FAIL)],
)
def test_disk_space_is_evaluated_per_node(free_mib, state):
    cluster_status = status(nodes=[node(1), node(2, free_bytes=free_mib * MIB)])
    assert states("disk_space", cluster_status) == {"n1": HealthState.OK, "n2": state}


def test_a_node_that_refuses_writes_fails_however_much_is_free():
    found = evaluate("disk_space", StatusPoll(status(nodes=[node(1), node(2, refusal="its disk is read-only")])))
    assert (found["n1"].state, found["n2"].state) == (HealthState.OK, HealthState.FAIL)
    assert "its disk is read-only" in found["n2"].message


@pytest.mark.parametrize(
    ("ahead_ms", "state"),
    [
        (499, HealthState.OK),
        (500, HealthState.WARN),
        (-500, HealthState.WARN),
        (10_000, HealthState.FAIL),
        (-10_000, HealthState.FAIL),
    ],
)
def test_clocks_are_compared_with_the_median_whichever_node_answers(ahead_ms, state):
    from_skewed_node = status(nodes=[node(1), node(2, clock_ahead_ms=-ahead_ms), node(3, clock_ahead_ms=-ahead_ms)])
    from_other_node = status(nodes=[node(1, clock_ahead_ms=ahead_ms), node(2), node(3)])
    for cluster_status in (from_skewed_node, from_other_node):
        assert states("clock_difference", cluster_status) == {"n1": state, "n2": HealthState.OK, "n3": HealthState.OK}


@pytest.mark.parametrize(
    ("change", "state", "message"),
    [
        ({"icu": "153.120"}, HealthState.FAIL, "icu collations differ: n1 has 153.128, n2 has 153.120"),
        ({"libc": "none"}, HealthState.WARN, "libc collations differ"),
        ({"extensions": "citext"}, HealthState.WARN, "n2 lacks pgcrypto"),
        ({"missing_confinement": "Landlock"}, HealthState.WARN, "n2 cannot confine its PostgreSQL"),
    ],
)
def test_a_node_with_another_build_of_postgresql_is_noticed(change, state, message):
    nodes = [node(1), node(2, postgres=node(1)["postgres"] | change), node(3, up=False)]
    (sample,) = evaluate("postgres_builds", StatusPoll(status(nodes=nodes))).values()
    assert (sample.state, message in sample.message) == (state, True)


@pytest.mark.parametrize(
    ("nodes", "learners", "state"), [([1], [], "ok"), ([1, 2, 3], [3], "warn"), ([1, 2, 3], [], "ok")]
)
def test_a_group_with_two_voters_is_noticed(nodes, learners, state):
    groups = [group("s0"), group("s1", nodes=nodes, learners=learners)]
    (sample,) = evaluate("redundancy", StatusPoll(status(groups=groups))).values()
    assert sample.state == state


@pytest.mark.parametrize(("waiting_ms", "state"), [(None, "ok"), (599_999, "ok"), (600_000, "warn")])
def test_a_split_that_waits_long_is_noticed(waiting_ms, state):
    groups = [group("s0"), group("s1") | {"split_waiting_ms": waiting_ms}, group("s2") | {"split_waiting_ms": 50}]
    (sample,) = evaluate("splits", StatusPoll(status(groups=groups))).values()
    assert (sample.state, "s1" in sample.message) == (state, state == "warn")


def test_a_clock_jump_is_reported_for_a_minute_even_if_all_clocks_agree():
    def warnings_after(minutes: float) -> dict[str, str]:
        change = {"at_ms": 60_000, "kind": "clock set", "node": 2, "group": "", "words": "by +7,200.0 s"}
        cluster_status = status() | {"clock_ms": 60_000 + int(minutes * 60_000), "changes": [change]}
        return {
            name: sample.message
            for name, sample in evaluate("clock_difference", StatusPoll(cluster_status)).items()
            if sample.state == HealthState.WARN
        }

    assert warnings_after(0.9) == {"n2": "n2 is 0 ms behind the median clock; it was set by +7,200.0 s"}
    assert warnings_after(1.1) == {}


def test_the_canary_warns_when_it_is_slow_and_fails_when_it_fails():
    def canary(result: CanaryResult) -> str:
        return evaluate("canary", result)["cluster"].state

    assert canary(CanaryResult(HealthState.OK, "", 999.0)) == HealthState.OK
    assert canary(CanaryResult(HealthState.OK, "", 1_000.0)) == HealthState.WARN
    assert canary(CanaryResult(HealthState.FAIL, "no quorum", 5_000.0)) == HealthState.FAIL
    assert canary(CanaryResult(HealthState.FAIL, "no quorum")) == HealthState.FAIL


def test_thresholds_are_taken_as_given():
    assert states("disk_space", status(nodes=[node(1, free_bytes=5 * MIB)]), warn_mib=5, fail_mib=1.5) == {
        "n1": HealthState.OK
    }


@pytest.mark.parametrize(
    ("name", "thresholds", "message"),
    [
        ("nodes", {}, "there is no check 'nodes'"),
        ("canary", {"fail_ms": 3}, "canary has no threshold 'fail_ms'; it has patience, warn_ms"),
        ("canary", {"warn_ms": "3"}, "warn_ms must be a number that is not negative, not '3'"),
        ("canary", {"warn_ms": True}, "warn_ms must be a number"),
        ("canary", {"warn_ms": -1}, "warn_ms must be a number"),
        ("canary", {"warn_ms": float("nan")}, "warn_ms must be a number"),
        ("canary", {"warn_ms": float("inf")}, "warn_ms must be a number"),
        ("canary", {"patience": 0}, "patience must be a whole number from 1 to 100"),
        ("canary", {"patience": 101}, "patience must be a whole number"),
        ("canary", {"patience": 2.0}, "patience must be a whole number"),
        ("canary", {"patience": True}, "patience must be a whole number"),
    ],
)
def test_an_invalid_threshold_is_refused_with_an_explanation(name, thresholds, message):
    with pytest.raises(ValueError, match=message.replace("?", r"\?")):
        build_check(name, thresholds)


def test_every_check_has_a_name_a_title_and_one_source():
    for name, check in CHECKS.items():
        assert issubclass(check, Check)
        assert (check.name, check.source in SOURCES) == (name, True)
        assert check.title
        assert check.__doc__
