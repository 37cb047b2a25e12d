"""Tests the hysteresis of health states, with examples and with random sequences of samples."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from monitoring.checks.states import (
    SEVERITY,
    CheckSample,
    HealthState,
    SubjectState,
    Transition,
    apply_sample,
    apply_samples,
    is_bad,
    worst,
)

START = datetime(2026, 1, 1, tzinfo=UTC)
states = st.sampled_from(HealthState)
thresholds = st.integers(1, 5)


def run(samples: list[str | CheckSample], consecutive: int = 2) -> tuple[SubjectState, list[Transition]]:
    """Applies the samples five seconds apart, and returns the final state and all events."""
    subject_state = None
    changes = []
    for number, given_sample in enumerate(samples):
        sample = given_sample if isinstance(given_sample, CheckSample) else CheckSample("n1", given_sample, f"{number}")
        subject_state, change = apply_sample(subject_state, sample, START + number * timedelta(seconds=5), consecutive)
        changes += [change] if change else []
    assert subject_state is not None
    return subject_state, changes


def transitions(samples: list[str | CheckSample], consecutive: int = 2) -> list[tuple[str, str]]:
    return [(change.before, change.after) for change in run(samples, consecutive)[1]]


def test_one_bad_sample_causes_no_event():
    assert (
        transitions(
            [
                HealthState.OK,
                HealthState.OK,
                HealthState.FAIL,
                HealthState.OK,
                HealthState.OK,
                HealthState.FAIL,
                HealthState.OK,
            ]
        )
        == []
    )


def test_two_bad_samples_change_the_state_and_two_good_ones_restore_it():
    assert transitions(
        [HealthState.OK, HealthState.FAIL, HealthState.FAIL, HealthState.FAIL, HealthState.OK, HealthState.OK]
    ) == [(HealthState.OK, HealthState.FAIL), (HealthState.FAIL, HealthState.OK)]


def test_an_event_has_the_time_and_the_message_of_the_sample_that_caused_it():
    subject_state, changes = run([HealthState.OK, HealthState.FAIL, HealthState.FAIL, HealthState.FAIL])
    assert changes == [Transition("n1", HealthState.OK, HealthState.FAIL, "2")]
    assert subject_state.since == START + timedelta(seconds=10)
    assert subject_state.message == "3"


def test_a_state_moves_only_as_far_as_the_samples_agree():
    assert transitions([HealthState.OK, HealthState.FAIL, HealthState.WARN]) == [(HealthState.OK, HealthState.WARN)]
    assert transitions([HealthState.FAIL, HealthState.FAIL, HealthState.OK, HealthState.WARN]) == [
        (HealthState.UNKNOWN, HealthState.FAIL),
        (HealthState.FAIL, HealthState.WARN),
    ]


def test_a_bad_first_sample_is_unknown_until_it_is_confirmed():
    assert run([HealthState.FAIL])[0].state == HealthState.UNKNOWN
    assert transitions([HealthState.FAIL, HealthState.FAIL]) == [(HealthState.UNKNOWN, HealthState.FAIL)]
    assert transitions([HealthState.FAIL, HealthState.OK, HealthState.OK]) == [(HealthState.UNKNOWN, HealthState.OK)]


def test_a_bad_first_sample_that_needs_no_confirmation_causes_an_event():
    assert transitions([HealthState.FAIL], consecutive=1) == [(HealthState.UNKNOWN, HealthState.FAIL)]


def test_a_good_first_sample_is_no_event():
    assert run([HealthState.OK]) == (SubjectState(HealthState.OK, START, "0", None, (HealthState.OK,)), [])


def test_a_certain_sample_needs_no_second_one_to_make_it_worse():
    restarted = CheckSample("n1", HealthState.WARN, "restarted (boot 2)", conclusive=True)
    assert transitions([HealthState.OK, HealthState.OK, restarted, HealthState.OK, HealthState.OK]) == [
        (HealthState.OK, HealthState.WARN),
        (HealthState.WARN, HealthState.OK),
    ]


def test_a_certain_sample_makes_nothing_better():
    assert transitions(
        [HealthState.FAIL, HealthState.FAIL, CheckSample("n1", HealthState.OK, "", conclusive=True), HealthState.FAIL]
    ) == [(HealthState.UNKNOWN, HealthState.FAIL)]


def test_a_certain_sample_that_is_less_bad_ends_no_failure():
    unsure = CheckSample("n1", HealthState.WARN, "nothing was judged", conclusive=True)
    assert transitions([HealthState.OK, HealthState.FAIL, unsure, HealthState.OK], consecutive=1) == [
        (HealthState.OK, HealthState.FAIL),
        (HealthState.FAIL, HealthState.OK),
    ]


def test_a_certain_bad_first_sample_causes_an_event():
    assert transitions([CheckSample("n1", HealthState.FAIL, "an anomaly", conclusive=True), HealthState.OK], 1) == [
        (HealthState.UNKNOWN, HealthState.FAIL),
        (HealthState.FAIL, HealthState.OK),
    ]
    assert (
        transitions([CheckSample("n1", HealthState.OK, "", conclusive=True)])
        == transitions([CheckSample("n1", HealthState.UNKNOWN, "", conclusive=True)])
        == []
    )


def test_a_subject_without_a_sample_is_gone():
    subject_state = SubjectState(HealthState.FAIL, START, "", None, (HealthState.FAIL, HealthState.FAIL))
    assert apply_samples({"n4": subject_state}, [CheckSample("n1", HealthState.OK, "")], START, 2)[0].keys() == {"n1"}


def test_the_worst_of_nothing_is_unknown():
    assert worst([]) == HealthState.UNKNOWN
    assert worst([HealthState.OK, HealthState.WARN, HealthState.UNKNOWN]) == HealthState.WARN


@given(st.lists(states, min_size=1), states, thresholds)
def test_fewer_samples_than_it_takes_never_move_a_state(history, other, consecutive):
    # The state is settled first, so that earlier samples cannot combine with the following ones.
    settled = [history[-1]] * consecutive
    before = run([*history, *settled], consecutive)[0]
    after = run([*history, *settled, *[other] * (consecutive - 1)], consecutive)[0]
    assert (after.state, after.since) == (before.state, before.since)


@given(st.lists(states), states, thresholds)
def test_enough_equal_samples_always_decide(history, last, consecutive):
    assert run([*history, *[last] * consecutive], consecutive)[0].state == last


@given(st.lists(states, min_size=1), thresholds)
def test_events_join_up_and_end_at_the_state(samples, consecutive):
    subject_state, changes = run(samples, consecutive)
    first = run(samples[:1], consecutive)[0].state
    if is_bad(first):  # an event has led to it
        first = HealthState.UNKNOWN
    befores = [c.before for c in changes]
    afters = [c.after for c in changes]
    assert [first, *afters] == [*befores, subject_state.state]
    assert all(change.before != change.after for change in changes)


@given(st.lists(states, min_size=2), thresholds)
def test_an_event_goes_no_further_than_every_one_of_the_last_samples(samples, consecutive):
    subject_state = None
    for number, state in enumerate(samples):
        subject_state, change = apply_sample(subject_state, CheckSample("n1", state, ""), START, consecutive)
        if change is not None:
            last = [SEVERITY[each] for each in samples[max(0, number + 1 - consecutive) : number + 1]]
            before = SEVERITY[change.before]
            after = SEVERITY[change.after]
            assert after == (min(last) if after > before else max(last))


@pytest.mark.parametrize("consecutive", [1, 3])
def test_only_as_many_samples_are_kept_as_are_needed(consecutive):
    assert len(run([HealthState.OK] * 9, consecutive)[0].recent) == consecutive
