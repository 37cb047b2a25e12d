"""Runs the attackers, each in a process: `python -m tests.e2e.noisy_neighbor.attacker_process`.

It reads their plans as a line of JSON from standard input, and prints that they are ready. The next line says when they
start and for how long. At the end, it prints the answers that each got. Exiting abandons all open requests.

They run at the lowest priority, because real attackers have their own machines.

*Invariants*: an attacker stops by itself, and pauses after each try.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
import threading
import time
from collections import Counter
from dataclasses import replace
from multiprocessing.connection import Connection

from tests.e2e.noisy_neighbor.attack import Attack, all_attacks
from tests.e2e.noisy_neighbor.attacker import Attacker, AttackPlan
from tests.support.waiting import TIMEOUT_S

PAUSE_S = 0.005
SWITCH_INTERVAL_S = 1.0  # a thread that waits for the GIL wakes this often; by default, hundreds would crowd the CPUs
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
    """Prints the exception and makes the run fail, because a broken attack proves nothing."""
    failed.set()
    threading.__excepthook__(fault)


def attack(plan: AttackPlan, parent: Connection) -> None:
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    if not parent.poll(TIMEOUT_S):
        return
    plan = replace(plan, **parent.recv())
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
    if not failed.is_set():
        parent.send(tally(list(started)))
    os._exit(0)  # closes every connection that is still open


def main() -> None:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    threading.excepthook = on_exception
    all_attacks()
    context = multiprocessing.get_context("fork")
    children = []
    for plan in json.loads(sys.stdin.readline()):
        child, parent = context.Pipe()
        context.Process(target=attack, args=(AttackPlan(**plan), parent), daemon=True).start()
        parent.close()
        children.append(child)
    print(READY, flush=True)
    period = json.loads(sys.stdin.readline())
    for child in children:
        child.send(period)
    print(json.dumps([child.recv() for child in children]), flush=True)


if __name__ == "__main__":
    main()
