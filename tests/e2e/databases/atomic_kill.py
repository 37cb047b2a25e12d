"""Moves money between two PostgreSQL servers while programs and servers are killed (`make atomic-kill`).

In each round, a pool of processes (atomic_worker.py) uses `distributed_atomic`, half of them also with a table of the
store. They kill themselves at random steps of the commit and are replaced. Some sleep until recovery has resolved their
transaction. Meanwhile each PostgreSQL server is killed and restarted.

Afterwards, all prepared transactions must be gone within RESOLVE_S, and all decisions within another RESOLVE_S. Each
move must be everywhere or nowhere, matching what its program saw. Otherwise the exit status is 1 and the data is kept.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

from tests.e2e.databases.atomic_testbed import AtomicTestbed
from tests.support.atomic_worker import ACCOUNTS, BALANCE, DATABASES, STEPS, WITH_STORE
from tests.support.cluster import NotReady, keep_on_failure, running_cluster

ROUNDS = 25
# kills of programs and of each server per round; 1,000 and 100 in total
KILLS = 40
SERVER_KILLS = 2
# the number of processes, and the probabilities per step
PROCESSES = 12
CRASH_RATE = 0.05
STALL_RATE = 0.01
# the longest time between kills, of an outage, and of a round
QUIET_S = 1.0
DOWN_S = 0.5
ROUND_MAX_S = 120.0
RESOLVE_S = 10.0


class Tally:
    """Collects the programs' output over all rounds: move ids by outcome, and deaths by step."""

    def __init__(self) -> None:
        self.moves: dict[str, set[str]] = {"done": set(), "refused": set(), "unknown": set()}
        self.crashes: Counter[str] = Counter()
        self.stalls: Counter[str] = Counter()
        self.reasons: Counter[str] = Counter()

    def add(self, output: str) -> None:
        for line in output.splitlines():
            event, _, rest = line.partition(" ")
            if event in ("died", "slept"):
                (self.crashes if event == "died" else self.stalls)[rest] += 1
                continue
            id, _, reason = rest.partition(" ")
            self.moves[event].add(id)
            if reason:
                self.reasons[reason[:60]] += 1


def kill_servers(testbed: AtomicTestbed, rng: Random, server_kills: int) -> None:
    """Kills and restarts each server `server_kills` times, in random order."""
    for alias in rng.sample(DATABASES * server_kills, len(DATABASES) * server_kills):
        time.sleep(rng.uniform(0, QUIET_S))
        testbed.servers[alias].kill()
        time.sleep(rng.uniform(0, DOWN_S))
        testbed.servers[alias].start()


def verify(testbed: AtomicTestbed, tally: Tally) -> list[str]:
    """Checks the data of all rounds and returns the violations."""
    move_ids = {alias: {id for (id,) in testbed.query(alias, "SELECT id FROM moves")} for alias in DATABASES}
    with testbed.cluster.client() as client:
        in_store = {id for (id,) in client.query("SELECT id FROM moves")}
    left, right = move_ids.values()
    findings = {
        "in one database only": left ^ right,
        "in a database or the store only": in_store ^ {id for id in left | right if id.startswith(WITH_STORE)},
        "reported as done, and gone": tally.moves["done"] - (left & right),
        "reported as refused, and there": tally.moves["refused"] & (left | right),
    }
    violations = [f"{len(ids)} moves are {message}: {sorted(ids)[:5]}" for message, ids in findings.items() if ids]
    money = sum(testbed.query(alias, "SELECT sum(balance)::int8 FROM accounts")[0][0] for alias in DATABASES)
    if money != len(DATABASES) * ACCOUNTS * BALANCE:
        violations.append(f"the databases hold {money}, and not {len(DATABASES) * ACCOUNTS * BALANCE}")
    return violations


def run_round(
    testbed: AtomicTestbed, seed: int, tally: Tally, kills: int, server_kills: int
) -> tuple[float, list[str]]:
    """Plays one round. Returns the seconds until everything was resolved, and the violations."""
    processes = testbed.program(
        seed=seed, processes=PROCESSES, kills=kills, crash_rate=CRASH_RATE, stall_rate=STALL_RATE
    )
    with ThreadPoolExecutor(1) as pool:
        killer = pool.submit(kill_servers, testbed, Random(seed), server_kills)
        output, _ = processes.communicate(timeout=ROUND_MAX_S)
        killer.result()
    tally.add(output)
    violations = [] if processes.returncode == 0 else [f"the programs ended with {processes.returncode}"]
    try:
        resolved_s = testbed.wait_resolved(RESOLVE_S)
        testbed.wait_decisions_deleted(RESOLVE_S)
    except NotReady as error:
        return RESOLVE_S, [*violations, str(error)]
    return resolved_s, violations + verify(testbed, tally)


def run(directory: Path, rounds: int, seed: int, kills: int = KILLS, server_kills: int = SERVER_KILLS) -> int:
    """Returns the exit status. Each round kills `kills` programs, and each server `server_kills` times."""
    tally = Tally()
    slowest_s = 0.0
    directory.mkdir(parents=True, exist_ok=True)
    log = (directory / "programs.log").open("w")
    with log, running_cluster(directory / "cluster") as cluster, AtomicTestbed(cluster, log=log) as testbed:
        for number in range(1, rounds + 1):
            begun = time.monotonic()
            resolved_s, violations = run_round(testbed, seed + number, tally, kills, server_kills)
            slowest_s = max(slowest_s, resolved_s)
            counts = ", ".join(f"{len(ids)} {event}" for event, ids in tally.moves.items())
            killed = f"{tally.crashes.total()} programs and {number * server_kills * len(DATABASES)} servers killed"
            print(
                f"round {number} of {rounds}, {time.monotonic() - begun:.1f} s: settled after {resolved_s:.1f} s; until"
                f" now {killed}, moves: {counts}",
                flush=True,
            )
            if violations:
                print(f"WRONG, with --seed {seed}:", *violations, sep="\n  ")
                return 1
    print("killed, late", *(f"{tally.crashes[step]:>6} {tally.stalls[step]:>5} {step}" for step in STEPS), sep="\n  ")
    print(
        "reasons why moves did not happen",
        *(f"{n:>5} {reason}" for reason, n in tally.reasons.most_common()),
        sep="\n  ",
    )
    print(f"all or nothing, in {rounds} rounds; the slowest was settled after {slowest_s:.1f} s")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.databases.atomic_kill", description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="txstore-atomic-kill-"))
    return keep_on_failure(directory, lambda: run(directory, options.rounds, options.seed))


if __name__ == "__main__":
    sys.exit(main())
