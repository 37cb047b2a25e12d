"""Runs one attacker's process: `python -m tests.e2e.noisy_neighbor.attacker_process`.

It prints that it is ready, reads its `AttackPlan` as a line of JSON from standard input, attacks, and prints the
answers that it got. Exiting abandons all open requests. It runs at the lowest priority, because real attackers have
their own machines and take no CPU from the store or the measured users.

*Invariants*: it stops by itself, and pauses after each try.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections import Counter

from tests.e2e.noisy_neighbor.attack import Attack, all_attacks
from tests.e2e.noisy_neighbor.attacker import Attacker, AttackPlan

PAUSE_S = 0.005
READY = "ready"


def try_until(attacker: Attacker, attack: Attack, end: float) -> None:
    while time.monotonic() < end:
        attack.run(attacker)
        time.sleep(PAUSE_S)
    attacker.close_connections()


def run_sequence(plan: AttackPlan, sequence: list[str], started: list[tuple[str, Attacker]]) -> None:
    """Runs the attacks of one sequence in turn, each for an equal share of the time."""
    attacks = all_attacks()
    for index, name in enumerate(sequence, 1):
        end = plan.starts_at + plan.seconds * index / len(sequence)
        attackers = [Attacker(plan) for _ in range(attacks[name].concurrency)]
        started += [(name, attacker) for attacker in attackers]
        threads = [
            threading.Thread(target=try_until, args=(attacker, attacks[name], end), daemon=True)
            for attacker in attackers
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0.0, end - time.monotonic()))


def tally(started: list[tuple[str, Attacker]]) -> dict[str, Counter[str]]:
    """Counts the answers by attack. Unanswered requests count as abandoned."""
    found: dict[str, Counter[str]] = {}
    for name, attacker in started:
        responses = found.setdefault(name, Counter())
        responses.update(dict(attacker.responses))
        responses.update(["abandoned"] if attacker.is_waiting else [])
    return found


failed = threading.Event()  # an attack has raised an exception


def on_exception(fault: threading.ExceptHookArgs) -> None:
    """Prints the exception and makes the process exit with 1, because a broken attack proves nothing."""
    failed.set()
    threading.__excepthook__(fault)


def main() -> None:
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))  # in real life it has a machine of its own
    threading.excepthook = on_exception
    all_attacks()
    print(READY, flush=True)
    plan = AttackPlan(**json.loads(sys.stdin.readline()))
    started: list[tuple[str, Attacker]] = []
    time.sleep(max(0.0, plan.starts_at - time.monotonic()))
    sequences = [
        threading.Thread(target=run_sequence, args=(plan, sequence, started), daemon=True)
        for sequence in plan.sequences
    ]
    for sequence in sequences:
        sequence.start()
    for sequence in sequences:
        sequence.join()  # a sequence ends in time, but on a busy machine it may not have reached its last attack yet
    print(json.dumps(tally(list(started))), flush=True)
    os._exit(1 if failed.is_set() else 0)  # closes every connection that is still open


if __name__ == "__main__":
    main()
