"""Tests when a leader hands its group back to the preferred leader."""

from __future__ import annotations

from nodes.replicas.rebalance import MAX_BACKOFF_FACTOR, LeaderRebalancer

AFTER = 10


def ticks_until_transfer(rebalance: LeaderRebalancer, limit: int = 10_000) -> int:
    """Returns the ticks until the handover, while the preferred leader is caught up."""
    return next(tick for tick in range(1, limit + 1) if rebalance.tick(True, True))


def test_an_elected_leader_hands_over_once_the_preferred_leader_has_kept_up_for_a_while() -> None:
    rebalance = LeaderRebalancer(AFTER)
    rebalance.begin(was_transferred=False)
    assert ticks_until_transfer(rebalance) == AFTER


def test_the_wait_restarts_if_the_preferred_leader_is_briefly_away() -> None:
    rebalance = LeaderRebalancer(AFTER)
    rebalance.begin(was_transferred=False)
    assert not any(rebalance.tick(True, True) for _ in range(AFTER - 1))
    assert not rebalance.tick(False, False)
    assert ticks_until_transfer(rebalance) == AFTER


def test_a_lagging_preferred_leader_only_pauses_the_wait() -> None:
    rebalance = LeaderRebalancer(AFTER)
    rebalance.begin(was_transferred=True)
    assert not any(rebalance.tick(True, tick % 2 == 0) for tick in range(100 * AFTER))
    rebalance.begin(was_transferred=False)
    assert [rebalance.tick(True, tick % 2 == 0) for tick in range(2 * AFTER)].index(True) == 2 * (AFTER - 1)


def test_a_broken_connection_counts_as_being_away() -> None:
    rebalance = LeaderRebalancer(AFTER)
    rebalance.begin(was_transferred=True)
    rebalance.on_unreachable()
    assert ticks_until_transfer(rebalance) == AFTER


def test_a_transferred_group_stays_until_the_preferred_leader_has_been_away() -> None:
    rebalance = LeaderRebalancer(AFTER)
    rebalance.begin(was_transferred=True)
    assert not any(rebalance.tick(True, True) for _ in range(100 * AFTER))
    rebalance.tick(False, False)
    assert ticks_until_transfer(rebalance) == AFTER


def test_each_wait_is_twice_as_long_up_to_a_bound() -> None:
    rebalance = LeaderRebalancer(AFTER)
    waits = []
    for _ in range(9):
        rebalance.begin(was_transferred=False)
        waits.append(ticks_until_transfer(rebalance) // AFTER)
    assert waits == [1, 2, 4, 8, 16, 32, 64, 64, MAX_BACKOFF_FACTOR]


def test_a_failed_handover_is_retried_later() -> None:
    rebalance = LeaderRebalancer(AFTER)
    rebalance.begin(was_transferred=False)
    assert [ticks_until_transfer(rebalance) for _ in range(3)] == [AFTER, 2 * AFTER, 4 * AFTER]
