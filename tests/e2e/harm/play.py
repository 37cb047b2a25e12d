"""Plays one round of attacks, and measures what the other users experience during and after it."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

from tests.e2e.harm.attack import READER, STRANGER, WRITER, Attack
from tests.e2e.harm.attacker import Orders
from tests.e2e.harm.attacking import READY
from tests.e2e.harm.field import READERS, STRANGERS, WRITERS, Field
from tests.e2e.harm.others import KINDS, Figures, Others, figures
from tests.support.cluster import ROOT
from tests.support.processes import tied_to_us

MAX_P99_MS = 250.0
LANES = 4  # attacks that one attacker tries at once, when all are tried
BACK_MAX_S = 30.0


@dataclass
class Round:
    """`told` counts the attackers' answers by attack. `back_s` is the recovery time after the attack, or None if it
    exceeded `BACK_MAX_S`."""

    name: str
    told: dict[str, Counter[str]] = field(default_factory=dict)
    met: dict[str, Figures] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    back_s: float | None = None

    def missed(self, judge_times: bool = True) -> list[str]:
        """Returns a message for each missed bar."""
        words = []
        for kind, met in self.met.items():
            if not met.count:
                words.append(f"no {kind} was answered")
            if judge_times and met.p99 > MAX_P99_MS:
                words.append(f"p99 of a {kind} was {met.p99:.0f} ms, at most {MAX_P99_MS:.0f} ms is allowed")
            if met.refused:
                words.append(f"{len(met.refused)} times a {kind} was refused: {met.refused[0]}")
        if self.lost:
            words.append(f"leaders were lost: {', '.join(self.lost)}")
        if self.back_s is None:
            words.append(f"{BACK_MAX_S:.0f} s after the attack the others were not answered as before")
        return [f"{self.name}: {each}" for each in words]


def lanes_of(number: int, rights: str, attacks: Sequence[Attack]) -> list[list[str]]:
    """Splits the fitting attacks into lanes. Attackers start at different points, so that all attacks always run."""
    fitting = [attack.name for attack in attacks if attack.is_for(rights)]
    start = number * len(fitting) // STRANGERS
    turned = fitting[start:] + fitting[:start]
    return [lane for lane in (turned[first::LANES] for first in range(LANES)) if lane]


class Attackers:
    """Starts a process for each attacker that has work, and waits until all are ready."""

    def __init__(self, ground: Field, attacks: Sequence[Attack]) -> None:
        self._orders = [orders for orders in all_orders(ground, attacks) if orders.lanes]
        command = [*tied_to_us(), sys.executable, "-m", "tests.e2e.harm.attacking"]
        self._processes = [
            subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            for _ in self._orders
        ]
        for process in self._processes:
            assert process.stdout is not None
            assert process.stdout.readline().strip() == READY

    def attack(self, seconds: float) -> dict[str, Counter[str]]:
        """Lets them attack for `seconds`, and returns the answers that they got."""
        starts_at = time.monotonic() + 0.2
        for process, orders in zip(self._processes, self._orders, strict=True):
            assert process.stdin is not None
            words = json.dumps({**asdict(orders), "starts_at": starts_at, "seconds": seconds})
            process.stdin.write(f"{words}\n")
            process.stdin.flush()
        time.sleep(starts_at + seconds - time.monotonic())
        told: dict[str, Counter[str]] = {}
        for process in self._processes:
            printed, _ = process.communicate(timeout=seconds + 60)
            assert process.returncode == 0, f"an attacker ended with {process.returncode}"
            for name, counts in json.loads(printed).items():
                told.setdefault(name, Counter()).update(counts)
        return told


def all_orders(ground: Field, attacks: Sequence[Attack]) -> list[Orders]:
    """Returns the orders for 8 readers, 8 writers and 16 anonymous callers."""
    tokens = ground.tokens
    who = [(READER, token) for token in tokens[READER]] + [(WRITER, token) for token in tokens[WRITER]]
    who += [(STRANGER, "")] * STRANGERS
    assert len(who) == READERS + WRITERS + STRANGERS
    web = int(ground.web.address.rpartition(":")[2])
    nodes = [int(address.rpartition(":")[2]) for address in ground.cluster.addresses.values()]
    return [
        Orders(number, rights, token, web, nodes, lanes_of(number % STRANGERS, rights, attacks), 0.0, 0.0)
        for number, (rights, token) in enumerate(who)
    ]


def play(ground: Field, others: Others, name: str, attacks: Sequence[Attack], seconds: float) -> Round:
    """Runs these attacks at once for one round."""
    attackers = Attackers(ground, attacks)
    leaders = ground.leaders()
    since = time.monotonic()
    seen = Round(name, attackers.attack(seconds))
    until = time.monotonic()
    seen.back_s = others.wait_calm(BACK_MAX_S)
    seen.met = {kind: figures(others.between(since, until, kind)) for kind in KINDS}
    if seen.back_s is not None:
        seen.lost = [name for name, led in ground.leaders().items() if led != leaders.get(name)]
    return seen
