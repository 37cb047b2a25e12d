"""Callers share the web server's connections, threads and CPU time fairly."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from monitoring.server.web.admission import (
    ALLOWANCE,
    ANONYMOUS_PER_SECOND,
    BYTES_PER_SECOND,
    CHEAP_S,
    CREDIT_S,
    MAX_GAP_S,
    MAX_RETRY_AFTER_S,
    MIN_RATE,
    PHASES,
    TARGET_LAG_S,
    ConnectionLimiter,
    CpuThrottle,
    FairQueue,
    QueueFull,
)
from nodes.fairness import repaid


class FakeConnection:
    """A fake connection that records what is done to it."""

    def __init__(self, limiter: ConnectionLimiter, owner: str, is_authenticated: bool = True, held: int = 0) -> None:
        self.owner = owner
        self.is_authenticated = is_authenticated
        self.held = held
        self.is_waiting = self.is_ended = self.is_paused = False
        limiter.add(self)

    def bytes_held(self) -> int:
        return self.held

    def check(self, now: float) -> None:
        """Never times out."""

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False

    def refuse(self, reason: str) -> None:
        self.is_ended = True


@pytest.fixture
def limiter() -> ConnectionLimiter:
    """Allows 16 connections and 100 bytes."""
    return ConnectionLimiter(16, 100)


def pass_a_second(limiter: ConnectionLimiter) -> None:
    for phase in range(PHASES):
        limiter.sweep(phase)


def test_paused_owners_do_not_all_resume_in_the_same_instant() -> None:
    limiter = ConnectionLimiter(1_000, 100)
    connections = [FakeConnection(limiter, f"user {number}") for number in range(500)]
    for connection in connections:
        limiter.received(connection, BYTES_PER_SECOND + 1)
    limiter.sweep(0)
    assert 0 < sum(not connection.is_paused for connection in connections) < 150


def test_the_owner_with_the_most_connections_loses_the_longest_idle_one(limiter: ConnectionLimiter) -> None:
    light = FakeConnection(limiter, "anna")
    greedy = [FakeConnection(limiter, "ben") for _ in range(15)]
    greedy[0].is_waiting = True
    limiter.touch(greedy[1], "ben", True)
    FakeConnection(limiter, "cleo")
    assert [connection.is_ended for connection in greedy] == [False, False, True] + [False] * 12
    assert not light.is_ended
    assert len(limiter) == 16


def test_an_address_that_starts_too_many_requests_is_paused_until_the_next_second(limiter: ConnectionLimiter) -> None:
    busy = FakeConnection(limiter, "192.0.2.1", is_authenticated=False)
    quiet = FakeConnection(limiter, "192.0.2.2", is_authenticated=False)
    logged_in = FakeConnection(limiter, "anna")
    limiter.on_request(quiet)
    for _ in range(ANONYMOUS_PER_SECOND // 2 + 1):
        limiter.on_request(busy)
        limiter.on_request(logged_in)
    assert (busy.is_paused, quiet.is_paused, logged_in.is_paused) == (True, False, False)
    pass_a_second(limiter)
    assert not busy.is_paused


def test_anonymous_callers_only_push_each_other_out(limiter: ConnectionLimiter) -> None:
    logged_in = [FakeConnection(limiter, "anna") for _ in range(5)]
    anonymous = [FakeConnection(limiter, "192.0.2.1", is_authenticated=False) for _ in range(30)]
    assert not any(connection.is_ended for connection in logged_in)
    assert [connection.is_ended for connection in anonymous] == [True] * 19 + [False] * 11


def test_a_newcomer_finds_room_on_a_server_that_users_have_filled(limiter: ConnectionLimiter) -> None:
    logged_in = [FakeConnection(limiter, "anna") for _ in range(16)]
    assert not FakeConnection(limiter, "192.0.2.1", is_authenticated=False).is_ended
    assert logged_in[0].is_ended


def test_a_valid_token_authenticates_a_connection(limiter: ConnectionLimiter) -> None:
    connection = FakeConnection(limiter, "192.0.2.1", is_authenticated=False)
    limiter.touch(connection, "anna", True)
    for _ in range(30):
        FakeConnection(limiter, "192.0.2.1", is_authenticated=False)
    assert not connection.is_ended


def test_a_new_connection_ends_if_all_others_wait_for_answers(limiter: ConnectionLimiter) -> None:
    for _ in range(16):
        FakeConnection(limiter, "anna").is_waiting = True
    assert FakeConnection(limiter, "ben").is_ended
    assert len(limiter) == 16


def test_the_owner_with_the_most_memory_loses_their_largest_connection(limiter: ConnectionLimiter) -> None:
    light = FakeConnection(limiter, "anna", held=45)
    greedy = [FakeConnection(limiter, "ben", held=held) for held in (20, 30, 25)]
    pass_a_second(limiter)
    assert [connection.is_ended for connection in greedy] == [False, True, False]
    assert not light.is_ended


def test_an_owner_who_sends_too_much_is_paused_until_the_next_second(limiter: ConnectionLimiter) -> None:
    busy = FakeConnection(limiter, "anna")
    quiet = FakeConnection(limiter, "ben")
    limiter.received(busy, BYTES_PER_SECOND)
    assert not busy.is_paused
    limiter.received(busy, 1)
    limiter.received(quiet, 1)
    assert busy.is_paused
    assert not quiet.is_paused
    pass_a_second(limiter)
    assert not busy.is_paused


Job = tuple[str, int]


class QueueHarness:
    """A fair queue whose jobs end when the test says so."""

    def __init__(self, threads: int, max_per_caller: int = 100, max_queued: int = 100, max_blocked: int = 0) -> None:
        self.running: list[Job] = []
        self.throttled: set[str] = set()
        self.queue: FairQueue[Job] = FairQueue(
            threads, max_per_caller, max_queued, self.running.append, self.may_begin, max_blocked
        )

    def may_begin(self, caller: str) -> bool:
        return caller not in self.throttled

    def submit(self, caller: str, count: int = 1, first: int = 0) -> None:
        for number in range(first, first + count):
            self.queue.enter((caller, number), caller)

    def end(self, job: Job) -> None:
        if job in self.running:
            self.running.remove(job)
        self.queue.leave(job, job[0])

    def threads(self) -> Counter[str]:
        return Counter(caller for caller, _ in self.running)


def test_a_single_caller_gets_a_quarter_of_the_threads() -> None:
    harness = QueueHarness(threads=16)
    harness.submit("anna", 20)
    assert harness.threads() == {"anna": 4}


def test_many_greedy_callers_leave_threads_for_those_who_have_none() -> None:
    harness = QueueHarness(threads=64)
    for number in range(32):
        harness.submit(f"user {number}", 50)
    harness.submit("anna")
    assert harness.threads()["anna"] == 1


def test_blocked_jobs_give_up_their_places_within_a_limit_that_leaves_room_for_others() -> None:
    harness = QueueHarness(threads=16, max_blocked=16)

    def block_all() -> None:
        for _ in range(10):
            harness.queue.set_aside(lambda job: True, begun_by=math.inf)
            harness.queue.start_waiting()

    harness.submit("anna", 50)
    harness.queue.set_aside(lambda job: True, begun_by=-math.inf)
    harness.queue.set_aside(lambda job: False, begun_by=math.inf)
    harness.queue.start_waiting()
    assert harness.threads() == {"anna": 4}
    block_all()
    assert harness.threads() == {"anna": 4 + 12}
    harness.submit("ben", 50)
    block_all()
    assert harness.threads() == {"anna": 4 + 12, "ben": 2 + 3}
    while harness.running:
        harness.end(harness.running[0])
    harness.submit("anna", 50)
    block_all()
    assert harness.threads() == {"anna": 4 + 12}


def test_no_caller_exceeds_the_thread_limit() -> None:
    harness = QueueHarness(threads=100, max_per_caller=3)
    harness.submit("anna", 20)
    assert harness.threads() == {"anna": 3}


def test_a_thread_goes_to_the_caller_with_the_fewest_and_ties_take_turns() -> None:
    harness = QueueHarness(threads=1)
    harness.submit("anna", 5)
    harness.submit("ben", 2)
    harness.submit("cleo", 2)
    order = []
    while harness.running:
        order.append(harness.running[0][0])
        harness.end(harness.running[0])
    assert "".join(name[0] for name in order) == "aabcabcaa"


def test_a_caller_whose_queue_is_full_is_refused_and_others_are_not() -> None:
    harness = QueueHarness(threads=2, max_queued=2)
    harness.submit("anna", 3)
    with pytest.raises(QueueFull) as refused:
        harness.submit("anna", first=3)
    assert 1 <= refused.value.retry_after <= MAX_RETRY_AFTER_S
    harness.submit("ben")
    assert harness.threads() == {"anna": 1, "ben": 1}


def test_an_abandoned_request_is_never_started() -> None:
    harness = QueueHarness(threads=2)
    harness.submit("anna", 3)
    harness.end(("anna", 1))
    harness.end(("anna", 0))
    assert harness.running == [("anna", 2)]


@given(st.integers(1, 6), st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=60))
def test_every_request_is_started_once_and_no_thread_is_lost(threads: int, steps: list[tuple[str, bool]]) -> None:
    harness = QueueHarness(threads)
    count = 0
    for caller, ends in steps:
        if ends and harness.running:
            harness.end(harness.running[0])
        else:
            harness.submit(caller, first=count)
            count += 1
        assert len(harness.running) <= threads
    ended = 0
    while harness.running:
        harness.end(harness.running[0])
        ended += 1
    assert ended + sum(1 for _, ends in steps if ends) >= count
    harness.submit("new", threads)
    assert harness.running


def test_a_slowed_caller_is_skipped_and_served_later() -> None:
    harness = QueueHarness(threads=8)
    harness.throttled.add("anna")
    harness.submit("anna", 2)
    harness.submit("ben", 1)
    assert harness.threads() == {"ben": 1}
    harness.throttled.clear()
    harness.queue.start_waiting()
    assert harness.threads() == {"ben": 1, "anna": 2}


TICK_S = 0.02


QUEUE = "users"


class ThrottleHarness:
    """A server that runs at most one request per caller and tick. `costs` gives each caller's CPU seconds a request."""

    def __init__(self, **costs: float) -> None:
        self.now = 100.0
        self.throttle = CpuThrottle(lambda: self.now)
        self.costs = costs
        self.used = dict.fromkeys(costs, 0.0)
        self.refused = dict.fromkeys(costs, 0)

    def run(self, seconds: float) -> None:
        """Runs ticks. The event loop lags by the CPU time that each tick used."""
        for _ in range(round(seconds / TICK_S)):
            computed = 0.0
            for caller, cost in list(self.costs.items()):
                if self.throttle.may_begin(caller, QUEUE):
                    self.costs[caller] = self.costs.pop(caller)  # as in `FairQueue`, it goes to the end
                    self.throttle.on_begin(caller, QUEUE)
                    self.throttle.charge(caller, cost)
                    self.used[caller] += cost
                    computed += cost
                else:
                    self.refused[caller] += 1
            self.now += max(TICK_S, computed)
            self.throttle.observe_lag(computed)


def test_a_single_caller_is_never_slowed() -> None:
    harness = ThrottleHarness(anna=0.1)
    harness.run(20)
    assert harness.refused == {"anna": 0}


def test_nobody_is_slowed_while_the_loop_keeps_up() -> None:
    harness = ThrottleHarness(anna=0.004, ben=0.004)
    harness.run(20)
    assert sum(harness.refused.values()) == 0


def test_busy_callers_share_the_available_time_equally() -> None:
    harness = ThrottleHarness(anna=0.02, ben=0.02, carla=0.04, dora=0.0005)
    harness.run(60)
    assert harness.refused["dora"] == 0
    assert harness.refused["anna"] > 0
    busy = [harness.used[caller] for caller in ("anna", "ben", "carla")]
    assert max(busy) < 1.3 * min(busy)


def test_a_caller_who_used_much_time_waits_for_a_while() -> None:
    harness = ThrottleHarness(anna=0.0, ben=0.0)
    for caller in harness.costs:
        harness.throttle.charge(caller, 3.0)
    harness.throttle.observe_lag(2 * TARGET_LAG_S)
    assert not harness.throttle.may_begin("anna", QUEUE)
    harness.now += 5.0
    harness.throttle.observe_lag(0.0)
    assert harness.throttle.may_begin("anna", QUEUE)


@pytest.mark.parametrize("callers", [2, 40])
def test_many_costly_callers_get_no_more_time_than_a_few(callers: int) -> None:
    harness = ThrottleHarness(
        **{f"user {number}": 2 * CHEAP_S for number in range(callers)}, dora=ALLOWANCE * TICK_S / 2
    )
    harness.throttle.observe_lag(2 * TARGET_LAG_S)
    harness.run(30)
    before = sum(harness.used.values()) - harness.used["dora"]
    began = harness.now
    harness.run(60)
    assert MIN_RATE < (sum(harness.used.values()) - harness.used["dora"] - before) / (harness.now - began) < 0.4
    assert harness.refused["dora"] == 0


def test_a_few_slow_requests_of_a_light_caller_do_not_add_up_during_an_attack() -> None:
    harness = ThrottleHarness(**{f"user {number}": 5 * CHEAP_S for number in range(40)})
    for second in range(60):
        harness.run(1)
        for cpu_s in [CHEAP_S / 10] * 10 + [3 * CHEAP_S]:
            assert harness.throttle.may_begin("dora", QUEUE), second
            harness.throttle.on_begin("dora", QUEUE)
            harness.throttle.charge("dora", cpu_s)
        harness.throttle.observe_lag(100 * TARGET_LAG_S)


def test_costly_requests_do_not_start_together() -> None:
    harness = ThrottleHarness()
    throttle = harness.throttle
    for caller, cpu_s in {"anna": 3 * CHEAP_S, "ben": 3 * CHEAP_S, "dora": CHEAP_S / 3}.items():
        throttle.on_begin(caller, QUEUE)
        throttle.charge(caller, cpu_s)
    throttle.observe_lag(2 * TARGET_LAG_S)
    throttle.on_begin("anna", QUEUE)
    assert [throttle.may_begin(caller, QUEUE) for caller in ("anna", "ben", "dora", "new")] == [
        False,
        False,
        True,
        True,
    ]
    assert throttle.may_begin("ben", "another queue")
    throttle.on_begin("new", QUEUE)
    assert not throttle.may_begin("new", QUEUE), "its first request has not ended"
    harness.now += MAX_GAP_S
    assert throttle.may_begin("ben", QUEUE)


def test_a_user_of_the_admin_does_not_wait_for_many_busy_callers() -> None:
    harness = ThrottleHarness(**{f"user {number}": 2 * CHEAP_S for number in range(40)})
    harness.run(10)
    for caller in ("admin", "other"):
        harness.throttle.charge(caller, 0.3, is_admin=caller == "admin")
    harness.run((0.3 - CREDIT_S) / MIN_RATE)
    assert (harness.throttle.may_begin("admin", QUEUE), harness.throttle.may_begin("other", QUEUE)) == (True, False)


@pytest.mark.parametrize(
    ("debts", "seconds", "left"),
    [({}, 1.0, {}), ({"a": 0.5, "b": 0.4}, 1.0, {}), ({"a": 0.2, "b": 9.0, "c": 9.0}, 1.0, {"b": 8.6, "c": 8.6})],
)
def test_a_small_debtor_leaves_the_rest_to_others(
    debts: dict[Hashable, float], seconds: float, left: dict[str, float]
) -> None:
    assert repaid(debts, seconds) == pytest.approx(left)
