"""Callers share the threads fairly. A caller with too many requests is told when to retry."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from txstore.server.web.lanes import RETRY_AFTER_MAX_S, Full, Lane

Job = tuple[str, int]


class Scene:
    """A lane whose jobs end when the test says so."""

    def __init__(self, threads: int, most: int = 100, queue: int = 100) -> None:
        self.running: list[Job] = []
        self.slowed: set[str] = set()
        self.lane: Lane[Job] = Lane(threads, most, queue, self.running.append, self.may_begin)

    def may_begin(self, caller: str) -> bool:
        return caller not in self.slowed

    def ask(self, caller: str, count: int = 1, first: int = 0) -> None:
        for number in range(first, first + count):
            self.lane.enter((caller, number), caller)

    def end(self, job: Job) -> None:
        if job in self.running:
            self.running.remove(job)
        self.lane.leave(job, job[0])

    def threads(self) -> Counter[str]:
        return Counter(caller for caller, _ in self.running)


def test_a_single_caller_gets_a_quarter_of_the_threads() -> None:
    scene = Scene(threads=16)
    scene.ask("anna", 20)
    assert scene.threads() == {"anna": 4}


def test_many_greedy_callers_leave_threads_for_those_who_have_none() -> None:
    scene = Scene(threads=64)
    for number in range(32):
        scene.ask(f"user {number}", 50)
    scene.ask("anna")
    assert scene.threads()["anna"] == 1


def test_no_caller_exceeds_the_thread_limit() -> None:
    scene = Scene(threads=100, most=3)
    scene.ask("anna", 20)
    assert scene.threads() == {"anna": 3}


def test_a_thread_goes_to_the_caller_with_the_fewest_and_ties_take_turns() -> None:
    scene = Scene(threads=1)
    scene.ask("anna", 5)
    scene.ask("ben", 2)
    scene.ask("cleo", 2)
    order = []
    while scene.running:
        order.append(scene.running[0][0])
        scene.end(scene.running[0])
    assert "".join(name[0] for name in order) == "aabcabcaa"


def test_a_caller_whose_queue_is_full_is_refused_and_others_are_not() -> None:
    scene = Scene(threads=2, queue=2)
    scene.ask("anna", 3)
    with pytest.raises(Full) as refused:
        scene.ask("anna", first=3)
    assert 1 <= refused.value.retry_after <= RETRY_AFTER_MAX_S
    scene.ask("ben")
    assert scene.threads() == {"anna": 1, "ben": 1}


def test_an_abandoned_request_is_never_started() -> None:
    scene = Scene(threads=2)
    scene.ask("anna", 3)
    scene.end(("anna", 1))
    scene.end(("anna", 0))
    assert scene.running == [("anna", 2)]


@given(st.integers(1, 6), st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=60))
def test_every_request_is_started_once_and_no_thread_is_lost(threads: int, steps: list[tuple[str, bool]]) -> None:
    scene, count = Scene(threads), 0
    for caller, ends in steps:
        if ends and scene.running:
            scene.end(scene.running[0])
        else:
            scene.ask(caller, first=count)
            count += 1
        assert len(scene.running) <= threads
    ended = 0
    while scene.running:
        scene.end(scene.running[0])
        ended += 1
    assert ended + sum(1 for _, ends in steps if ends) >= count
    scene.ask("new", threads)
    assert scene.running


def test_a_slowed_caller_is_skipped_and_served_later() -> None:
    scene = Scene(threads=8)
    scene.slowed.add("anna")
    scene.ask("anna", 2)
    scene.ask("ben", 1)
    assert scene.threads() == {"ben": 1}
    scene.slowed.clear()
    scene.lane.start_waiting()
    assert scene.threads() == {"ben": 1, "anna": 2}
