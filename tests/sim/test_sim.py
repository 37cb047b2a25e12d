"""Runs fixed and fresh seeds like `make sim`, tries every profile, and checks determinism."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.sim.failure import explain
from tests.sim.faults import PROFILES
from tests.sim.simulation import simulate

SEEDS = 200


@pytest.mark.timeout(1_200)
def test_fixed_and_fresh_seeds_give_sound_histories_and_reach_every_branch() -> None:
    """Prints the fresh seeds, the replay command of each failure, and the coverage table."""
    command = [sys.executable, "-m", "tests.sim", "--seeds", str(SEEDS)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("profile", PROFILES)
def test_transactions_commit_under_every_profile(profile: str) -> None:
    report = simulate(7, profile)
    assert not report.violation, explain(report)
    assert report.committed >= 8


def test_a_seed_gives_an_identical_history_whatever_the_hash_seed_and_the_earlier_runs() -> None:
    """Checks invariant 9 (docs/architecture/14-invariants.md) in processes that hash strings differently, and that
    leave other things in the mirror."""
    runs = ((3, "mixed"), (4, "mixed"), (3, "disk"), (4, "members"), (7, "pairs"), (8, "clocks"), (1, "shop"))
    traces = set()
    for hash_seed, order in (("1", runs), ("2", runs[::-1])):
        program = f"from tests.sim.simulation import simulate; print(sorted(simulate(*run).trace for run in {order}))"
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        command = [sys.executable, "-c", program]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        traces.add(done.stdout)
    assert len(traces) == 1
