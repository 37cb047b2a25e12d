"""`python -m tests.sim.mutants [--record] [NAME …]` prints the seed and the invariant that find each mutant.

The search runs seeds on a mutated copy of nodes/ (tests/support/mutants.py) until one fails. It starts with the seed
that --record has saved in mutant_seeds.json.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

from tests.sim.shop import traffic
from tests.sim.workloads import growth, spills
from tests.support.mutants import MUTANTS, ROOT, copy_with

MAX_SEEDS = 200
SEEDS_FILE = Path(__file__).with_name("mutant_seeds.json")
SIMULATED = [name for name, mutant in MUTANTS.items() if mutant.simulated and not mutant.script]
SCRIPTED = [name for name, mutant in MUTANTS.items() if mutant.script]
# The keys are first words of mutants' names.
_SEEDS_BY_PREFIX = {"shop": traffic.BUSY_SEEDS, "spills": spills.SEEDS, "split": growth.SEEDS}

_SEARCH = """
import json, sys
from tests.sim.simulation import simulate
for seed in json.loads(sys.argv[1]):
    report = simulate(seed)
    if report.violation and sys.argv[2] in ("", report.invariant):
        print(json.dumps([seed, report.invariant, report.violation]))
        break
"""


class Finding(NamedTuple):
    """A run that failed with a mutant."""

    seed: int
    invariant: str
    violation: str


def recorded_seeds() -> dict[str, int]:
    return json.loads(SEEDS_FILE.read_text())


def run_python(code: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs Python with nodes/ and txstore/ from `code`, and with all other packages from this tree."""
    environment = {**os.environ, "PYTHONPATH": f"{code}{os.pathsep}{ROOT}"}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=code, env=environment, capture_output=True, text=True, check=False)


def search(name: str, max_seeds: int = MAX_SEEDS) -> Finding | None:
    """Returns the first run that fails. If the mutant names an invariant, only a violation of that one counts."""
    seeds = list(_SEEDS_BY_PREFIX.get(name.partition("-")[0], range(max_seeds))[:max_seeds])
    if (recorded := recorded_seeds().get(name)) is not None:
        seeds.insert(0, recorded)
    with tempfile.TemporaryDirectory() as directory:
        done = run_python(copy_with(name, Path(directory)), "-c", _SEARCH, str(seeds), MUTANTS[name].invariant)
    assert done.returncode == 0, f"the search itself failed:\n{done.stderr[-2000:]}"
    if not done.stdout.strip():
        return None
    finding = Finding(*json.loads(done.stdout.splitlines()[-1]))
    is_outdated = re.match(r"NameError|AttributeError\(.(?!'NoneType')", finding.violation)
    assert not is_outdated, f"the mutant uses a name that no longer exists: {finding.violation}"
    return finding


def run_script(name: str) -> str:
    """Runs the mutant's script, and returns the last line of its traceback, or "" if it passes."""
    module, _, call = MUTANTS[name].script.partition(".")
    program = f"from tests.sim.{module} import *; {call}"
    with tempfile.TemporaryDirectory() as directory:
        done = run_python(copy_with(name, Path(directory)), "-c", program)
    return done.stderr.splitlines()[-1] if done.returncode else ""


def _record(name: str, seed: int) -> None:
    """Replaces the file atomically, because other searches read it meanwhile."""
    draft = SEEDS_FILE.with_suffix(".new")
    draft.write_text(json.dumps(recorded_seeds() | {name: seed}, indent=2, sort_keys=True) + "\n")
    draft.replace(SEEDS_FILE)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants")
    parser.add_argument("names", nargs="*", default=SIMULATED)
    parser.add_argument("--record", action="store_true", help="save each seed that finds a mutant")
    parser.add_argument("--seeds", type=int, default=MAX_SEEDS, help="how many seeds to try for each mutant")
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args()
    missed = 0
    with ThreadPoolExecutor(arguments.processes) as pool:
        names = {pool.submit(search, name, arguments.seeds): name for name in arguments.names}
        for done in as_completed(names):
            if done.exception() or (finding := done.result()) is None:
                missed += 1
                print(f"{names[done]:50} NOT FOUND {done.exception() or ''}", flush=True)
                continue
            print(f"{names[done]:50} {finding.seed:10}  {finding.violation[:160]}", flush=True)
            if arguments.record:
                _record(names[done], finding.seed)
    print(f"{len(names)} mutants, {missed} missed")
    return int(missed > 0)


if __name__ == "__main__":
    sys.exit(main())
