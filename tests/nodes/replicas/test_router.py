"""Tests how the router guesses the leaders of groups."""

from __future__ import annotations

import pytest

from nodes.replicas.router import HINT_TICKS, Router


def router() -> Router:
    return Router({"c1": (1, 2, 3), "s1": (2, 3, 1)})


def test_the_first_guess_is_the_preferred_leader() -> None:
    assert (router().leader_of("c1"), router().leader_of("s1")) == (1, 2)


def test_an_unknown_group_has_no_leader() -> None:
    guesses = router()
    guesses.on_leader_hint("s9", 1, 2)
    assert guesses.leader_of("s9") == 0


def test_a_refusal_that_names_the_leader_is_believed() -> None:
    guesses = router()
    guesses.on_leader_hint("s1", 2, 1)
    assert guesses.leader_of("s1") == 1


@pytest.mark.parametrize("hint", [0, 2])
def test_a_refusal_without_a_usable_hint_moves_to_the_next_member(hint: int) -> None:
    """The hints name no leader, and the refusing node itself."""
    guesses = router()
    guesses.on_leader_hint("s1", 2, hint)
    assert guesses.leader_of("s1") == 3


def test_a_hint_may_name_an_unknown_member_and_expires_in_favour_of_the_newest_announcement() -> None:
    guesses = router()
    guesses.on_leader("s1", 5, 3)
    guesses.on_leader("s1", 4, 1)
    guesses.on_leader_hint("s1", 3, 9)
    for _ in range(HINT_TICKS):
        assert guesses.leader_of("s1") == 9
        guesses.tick()
    assert guesses.leader_of("s1") == 3


def test_refusals_cycle_through_all_members() -> None:
    guesses = router()
    tried = []
    for _ in range(4):
        tried.append(guesses.leader_of("s1"))
        guesses.on_leader_hint("s1", tried[-1], 0)
    assert tried == [2, 3, 1, 2]


def test_a_late_refusal_from_an_earlier_guess_is_ignored() -> None:
    guesses = router()
    guesses.on_leader_hint("s1", 2, 3)
    guesses.on_leader_hint("s1", 2, 1)
    assert guesses.leader_of("s1") == 3


def test_a_local_replica_overrides_hints() -> None:
    guesses = router()
    led_by = [3]
    guesses.add_local("s1", lambda: led_by[0])
    guesses.on_leader_hint("s1", 3, 1)
    assert guesses.leader_of("s1") == 3
    led_by[0] = 0
    assert guesses.leader_of("s1") == 0


def test_a_lost_peer_is_no_longer_guessed() -> None:
    guesses = router()
    guesses.on_peer_lost(2)
    assert (guesses.leader_of("c1"), guesses.leader_of("s1")) == (1, 3)
