"""Lets 16 users and 16 anonymous callers attack, and checks that other users do not notice (`make noisy-neighbor`).

All attacks run at once for a minute. The other users' p99 must stay within 250 ms and none of their requests may be
refused. No group may lose its leader, and no locks or transactions may remain. `--each` runs one attack at a time, to
find out which one hurts.
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tests.e2e.noisy_neighbor import report
from tests.e2e.noisy_neighbor.attack import Attack, all_attacks
from tests.e2e.noisy_neighbor.bystanders import Bystanders
from tests.e2e.noisy_neighbor.rounds import run_round
from tests.e2e.noisy_neighbor.testbed import NoisyNeighborTestbed, running_testbed

QUIET_S = 5.0
MAX_CLEANUP_S = 60.0  # an abandoned interactive transaction stays open for 30 s


def select_attacks(names: str) -> list[Attack]:
    """Returns the attacks with these comma-separated names, or all if there are none."""
    by_name = all_attacks()
    wanted = list(filter(None, names.split(",")))
    if unknown := set(wanted) - set(by_name):
        raise SystemExit(f"There is no attack named {', '.join(sorted(unknown))}. There are: {', '.join(by_name)}.")
    return [by_name[name] for name in wanted] or list(by_name.values())


def run(directory: Path, attacks: Sequence[Attack], seconds: float, each: bool) -> list[str]:
    """Prints the table; returns the limits that were missed."""
    remaining = list(attacks)
    missed = []
    for number in itertools.count(1):
        missed += on_one_cluster(directory / f"cluster{number}", remaining, seconds, each)
        if not remaining:
            break
        print("The store did not recover, so the rest is tried on a fresh cluster.", flush=True)
    return missed


def on_one_cluster(directory: Path, remaining: list[Attack], seconds: float, each: bool) -> list[str]:
    """Runs and removes attacks from `remaining` until the store fails to recover. Returns the missed limits."""
    with (
        running_testbed(directory) as testbed,
        Bystanders(testbed.web.address, *testbed.tokens["others"]) as bystanders,
    ):
        before = testbed.resources()
        result = run_round(testbed, bystanders, "nobody attacks", [], QUIET_S)
        print(f"{report.HEADER}\n{result.name:42}{report.latency_line(result)}", flush=True)
        missed = result.missed()
        while remaining and result.recovery_s is not None:
            batch = [remaining.pop(0) for _ in range(1 if each else len(remaining))]
            result = run_round(testbed, bystanders, batch[0].name if each else "all at once", batch, seconds)
            print(report.format_single(batch[0], result) if each else report.format_combined(batch, result), flush=True)
            missed += result.missed()
        if result.recovery_s is not None:
            missed += wait_for_cleanup(testbed)
        print(report.resource_lines(before, testbed.resources()), flush=True)
    return missed + testbed.cluster.crashes


def wait_for_cleanup(testbed: NoisyNeighborTestbed) -> list[str]:
    """Prints how long the attackers' locks and transactions remained, and returns those that still do."""
    begun = time.monotonic()
    while (remaining := testbed.leftovers()) and time.monotonic() < begun + MAX_CLEANUP_S:
        time.sleep(0.5)
    print(
        f"After {time.monotonic() - begun:.1f} s there was {', '.join(remaining) or 'nothing'} left of the attackers."
    )
    if drift := testbed.balance_drift():
        remaining.append(f"the accounts have {drift} more than they began with")
    return remaining


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.noisy_neighbor", description=__doc__)
    parser.add_argument(
        "--seconds", type=float, default=None, help="duration: 60 if all are tried at once, else 5 each"
    )
    parser.add_argument("--only", default="", help="names of attacks, separated by commas")
    parser.add_argument("--each", action="store_true", help="one attack after the other")
    parser.add_argument("--directory", type=Path, default=None, help="where the clusters' data goes; a new one in /tmp")
    options = parser.parse_args()
    attacks = select_attacks(options.only)
    seconds = options.seconds or (5.0 if options.each else 60.0)
    directory = options.directory or Path(tempfile.mkdtemp(prefix="txstore-noisy-neighbor-"))
    mode = "each" if options.each else "at once"
    print(f"{len(attacks)} attacks, {seconds:.0f} s {mode}, data in {directory}", flush=True)
    missed = run(directory, attacks, seconds, options.each)
    print("\n".join(["Limits that were missed:", *missed] if missed else ["Nobody else noticed."]))
    if not missed:
        shutil.rmtree(directory, ignore_errors=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
