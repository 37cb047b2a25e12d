"""`python -m tests.nodes.core.contract [--seeds N] [--first F]` runs random schedules on the logs.

It exits with 1 on a failure.
Each seed runs four schedules: both protocols, with fixed and with changing members. Progress is printed, so an
interrupted search can resume with --first.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import time
import traceback

from nodes.core.paxos.replica import PaxosReplica
from nodes.core.raft.replica import RaftReplica
from tests.nodes.core.contract.changing_members import ChangingMembers
from tests.nodes.core.contract.random_schedule import RandomSchedule

PROCESSES = 2
STEPS = 1_000
REPORT_EVERY = 250


def _run_seed(seed: int) -> tuple[int, int, list[str]]:
    """Returns the seed, the number of membership changes, and the failures."""
    failures = []
    changed = 0
    for core in (PaxosReplica, RaftReplica):
        for kind in (RandomSchedule, ChangingMembers):
            schedule = kind(core, seed)
            try:
                schedule.run(STEPS)
            except Exception:  # the code under test may raise anything
                failures.append(f"{kind.__name__}({core.__name__}, {seed}).run({STEPS})\n{traceback.format_exc(-3)}")
            changed += getattr(schedule, "changed", 0)
    return seed, changed, failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.nodes.core.contract")
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=0, help="the first of the consecutive seeds")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    began = time.monotonic()
    failed = 0
    changes = 0
    with multiprocessing.get_context("fork").Pool(PROCESSES) as pool:
        for done, (seed, changed, failures) in enumerate(pool.imap(_run_seed, seeds), start=1):
            changes += changed
            failed += bool(failures)
            for failure in failures:
                print(f"FAILED {failure}", flush=True)
            if done % REPORT_EVERY == 0:
                print(f"{done} seeds, {failed} failed; the last was {seed}", flush=True)
    seconds = time.monotonic() - began
    print(f"{len(seeds)} seeds of the cores, {failed} failed, members changed {changes} times, {seconds:.0f} s")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
