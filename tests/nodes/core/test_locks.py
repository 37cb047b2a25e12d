"""Tests lock modes, waiting in order of priority and wounds, and compares random histories with a model (case C15)."""

from __future__ import annotations

import cProfile
import random
from itertools import combinations, pairwise, product

import pytest

from nodes.core.locks import CONFLICT, JOIN, MODES, LockTable, Mode, Resource

# This is Gray's compatibility matrix, with rows and columns in the order IS IX S SIX X.
COMPATIBLE = ("yyyyn", "yynnn", "ynynn", "ynnnn", "nnnnn")
TABLE: Resource = (2, b"")
ROW: Resource = (2, b"a")
OTHER: Resource = (2, b"b")


def acquire(locks: LockTable, txn: bytes, *request: tuple[Resource, Mode]) -> bool:
    """Uses the name as the priority, so `a` is older than `b`."""
    return locks.request(txn, txn, list(request))


@pytest.mark.parametrize("arrives_last_first", [False, True])
def test_the_work_for_a_waiter_hardly_grows_with_the_queue(arrives_last_first: bool) -> None:
    def calls_per_waiter(waiters: int) -> float:
        locks = LockTable()
        names = [b"%04d" % number for number in range(1 + waiters)]
        acquire(locks, names[0], (TABLE, Mode.IX), (ROW, Mode.NX))
        with cProfile.Profile() as profile:
            for txn in reversed(names[1:]) if arrives_last_first else names[1:]:
                assert acquire(locks, txn, (TABLE, Mode.IX), (ROW, Mode.KS))
                assert not acquire(locks, txn, (TABLE, Mode.IX), (ROW, Mode.NX))
                assert acquire(locks, b"z", (TABLE, Mode.IX), (OTHER, Mode.X))
                assert locks.release(b"z") == []
            for txn, successor in pairwise(names):
                assert locks.release(txn) == [successor]
        return sum(entry.callcount for entry in profile.getstats()) / waiters

    assert calls_per_waiter(1_000) <= 1.5 * calls_per_waiter(8)


# -- modes


@pytest.mark.parametrize(("a", "b"), list(product(list(Mode)[:5], repeat=2)))
def test_two_modes_conflict_as_gray_says(a: Mode, b: Mode) -> None:
    assert CONFLICT[a][b] == (COMPATIBLE[a][b] == "n")
    locks = LockTable()
    assert acquire(locks, b"a", (ROW, a))
    assert acquire(locks, b"b", (ROW, b)) == (COMPATIBLE[a][b] == "y")


@pytest.mark.parametrize(("a", "b"), list(product(list(Mode)[:5], repeat=2)))
def test_a_join_is_the_weakest_mode_that_forbids_what_both_forbid(a: Mode, b: Mode) -> None:
    def forbids(mode: Mode) -> set[Mode]:
        return {other for other in list(Mode)[:5] if COMPATIBLE[mode][other] == "n"}

    stronger = [mode for mode in list(Mode)[:5] if forbids(mode) >= forbids(a) | forbids(b)]
    assert len(forbids(JOIN[a][b])) == min(len(forbids(mode)) for mode in stronger)
    assert JOIN[a][b] in stronger
    assert JOIN[a][b] == JOIN[b][a]


def test_modes_are_known_by_name() -> None:
    assert [MODES[name] for name in ("IS", "IX", "S", "SIX", "X", "KS", "NX")] == list(range(7))


def test_the_modes_of_a_row_conflict_as_in_postgresql() -> None:
    modes = [Mode.KS, Mode.S, Mode.NX, Mode.X]
    assert ["".join("yn"[CONFLICT[a][b]] for b in modes) for a in modes] == ["yyyn", "yynn", "ynnn", "nnnn"]
    assert all(JOIN[a][b] == max(a, b, key=modes.index) for a, b in product(modes, repeat=2))


def test_intention_to_write_and_a_read_of_the_whole_table_join_to_six() -> None:
    locks = LockTable()
    assert acquire(locks, b"a", (TABLE, Mode.IX), (ROW, Mode.X))
    assert acquire(locks, b"a", (TABLE, Mode.S))
    assert locks.held_by(b"a") == {TABLE: Mode.SIX, ROW: Mode.X}
    assert acquire(locks, b"b", (TABLE, Mode.IS), (OTHER, Mode.S))
    assert not acquire(locks, b"c", (TABLE, Mode.IX))


# -- all or nothing


def test_a_request_gets_all_its_locks_or_waits_and_keeps_its_earlier_ones() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.X))
    acquire(locks, b"b", (TABLE, Mode.IX))
    assert not acquire(locks, b"b", (OTHER, Mode.X), (ROW, Mode.X))
    assert locks.held_by(b"b") == {TABLE: Mode.IX}
    assert locks.release(b"a") == [b"b"]
    assert locks.held_by(b"b") == {TABLE: Mode.IX, OTHER: Mode.X, ROW: Mode.X}


def test_a_held_lock_is_granted_again_despite_waiters() -> None:
    locks = LockTable()
    acquire(locks, b"b", (ROW, Mode.X))
    assert not acquire(locks, b"a", (ROW, Mode.X))
    assert acquire(locks, b"b", (ROW, Mode.S))
    assert locks.held_by(b"b") == {ROW: Mode.X}


# -- waiting


def test_a_younger_request_queues_behind_an_older_conflicting_waiter() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.S))
    assert not acquire(locks, b"b", (ROW, Mode.X))
    assert not acquire(locks, b"c", (ROW, Mode.S)), "an older writer waits"
    assert locks.release(b"a") == [b"b"]
    assert locks.release(b"b") == [b"c"]


def test_an_older_request_passes_a_younger_waiter() -> None:
    locks = LockTable()
    acquire(locks, b"b", (ROW, Mode.S))
    assert not acquire(locks, b"c", (ROW, Mode.X))
    assert acquire(locks, b"a", (ROW, Mode.S))


def test_an_older_waiter_that_does_not_conflict_is_passed() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.X))
    assert not acquire(locks, b"b", (ROW, Mode.S), (OTHER, Mode.S))
    assert acquire(locks, b"c", (OTHER, Mode.S))
    assert not acquire(locks, b"d", (OTHER, Mode.X)), "b waits for both of its nodes"


def test_an_upgrade_queues_in_order_of_priority() -> None:
    locks = LockTable()
    for txn in (b"a", b"b", b"c"):
        acquire(locks, txn, (ROW, Mode.S))
    assert not acquire(locks, b"c", (ROW, Mode.X))
    assert not acquire(locks, b"b", (ROW, Mode.X))
    assert locks.waiting() == [b"b", b"c"]
    assert list(locks.victims_of(b"b")) == [b"c"]
    assert locks.release(b"c") == []
    assert locks.release(b"a") == [b"b"]
    assert locks.held_by(b"b") == {ROW: Mode.X}


def test_an_upgrade_of_a_younger_one_waits_behind_an_older_newcomer() -> None:
    locks = LockTable()
    acquire(locks, b"c", (TABLE, Mode.IS))
    acquire(locks, b"d", (TABLE, Mode.IX))
    assert not acquire(locks, b"b", (TABLE, Mode.S))
    assert not acquire(locks, b"c", (TABLE, Mode.IX)), "b is older and waits for S"
    assert list(locks.victims_of(b"b")) == [b"d"]
    assert locks.release(b"d") == [b"b"]
    assert locks.is_waiting(b"c")


def test_a_holder_goes_before_an_older_transaction_that_waits_for_it() -> None:
    locks = LockTable()
    acquire(locks, b"b", (ROW, Mode.S))
    assert not acquire(locks, b"a", (ROW, Mode.X))
    assert acquire(locks, b"b", (ROW, Mode.X))


# -- wounds


def test_an_older_waiter_wounds_the_younger_holders_in_its_way_and_no_others() -> None:
    locks = LockTable()
    for txn in (b"a", b"c", b"d"):
        acquire(locks, txn, (ROW, Mode.S))
    acquire(locks, b"e", (OTHER, Mode.S))
    assert not acquire(locks, b"b", (ROW, Mode.X))
    assert list(locks.victims_of(b"b")) == [b"c", b"d"]


def test_a_younger_waiter_wounds_nobody() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.X))
    assert not acquire(locks, b"b", (ROW, Mode.X))
    assert list(locks.victims_of(b"b")) == []
    assert locks.blocker_of(b"b") == (b"a", ROW)


def test_the_priority_decides_and_not_the_id() -> None:
    locks = LockTable()
    assert locks.request(b"first id", b"9", [(ROW, Mode.X)])
    assert not locks.request(b"later id", b"1", [(ROW, Mode.X)])
    assert locks.victims_of(b"later id") == {b"first id": ROW}


def test_the_id_breaks_a_tie_of_priorities_so_there_is_no_deadlock() -> None:
    locks = LockTable()
    assert locks.request(b"a", b"5", [(ROW, Mode.X)])
    assert locks.request(b"b", b"5", [(OTHER, Mode.X)])
    assert not locks.request(b"a", b"5", [(OTHER, Mode.X)])
    assert not locks.request(b"b", b"5", [(ROW, Mode.X)])
    assert (locks.victims_of(b"a"), locks.victims_of(b"b")) == ({b"b": OTHER}, {})


# -- release


def test_a_release_grants_in_order_of_priority() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.X))
    for txn in (b"d", b"b", b"c"):
        assert not acquire(locks, txn, (ROW, Mode.S))
    assert locks.release(b"a") == [b"b", b"c", b"d"]


def test_releasing_a_waiter_unblocks_the_waiters_behind_it() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.S))
    assert not acquire(locks, b"b", (ROW, Mode.X))
    assert not acquire(locks, b"c", (ROW, Mode.S))
    assert locks.release(b"b") == [b"c"]


def test_a_released_transaction_leaves_nothing() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.X), (TABLE, Mode.IX))
    assert not acquire(locks, b"b", (ROW, Mode.X), (TABLE, Mode.IX))
    locks.release(b"b")
    locks.release(b"a")
    assert (len(locks), locks.waiting(), locks.conflicting([(ROW, Mode.X)])) == (0, [], {})
    assert locks.release(b"a") == []


def test_one_transaction_waits_for_one_request_at_a_time() -> None:
    locks = LockTable()
    acquire(locks, b"a", (ROW, Mode.X))
    assert not acquire(locks, b"b", (ROW, Mode.X))
    with pytest.raises(AssertionError):
        acquire(locks, b"b", (OTHER, Mode.X))


def test_prepares_that_conflict_cannot_be_rebuilt() -> None:
    locks = LockTable()
    locks.rebuild(b"a", b"a", [(ROW, Mode.X)])
    with pytest.raises(AssertionError):
        locks.rebuild(b"b", b"b", [(ROW, Mode.S)])


# -- a model


class Model:
    """Tracks each transaction's held and requested locks, and checks the table against them by brute force."""

    def __init__(self) -> None:
        self.locks = LockTable()
        self.held: dict[bytes, dict[Resource, Mode]] = {}
        self.requests: dict[bytes, dict[Resource, Mode]] = {}

    def request(self, txn: bytes, request: dict[Resource, Mode]) -> None:
        self.requests[txn] = request
        if self.locks.request(txn, txn, list(request.items())):
            self._granted(txn)

    def release(self, txn: bytes) -> None:
        self.held.pop(txn, None)
        self.requests.pop(txn, None)
        granted = self.locks.release(txn)
        assert granted == sorted(granted), "locks are granted in order of priority"
        for other in granted:
            self._granted(other)

    def _granted(self, txn: bytes) -> None:
        held = self.held.setdefault(txn, {})
        for resource, mode in self.requests.pop(txn).items():
            held[resource] = JOIN[held[resource]][mode] if resource in held else mode

    def target(self, txn: bytes, resource: Resource) -> Mode:
        now = self.held.get(txn, {}).get(resource)
        mode = self.requests[txn][resource]
        return mode if now is None else JOIN[now][mode]

    def blockers(self, txn: bytes) -> tuple[set[bytes], set[bytes]]:
        """Returns the conflicting holders, and the older conflicting waiters."""
        holders = set()
        waiters = set()
        for resource in self.requests[txn]:
            target = self.target(txn, resource)
            if self.held.get(txn, {}).get(resource) == target:
                continue
            holders |= {o for o, h in self.held.items() if o != txn and resource in h and CONFLICT[h[resource]][target]}
            older = [o for o, request in self.requests.items() if o < txn and resource in request]
            waiters |= {o for o in older if CONFLICT[self.target(o, resource)][target]}
        return holders, waiters

    def check(self) -> None:
        for a, b in combinations(self.held, 2):
            for resource in self.held[a].keys() & self.held[b].keys():
                assert not CONFLICT[self.held[a][resource]][self.held[b][resource]], "two holders conflict"
        assert {txn: self.locks.held_by(txn) for txn in self.held} == self.held
        assert self.locks.waiting() == sorted(self.requests)
        for txn in self.requests:
            holders, waiters = self.blockers(txn)
            assert holders | waiters, "a transaction waits although nothing blocks it"
            # Every blocker is older or wounded, so the waits form no cycle.
            assert set(self.locks.victims_of(txn)) == {other for other in holders if other > txn}


def random_request(rng: random.Random) -> dict[Resource, Mode]:
    key = bytes([rng.randrange(97, 100)])
    return rng.choice(
        [
            {TABLE: Mode.IS, (2, key): Mode.S},
            {TABLE: Mode.IX, (2, key): Mode.X},
            {TABLE: Mode.IX, (2, key): Mode.X, (2, b"a"): Mode.X},
            {TABLE: rng.choice([Mode.S, Mode.SIX, Mode.X])},
        ]
    )


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", range(60))
def test_random_transactions_never_conflict_and_all_of_them_end(seed: int, offset: int) -> None:
    rng = random.Random(seed + offset)
    model = Model()
    txns = [b"%02d" % number for number in range(8)]
    for _ in range(80):
        txn = rng.choice(txns)
        if txn in model.requests or (txn in model.held and rng.random() < 0.3):
            model.release(txn)
        else:
            model.request(txn, random_request(rng))
        model.check()
    while model.held or model.requests:
        for txn in sorted(model.requests):
            for victim in model.locks.victims_of(txn) if txn in model.requests else ():
                model.release(victim)
                model.check()
        oldest = min([*model.held, *model.requests])
        assert oldest not in model.requests, "the oldest waits for nobody once its wounds are carried out"
        model.release(oldest)
        model.check()
    assert len(model.locks) == 0
