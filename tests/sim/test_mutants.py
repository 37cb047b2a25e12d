"""Every mutant still applies, and the simulator finds those that have a recorded seed (mutants.py)."""

from __future__ import annotations

import ast
import warnings

import pytest

from tests.sim.mutants import SCRIPTED, SIMULATED, recorded_seeds, run_script, search
from tests.support.mutants import MUTANTS, mutated_files

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_still_applies(name: str) -> None:
    for code in mutated_files(name).values():
        ast.parse(code)


def test_every_recorded_seed_belongs_to_a_mutant() -> None:
    assert set(recorded_seeds()) <= set(SIMULATED)


@pytest.mark.background
@pytest.mark.parametrize("name", recorded_seeds())
def test_the_simulator_finds_the_mutant(name: str) -> None:
    finding = search(name)
    assert finding is not None
    if finding.seed != recorded_seeds()[name]:  # the search can take many minutes, so its result must not be lost
        warnings.warn(f"give {name} the seed {finding.seed} in mutant_seeds.json", stacklevel=1)


@pytest.mark.background
@pytest.mark.parametrize("name", SCRIPTED)
def test_a_script_finds_the_mutant(name: str) -> None:
    assert run_script(name).partition(":")[0].endswith(("AssertionError", "Violation"))
