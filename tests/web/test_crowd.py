"""When connections or memory run short, the server closes the connection that is needed least."""

from __future__ import annotations

import pytest

from txstore.server.web.crowd import BYTES_A_SECOND, PHASES, STRANGERS_A_SECOND, Crowd


class Line:
    """A fake connection that records what is done to it."""

    def __init__(self, crowd: Crowd, owner: str, is_known: bool = True, held: int = 0) -> None:
        self.owner, self.is_known, self.held = owner, is_known, held
        self.is_waiting = self.is_ended = self.is_paused = False
        crowd.add(self)

    def bytes_held(self) -> int:
        return self.held

    def check(self, now: float) -> None:
        """Never times out."""

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False

    def end(self) -> None:
        self.is_ended = True


@pytest.fixture
def crowd() -> Crowd:
    """Allows 16 connections, 2 of them unauthenticated, and 100 bytes."""
    return Crowd(16, 100)


def pass_a_second(crowd: Crowd) -> None:
    for phase in range(PHASES):
        crowd.sweep(phase)


def test_paused_owners_do_not_all_resume_in_the_same_instant() -> None:
    crowd = Crowd(1_000, 100)
    lines = [Line(crowd, f"user {number}") for number in range(500)]
    for line in lines:
        crowd.received(line, BYTES_A_SECOND + 1)
    crowd.sweep(0)
    assert 0 < sum(not line.is_paused for line in lines) < 150


def test_the_owner_with_the_most_connections_loses_the_longest_idle_one(crowd: Crowd) -> None:
    modest = Line(crowd, "anna")
    greedy = [Line(crowd, "ben") for _ in range(15)]
    greedy[0].is_waiting = True
    crowd.served(greedy[1], "ben", True)
    Line(crowd, "cleo")
    assert [line.is_ended for line in greedy] == [False, False, True] + [False] * 12
    assert not modest.is_ended
    assert len(crowd) == 16


def test_an_address_that_starts_too_many_requests_is_paused_until_the_next_second(crowd: Crowd) -> None:
    busy, quiet = Line(crowd, "192.0.2.1", is_known=False), Line(crowd, "192.0.2.2", is_known=False)
    known = Line(crowd, "anna")
    crowd.begins(quiet)
    for _ in range(STRANGERS_A_SECOND // 2 + 1):
        crowd.begins(busy)
        crowd.begins(known)
    assert (busy.is_paused, quiet.is_paused, known.is_paused) == (True, False, False)
    pass_a_second(crowd)
    assert not busy.is_paused


def test_strangers_only_push_each_other_out(crowd: Crowd) -> None:
    known = [Line(crowd, "anna") for _ in range(5)]
    strangers = [Line(crowd, "192.0.2.1", is_known=False) for _ in range(30)]
    assert not any(line.is_ended for line in known)
    assert [line.is_ended for line in strangers] == [True] * 28 + [False] * 2


def test_a_valid_token_makes_a_stranger_known(crowd: Crowd) -> None:
    line = Line(crowd, "192.0.2.1", is_known=False)
    crowd.served(line, "anna", True)
    for _ in range(30):
        Line(crowd, "192.0.2.1", is_known=False)
    assert not line.is_ended


def test_a_new_connection_ends_if_all_others_wait_for_answers(crowd: Crowd) -> None:
    for _ in range(16):
        Line(crowd, "anna").is_waiting = True
    assert Line(crowd, "ben").is_ended
    assert len(crowd) == 16


def test_the_owner_with_the_most_memory_loses_their_largest_connection(crowd: Crowd) -> None:
    modest = Line(crowd, "anna", held=45)
    greedy = [Line(crowd, "ben", held=held) for held in (20, 30, 25)]
    pass_a_second(crowd)
    assert [line.is_ended for line in greedy] == [False, True, False]
    assert not modest.is_ended


def test_an_owner_who_sends_too_much_is_paused_until_the_next_second(crowd: Crowd) -> None:
    busy, quiet = Line(crowd, "anna"), Line(crowd, "ben")
    crowd.received(busy, BYTES_A_SECOND)
    assert not busy.is_paused
    crowd.received(busy, 1)
    crowd.received(quiet, 1)
    assert busy.is_paused
    assert not quiet.is_paused
    pass_a_second(crowd)
    assert not busy.is_paused
