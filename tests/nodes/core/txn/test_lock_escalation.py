"""A transaction that would hold too many locks in one table escalates to coarser ones."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from nodes.core.locks import JOIN, Mode, Resource
from nodes.core.txn.messages import Voted
from nodes.core.txn.participant import lock_planning
from tests.nodes.core.txn.fakes import execute, new_id
from tests.nodes.core.txn.sql_shard import SqlShard
from tests.sim.checks.lock_tree import holds

TXN = new_id(5)
YOUNG = new_id(9)
LIMIT = 6
TABLE: Resource = (2, b"")


@pytest.fixture(autouse=True)
def _low_lock_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_planning, "MAX_LOCKS", LIMIT)


def keys(count: int, prefix: bytes = b"", mode: int = Mode.X) -> dict[Resource, int]:
    return {(2, prefix + b"%02d" % number): mode for number in range(count)}


def locks_to_acquire(held: dict[Resource, int], required: dict[Resource, int]) -> list[tuple[Resource, int]]:
    return lock_planning.locks_to_acquire(held, required, Counter(table for table, _ in held))


def test_locks_within_the_limit_are_not_escalated_or_requested_twice() -> None:
    request = {TABLE: Mode.IX} | keys(LIMIT - 1)
    assert dict(locks_to_acquire({}, request)) == request
    assert locks_to_acquire(request, request) == []
    assert dict(locks_to_acquire({TABLE: Mode.IS, (2, b"00"): Mode.S}, {TABLE: Mode.IX, (2, b"00"): Mode.X})) == {
        TABLE: Mode.IX,
        (2, b"00"): Mode.X,
    }


@pytest.mark.parametrize(("mode", "above", "whole"), [(Mode.X, Mode.IX, Mode.X), (Mode.S, Mode.IS, Mode.S)])
def test_one_lock_over_the_limit_escalates_to_the_table(mode: int, above: int, whole: int) -> None:
    assert locks_to_acquire({}, {TABLE: above} | keys(LIMIT, mode=mode)) == [(TABLE, whole)]


def test_keys_escalate_to_their_prefixes_in_the_strongest_mode_of_each() -> None:
    request = (
        {TABLE: Mode.IX, (2, b"a"): Mode.IX, (2, b"b"): Mode.IS}
        | keys(5, b"a")
        | keys(5, b"b", Mode.S)
        | {(2, b"c"): Mode.SIX}
    )
    assert dict(locks_to_acquire({}, request)) == {
        TABLE: Mode.IX,
        (2, b"a"): Mode.X,
        (2, b"b"): Mode.S,
        (2, b"c"): Mode.SIX,
    }


def test_held_locks_count_towards_the_limit() -> None:
    held = {TABLE: Mode.IX} | keys(LIMIT - 1)
    assert locks_to_acquire(held, {TABLE: Mode.IX, (2, b"z"): Mode.X}) == [(TABLE, Mode.X)]


def test_escalation_does_not_affect_other_tables() -> None:
    request = {TABLE: Mode.IX} | keys(LIMIT) | {(3, b""): Mode.IX, (3, b"z"): Mode.X}
    assert dict(locks_to_acquire({}, request)) == {TABLE: Mode.X, (3, b""): Mode.IX, (3, b"z"): Mode.X}


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(40))
def test_all_requested_locks_are_covered_within_the_limit(seed: int, offset: int) -> None:
    rng = random.Random(seed + offset)
    held = dict[Resource, int]()
    for _ in range(12):
        request: dict[Resource, int] = {}
        for _ in range(rng.randint(1, 5)):
            intention, mode = rng.choice(((Mode.IX, Mode.X), (Mode.IS, Mode.S), (Mode.IX, Mode.SIX)))
            path = [b"", *(b"%d" % rng.randint(0, 3) for _ in range(rng.randint(1, 3)))]
            for width in range(1, len(path) + 1):
                resource = (2, b"".join(path[:width]))
                needed = mode if width == len(path) else intention
                request[resource] = JOIN[request.get(resource, needed)][needed]
        for resource, mode in locks_to_acquire(held, request):
            held[resource] = JOIN[held.get(resource, mode)][mode]
        assert holds(held, request.items())
        assert len(held) <= LIMIT + 1  # the table lock is the extra one


def test_a_large_statement_locks_the_table_and_succeeds() -> None:
    shard = SqlShard()
    shard.run_sql(TXN, "INSERT INTO lines VALUES " + ", ".join(f"({a}, 1, 'z', 0)" for a in range(10, 20)))
    assert shard.held(TXN) == "X"
    shard.run_sql(YOUNG, "SELECT * FROM lines WHERE a = 1 AND b = 1")
    assert shard.locks.is_waiting(YOUNG)
    shard.apply()
    assert [vote.txn for vote in shard.host.take_sent(Voted)] == [TXN]


def test_a_large_statement_under_one_prefix_leaves_the_others_free() -> None:
    shard = SqlShard()
    shard.run_sql(TXN, "INSERT INTO lines VALUES " + ", ".join(f"(7, {b}, 'z', 0)" for b in range(10)))
    assert shard.held(TXN) == "IX, X 7"
    shard.run_sql(YOUNG, "UPDATE lines SET d = 1 WHERE a = 1 AND b = 1")
    assert [entry.txn for entry in shard.proposals] == [TXN, YOUNG]


def test_the_locks_of_changed_rows_are_escalated_too() -> None:
    shard = SqlShard()
    shard.run_sql(TXN, "UPDATE lines SET d = d + 1 WHERE d >= 0")
    assert shard.held(TXN) == "SIX, X 1, X 2"
    assert len(shard.apply()[0].images) == 6


def test_a_new_leader_restores_the_escalated_lock() -> None:
    shard = SqlShard()
    shard.run_sql(TXN, "UPDATE lines SET d = d + 1 WHERE d >= 0")
    shard.apply()
    recovered = shard.restarted()
    recovered.receive(execute(YOUNG, shard.fragment("SELECT * FROM lines WHERE a = 1 AND b = 9")))
    assert recovered.locks.is_waiting(YOUNG)
