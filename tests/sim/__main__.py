"""Runs the simulator, and exits with 1 if a seed fails.

`python -m tests.sim --seeds N [--first F] [--profile P] [--growth]` runs many seeds.
`python -m tests.sim --seed S [--profile P] [--without NUMBERS] [--trace]` runs one, optionally without some events.

The seeds are consecutive, and start at F or 0. A tenth as many are added that spill (spills.py), as many with
deferred checks (shop/traffic.py), a few with the profile "shop", and half as many in which shards split and move
(growth.py). With --growth, all N seeds are of that kind, and F counts from the first of them.
Each failure is printed with the command that replays it. The first failure of each invariant is shrunk,
and its last steps are charted. A table then shows how often each important branch was reached (coverage.py). With at
least MIN_COVERAGE_SEEDS seeds and no --profile, a branch that was never reached also counts as a failure.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import time
from collections import Counter

from tests.sim import coverage
from tests.sim.failure import explain
from tests.sim.faults import PROFILES
from tests.sim.report import Report
from tests.sim.schedule import parse_event_ids
from tests.sim.shop.traffic import BUSY_SEEDS, NOTE_SEEDS
from tests.sim.shrink import MAX_RUNS
from tests.sim.simulation import simulate
from tests.sim.tracing.chart import chart
from tests.sim.tracing.recorder import Recorder
from tests.sim.workloads import growth, spills

PROCESSES = 2
MIN_COVERAGE_SEEDS = 200
SHOP_EVERY = 25  # there is one more run, with the profile "shop", for this many seeds


def _run_seed(task: tuple[int, str]) -> Report:
    return simulate(*task)


def seeds_from(first: int, count: int, profile: str = "") -> list[int]:
    plain = range(first, first + count)
    shop = [] if profile else [BUSY_SEEDS[seed] for seed in plain[::SHOP_EVERY]]
    tenth = slice(first, first + count // 10)
    return list(
        dict.fromkeys([*plain, *spills.SEEDS[tenth], *NOTE_SEEDS[tenth], *shop, *growth.SEEDS[first:][: count // 2]])
    )


def _replay(arguments: argparse.Namespace) -> int:
    recorder = Recorder() if arguments.trace else None
    report = simulate(arguments.seed, arguments.profile, arguments.without, recorder)
    if recorder is not None:
        print("\n".join(chart(recorder.steps)))
    elif report.violation:
        print(explain(report, 0 if arguments.without else arguments.shrink))
    print(f"seed {report.seed}, profile {report.profile}: {report.violation or 'sound'}; "
          f"{report.committed} committed, trace {report.trace}")  # fmt: skip
    return int(bool(report.violation))


def _explain_first(failed: list[Report], max_runs: int) -> None:
    """Explains the first failure of each invariant. They share the budget for shrinking."""
    first = {report.invariant: report for report in reversed(failed)}
    for report in first.values():
        print("\n" + explain(report, max_runs // len(first)), flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim")
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--seed", type=int, help="replay this seed")
    parser.add_argument("--first", type=int, default=0, help="the first of the consecutive seeds")
    parser.add_argument("--growth", action="store_true", help="only seeds in which shards split and move")
    parser.add_argument("--processes", type=int, default=PROCESSES)
    parser.add_argument("--profile", choices=sorted(PROFILES), default="")
    parser.add_argument(
        "--without", type=parse_event_ids, default=frozenset(), metavar="3,7.1-7.4", help="events to skip"
    )
    parser.add_argument("--trace", action="store_true", help="with --seed: chart the whole run")
    parser.add_argument("--shrink", type=int, default=MAX_RUNS, metavar="RUNS", help="tries to shrink; 0 is off")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        return _replay(arguments)
    first = arguments.first
    count = arguments.seeds
    seeds = growth.SEEDS[first:][:count] if arguments.growth else seeds_from(first, count, arguments.profile)
    tasks = [(seed, arguments.profile) for seed in seeds]
    began = time.monotonic()
    failed: list[Report] = []
    committed = 0
    reached: Counter[str] = Counter()
    with multiprocessing.get_context("fork").Pool(arguments.processes) as pool:
        for report in pool.imap_unordered(_run_seed, tasks):
            committed += report.committed
            reached += report.reached
            if report.violation:
                failed.append(report)
                print(f"FAILED {report.violation}\n  replay: {report.command}", flush=True)
    seconds = time.monotonic() - began
    print("\n".join(coverage.table(reached)))
    print(f"{len(tasks)} seeds, {len(failed)} failed, {committed} transactions committed, {seconds:.0f} s")
    missing = coverage.missing(reached) if arguments.seeds >= MIN_COVERAGE_SEEDS and not arguments.profile else []
    if missing:
        print("never reached:", ", ".join(missing))
    _explain_first(failed, arguments.shrink)
    return int(bool(failed or missing))


if __name__ == "__main__":
    sys.exit(main())
