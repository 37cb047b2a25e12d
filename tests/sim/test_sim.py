"""Runs the simulator with every profile and with many seeds, and checks that it is deterministic."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import warnings
from collections import Counter

import msgspec
import pytest

from tests.sim import coverage
from tests.sim.__main__ import MIN_COVERAGE_SEEDS, seeds_from
from tests.sim.failure import explain
from tests.sim.faults import CONSENSUS_MESSAGES, GROWTH_MESSAGES, MESSAGES, PROFILES, FaultInjector
from tests.sim.shop.traffic import BUSY_SEEDS, NOTE_SEEDS
from tests.sim.simulation import simulate
from tests.sim.workloads import growth, spills
from tests.support.tiers import long

# These reach all branches. After a change to the protocol, the test may need more, and then prints them.
COVERING_SEEDS = (
    *range(13), 17, 19, 27, 35, 36, 67, 114, 2_008, *(spills.SEEDS[at] for at in (0, 6, 7, 22)),
    BUSY_SEEDS[0], NOTE_SEEDS[12], NOTE_SEEDS[17],
    *(growth.SEEDS[at] for at in (0, 1, 25, 30, 54, 84, 117, 317, 479, 200_917)),
)  # fmt: skip
RUNS = ((3, "mixed"), (1, "shop"), (4, "mixed"), (3, "disk"), (4, "members"), (7, "pairs"), (8, "clocks"))
RUNS += tuple((seed, "mixed") for seed in growth.SEEDS[:4])
SHORT_PROFILES = ("mixed",)
KINDS = {
    "plain": range(growth.SEEDS[0]),
    "spills": spills.SEEDS,
    "notes": NOTE_SEEDS,
    "shop": BUSY_SEEDS,
    "growth": growth.SEEDS,
}


def test_faults_name_only_messages_and_methods_that_exist() -> None:
    """A fault that targets a renamed message would silently do nothing."""
    structs = {each.__name__ for each in msgspec.Struct.__subclasses__() if each.__module__.startswith("nodes.")}
    assert {*MESSAGES, *CONSENSUS_MESSAGES, *GROWTH_MESSAGES} <= structs
    assert {name for weights in PROFILES.values() for name in weights} <= vars(FaultInjector).keys()


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_many_seeds_give_sound_histories_and_reach_every_branch() -> None:
    """Continues with the seeds of `make sim` while a branch is missing."""
    reached = Counter[str]()
    for each in dict.fromkeys([*COVERING_SEEDS, *seeds_from(0, MIN_COVERAGE_SEEDS)]):
        if not (missing := coverage.missing(reached)) and each not in COVERING_SEEDS:
            break
        report = simulate(each)
        assert not report.violation, explain(report)
        reached += report.reached
        if each not in COVERING_SEEDS and coverage.missing(reached) != missing:
            warnings.warn(f"add the seed {each} to COVERING_SEEDS", stacklevel=1)
    assert coverage.missing(reached) == []


@pytest.mark.parametrize("profile", [each if each in SHORT_PROFILES else long(each) for each in PROFILES])
def test_transactions_commit_under_every_profile(profile: str) -> None:
    report = simulate(7, profile)
    assert not report.violation, explain(report)
    assert report.committed >= 8


def test_a_run_that_spills_is_sound() -> None:
    report = simulate(spills.SEEDS[0])
    assert not report.violation, explain(report)
    assert any("spill" in branch for branch in +report.reached)


def test_a_run_in_which_shards_split_and_move_is_sound() -> None:
    report = simulate(growth.SEEDS[14])
    assert not report.violation, explain(report)
    assert {"store of a child built", "learner made a voter"} <= set(+report.reached)


@pytest.mark.long
@pytest.mark.fuzz
@pytest.mark.parametrize(("kind", "count"), [("plain", 20), ("spills", 3), ("notes", 3), ("shop", 2), ("growth", 20)])
def test_any_seed_gives_a_sound_history(seed: int, kind: str, count: int) -> None:
    """The seeds are consecutive, because their last digit chooses the profile."""
    first = random.Random(seed).randrange(100_000_000)
    for each in KINDS[kind][first : first + count]:
        report = simulate(each)
        assert not report.violation, explain(report)


@pytest.mark.long
def test_a_seed_gives_an_identical_history_whatever_the_hash_seed_and_the_earlier_runs() -> None:
    """Checks invariant 9 in processes that hash strings differently, and that
    leave other things in the embedded PostgreSQL.

    See docs/architecture/overview.md#invariants.
    """
    traces = set()
    for hash_seed, order in (("1", RUNS), ("2", RUNS[::-1])):
        program = f"from tests.sim.simulation import simulate; print(sorted(simulate(*run).trace for run in {order}))"
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        command = [sys.executable, "-c", program]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        traces.add(done.stdout)
    assert len(traces) == 1
