"""Tests which waits form a deadlock across databases, and which transaction is the victim."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from txstore.atomic.deadlocks import LockWait, find_cycle

OLD = "01-a"
YOUNG = "02-b"
YOUNGEST = "03-c"


def waits(*found: tuple[str, str, str]) -> list[LockWait]:
    return [LockWait(alias, number, "", waiter, blocker) for number, (alias, waiter, blocker) in enumerate(found)]


BY_WAY_OF_A_PLAIN_SESSION = ("left", OLD, "left 7"), ("left", "left 7", YOUNG), ("right", YOUNG, OLD)
NARROW_AND_WIDE = ("left", OLD, YOUNG), ("left", YOUNG, OLD), ("right", YOUNG, OLD)
ONE_ONLY_WAITS_FOR_IT = ("left", OLD, YOUNG), ("right", YOUNG, OLD), ("right", YOUNGEST, OLD)


@pytest.mark.parametrize(
    ("found", "victim"),
    [
        ([("left", OLD, YOUNG), ("right", YOUNG, OLD)], YOUNG),
        ([("left", OLD, YOUNG), ("left", YOUNG, OLD)], ""),  # the database detects this one itself
        ([("left", OLD, YOUNG), ("right", YOUNG, YOUNGEST)], ""),
        ([("left", OLD, YOUNG), ("right", YOUNG, YOUNGEST), ("third", YOUNGEST, OLD)], YOUNGEST),
        (BY_WAY_OF_A_PLAIN_SESSION, YOUNG),
        (NARROW_AND_WIDE, YOUNG),
        (ONE_ONLY_WAITS_FOR_IT, YOUNG),
    ],
)
def test_the_youngest_transaction_in_a_cycle_across_databases_is_the_victim(
    found: Sequence[tuple[str, str, str]], victim: str
) -> None:
    ended = [label for label in (OLD, YOUNG, YOUNGEST) if find_cycle(label, waits(*found))]
    assert ended == ([victim] if victim else [])
    if victim:
        assert find_cycle(victim, waits(*found))[0].waiter == victim
