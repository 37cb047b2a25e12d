"""Tests `Oracle` and `TimestampBatcher` (cases O01, O02, O05 to O07), without the quorum round."""

from __future__ import annotations

import random

import pytest

from nodes.core.oracle import LOGICAL_BITS, Oracle, TimestampBatcher, TimestampRequest, TimestampResponse, at_ms

CLOCK_MS = 1_700_000_000_000
AHEAD_MS = 3_000


def leading(reserved: int = 0, clock_ms: int = CLOCK_MS) -> Oracle:
    """Returns a leader whose first reservation is applied."""
    oracle = Oracle()
    oracle.become_leader(reserved)
    oracle.on_reserved(oracle.reserve(AHEAD_MS, clock_ms))
    return oracle


# -- the oracle


def test_o01_values_rise_when_the_clock_steps_back() -> None:
    """O01: the leader's wall clock steps back by ten seconds."""
    oracle = leading()
    values = [oracle.allocate(1, CLOCK_MS + step) for step in (0, 5, -10_000, -10_000, -9_000, 6)]
    assert values == sorted(set(values))
    assert min(values) > 0


def test_o02_a_new_leader_starts_above_the_highest_reservation_in_the_log() -> None:
    """O02: A has issued its whole reservation, and B's clock is five seconds behind."""
    a = Oracle()
    a.become_leader(0)
    reserved = a.reserve(AHEAD_MS, CLOCK_MS)
    a.on_reserved(reserved)
    last = a.allocate(reserved - at_ms(CLOCK_MS) + 1, CLOCK_MS) + reserved - at_ms(CLOCK_MS)
    assert last == reserved
    b = leading(reserved, CLOCK_MS - 5_000)
    assert b.allocate(1, CLOCK_MS - 5_000) == last + 1


def test_o02_a_new_leader_gives_nothing_before_a_reservation_of_its_own() -> None:
    """O02: a leader must not use an earlier leader's reservation."""
    oracle = Oracle()
    oracle.become_leader(at_ms(CLOCK_MS + 60_000))
    assert oracle.allocate(1, CLOCK_MS) == 0


def test_o05_nothing_is_given_above_the_applied_reservation() -> None:
    """O05: a reservation that is proposed and not applied does not count."""
    oracle = leading()
    limit = oracle.limit
    assert oracle.reserve(AHEAD_MS, CLOCK_MS + AHEAD_MS) > limit
    extra = limit - at_ms(CLOCK_MS) + 1
    assert oracle.allocate(extra, CLOCK_MS) == at_ms(CLOCK_MS)
    assert oracle.allocate(1, CLOCK_MS) == 0
    oracle.on_reserved(oracle.proposed)
    assert oracle.allocate(1, CLOCK_MS) == limit + 1


def test_o05_a_clock_beyond_the_reservation_does_not_exceed_it() -> None:
    oracle = leading()
    assert oracle.allocate(1, CLOCK_MS + 2 * AHEAD_MS) <= oracle.limit


def test_a_refused_take_uses_nothing_up() -> None:
    oracle = leading()
    last_issued = oracle.last_issued
    assert oracle.allocate(oracle.limit + 1, CLOCK_MS) == 0
    assert oracle.last_issued == last_issued


def test_a_reservation_is_renewed_when_less_than_half_is_left_and_proposed_once() -> None:
    oracle = leading()
    assert oracle.reserve(AHEAD_MS, CLOCK_MS + AHEAD_MS // 2) == 0
    proposed = oracle.reserve(AHEAD_MS, CLOCK_MS + AHEAD_MS // 2 + 1)
    assert proposed == at_ms(CLOCK_MS + AHEAD_MS // 2 + 1 + AHEAD_MS)
    assert oracle.reserve(AHEAD_MS, CLOCK_MS + AHEAD_MS // 2 + 1) == 0


def test_successive_leaders_do_not_drive_time_away_from_the_clock() -> None:
    """Each leader starts above the previous reservation, but only the first reserves the full margin."""
    oracle = leading()
    for _ in range(20):
        oracle = leading(oracle.limit)
        assert oracle.allocate(1_000, CLOCK_MS) > 0
    assert oracle.last_issued < at_ms(CLOCK_MS + 2 * AHEAD_MS)


def test_values_ahead_of_the_clock_never_run_out() -> None:
    oracle = leading(at_ms(CLOCK_MS + 60_000))
    last = 0
    for _ in range(200):
        oracle.on_reserved(oracle.reserve(AHEAD_MS, CLOCK_MS))
        first = oracle.allocate(100_000, CLOCK_MS)
        assert first > last
        last = first + 99_999


def test_an_older_reservation_applied_later_does_not_lower_the_limit() -> None:
    oracle = leading()
    limit = oracle.limit
    oracle.on_reserved(limit - 5)
    assert oracle.limit == limit


def test_o07_the_counter_carries_into_the_milliseconds() -> None:
    """O07: more than 2^16 values are issued in one millisecond."""
    oracle = leading()
    first = oracle.allocate(1, CLOCK_MS)
    assert first == at_ms(CLOCK_MS)
    assert oracle.allocate(1 << LOGICAL_BITS, CLOCK_MS) == first + 1
    following = oracle.allocate(1, CLOCK_MS)
    assert following == first + 1 + (1 << LOGICAL_BITS)
    assert following >> LOGICAL_BITS == CLOCK_MS + 1
    assert oracle.allocate(1, CLOCK_MS + 1) == following + 1


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(20))
def test_no_value_is_issued_twice_across_leaders(seed: int, offset: int) -> None:
    """Mixes O01, O02 and O05 at random: clocks jump, leaders change, and reservations are applied late or lost."""
    rng = random.Random(seed + offset)
    oracle = Oracle()
    reserved = 0
    last = 0
    in_log = [0]
    oracle.become_leader(0)
    for _ in range(300):
        clock = CLOCK_MS + rng.randrange(-8_000, 8_000)
        action = rng.random()
        if action < 0.05:
            in_log.clear()  # the old leader's unapplied reservations are lost
            oracle = Oracle()
            oracle.become_leader(reserved)
        elif action < 0.4 and (until := oracle.reserve(AHEAD_MS, clock)):
            in_log.append(until)
        elif action < 0.6 and in_log:
            reserved = max(reserved, in_log[0])
            oracle.on_reserved(in_log.pop(0))
        else:
            count = rng.choice([1, 3, 70_000])
            first = oracle.allocate(count, clock)
            assert first == 0 or first > last
            assert first == 0 or first + count - 1 <= reserved
            last = first + count - 1 if first else last


# -- the batcher


class BatcherHarness:
    """Wraps a batcher on n3 after its second start, and records the value that each caller got."""

    def __init__(self, boot: int = 2) -> None:
        self.batcher = TimestampBatcher(3, boot)
        self.received: dict[str, int] = {}

    def enqueue(self, *names: str) -> None:
        for name in names:
            self.batcher.enqueue(lambda ts, name=name: self._take(name, ts))  # type: ignore[misc]

    def _take(self, name: str, ts: int) -> None:
        assert name not in self.received, "each caller gets one value"
        self.received[name] = ts


def test_callers_in_one_turn_share_a_message() -> None:
    node = BatcherHarness()
    assert node.batcher.flush(0) is None
    node.enqueue("a", "b", "c")
    assert node.batcher.has_queued
    assert node.batcher.flush(0) == TimestampRequest(3, 2, 1, 3)
    assert not node.batcher.has_queued
    node.batcher.on_response(TimestampResponse(2, 1, 700))
    assert node.received == {"a": 700, "b": 701, "c": 702}


def test_a_reply_serves_only_callers_that_waited_when_the_request_was_first_sent() -> None:
    node = BatcherHarness()
    node.enqueue("a")
    node.batcher.flush(0)
    node.enqueue("late")
    node.batcher.on_response(TimestampResponse(2, 1, 700))
    assert node.received == {"a": 700}
    assert node.batcher.flush(1) == TimestampRequest(3, 2, 2, 1)
    node.batcher.on_response(TimestampResponse(2, 2, 800))
    assert node.received == {"a": 700, "late": 800}


def test_o06_reordered_replies_reach_their_own_callers() -> None:
    """O06: the replies to two batches arrive in reverse order, and one arrives twice."""
    node = BatcherHarness()
    node.enqueue("a", "b")
    node.batcher.flush(0)
    node.enqueue("c")
    node.batcher.flush(1)
    for reply in (TimestampResponse(2, 2, 900), TimestampResponse(2, 1, 500), TimestampResponse(2, 2, 950)):
        node.batcher.on_response(reply)
    assert node.received == {"a": 500, "b": 501, "c": 900}


def test_o06_a_lost_request_is_resent_for_its_original_callers() -> None:
    """O06: the resent request has the same number and count, and the first reply counts."""
    node = BatcherHarness()
    node.enqueue("a", "b")
    sent = node.batcher.flush(0)
    node.enqueue("late")
    assert node.batcher.overdue(3, 4) == []
    assert node.batcher.overdue(4, 4) == [sent]
    assert node.batcher.overdue(5, 4) == [], "the timeout starts again"
    assert node.batcher.overdue(8, 4) == [sent]
    node.batcher.on_response(TimestampResponse(2, 1, 600))
    node.batcher.on_response(TimestampResponse(2, 1, 650))
    assert node.received == {"a": 600, "b": 601}
    assert node.batcher.overdue(99, 4) == []


def test_o06_a_reply_from_before_a_restart_is_dropped() -> None:
    """O06: request numbers start again at every boot, so the boot is part of a request's identity."""
    node = BatcherHarness(boot=3)
    node.enqueue("a")
    node.batcher.flush(0)
    node.batcher.on_response(TimestampResponse(2, 1, 500))
    assert node.received == {}
    node.batcher.on_response(TimestampResponse(3, 1, 501))
    assert node.received == {"a": 501}
