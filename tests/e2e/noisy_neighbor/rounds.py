"""Plays one round of attacks, and measures what the other users experience during and after it."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

from tests.e2e.noisy_neighbor.attack import ANONYMOUS, READER, WRITER, Attack
from tests.e2e.noisy_neighbor.attacker import AttackPlan
from tests.e2e.noisy_neighbor.attacker_process import READY
from tests.e2e.noisy_neighbor.bystanders import KINDS, Bystanders, LatencyStats, latency_stats
from tests.e2e.noisy_neighbor.testbed import ANONYMOUS_CLIENTS, READERS, WRITERS, NoisyNeighborTestbed
from tests.support.cluster import ROOT
from tests.support.processes import die_with_parent
from tests.support.waiting import TIMEOUT_S

MAX_P99_MS = 250.0
PARALLEL_ATTACKS = 4  # attacks that one attacker tries at once, when all are tried
MAX_RECOVERY_S = 30.0


@dataclass
class AttackRound:
    """`responses` counts the attackers' answers by attack. `recovery_s` is the recovery time after the attack, or None
    if it exceeded `MAX_RECOVERY_S`."""

    name: str
    responses: dict[str, Counter[str]] = field(default_factory=dict)
    latencies: dict[str, LatencyStats] = field(default_factory=dict)
    lost_leaders: list[str] = field(default_factory=list)
    recovery_s: float | None = None

    def missed(self, check_latency: bool = True) -> list[str]:
        """Returns a message for each missed limit."""
        message = []
        for kind, latencies in self.latencies.items():
            if not latencies.count:
                message.append(f"no {kind} was answered")
            if check_latency and latencies.p99 > MAX_P99_MS:
                message.append(f"p99 of a {kind} was {latencies.p99:.0f} ms, at most {MAX_P99_MS:.0f} ms is allowed")
            if latencies.refused:
                message.append(f"{len(latencies.refused)} times a {kind} was refused: {latencies.refused[0]}")
        if self.lost_leaders:
            message.append(f"leaders were lost: {', '.join(self.lost_leaders)}")
        if self.recovery_s is None:
            message.append(f"{MAX_RECOVERY_S:.0f} s after the attack the others were not answered as before")
        return [f"{self.name}: {each}" for each in message]


def sequences_of(number: int, role: str, attacks: Sequence[Attack]) -> list[list[str]]:
    """Splits the attacks into sequences. Attackers start at different points, so that all attacks always run."""
    allowed = [attack.name for attack in attacks if attack.is_for(role)]
    start = number * len(allowed) // ANONYMOUS_CLIENTS
    rotated = allowed[start:] + allowed[:start]
    return [
        sequence for sequence in (rotated[first::PARALLEL_ATTACKS] for first in range(PARALLEL_ATTACKS)) if sequence
    ]


class Attackers:
    """Starts a process for each attacker that has work, and waits until all are ready."""

    def __init__(self, testbed: NoisyNeighborTestbed, attacks: Sequence[Attack]) -> None:
        plans = [asdict(plan) for plan in attack_plans(testbed, attacks) if plan.sequences]
        command = [*die_with_parent(), sys.executable, "-m", "tests.e2e.noisy_neighbor.attacker_process"]
        self._process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        print(json.dumps(plans), file=self._process.stdin, flush=True)
        assert self._process.stdout.readline().strip() == READY

    def attack(self, seconds: float) -> dict[str, Counter[str]]:
        """Lets them attack for `seconds`, and returns the answers that they got."""
        starts_at = time.monotonic() + 0.2
        print(json.dumps({"starts_at": starts_at, "seconds": seconds}), file=self._process.stdin, flush=True)
        time.sleep(starts_at + seconds - time.monotonic())
        printed, _ = self._process.communicate(timeout=TIMEOUT_S)
        assert self._process.returncode == 0, "an attacker has failed"
        responses: dict[str, Counter[str]] = {}
        for tally in json.loads(printed):
            for name, counts in tally.items():
                responses.setdefault(name, Counter()).update(counts)
        return responses


def attack_plans(testbed: NoisyNeighborTestbed, attacks: Sequence[Attack]) -> list[AttackPlan]:
    """Returns the plans for 8 readers, 8 writers and 16 anonymous callers."""
    tokens = testbed.tokens
    identities = [(READER, token) for token in tokens[READER]] + [(WRITER, token) for token in tokens[WRITER]]
    identities += [(ANONYMOUS, "")] * ANONYMOUS_CLIENTS
    assert len(identities) == READERS + WRITERS + ANONYMOUS_CLIENTS
    web = int(testbed.web.address.rpartition(":")[2])
    nodes = [int(address.rpartition(":")[2]) for address in testbed.cluster.addresses.values()]
    return [
        AttackPlan(
            number,
            role,
            token,
            web,
            testbed.sql.port,
            nodes,
            sequences_of(number % ANONYMOUS_CLIENTS, role, attacks),
            0.0,
            0.0,
        )
        for number, (role, token) in enumerate(identities)
    ]


def run_round(
    testbed: NoisyNeighborTestbed, bystanders: Bystanders, name: str, attacks: Sequence[Attack], seconds: float
) -> AttackRound:
    """Runs these attacks at once for one round."""
    attackers = Attackers(testbed, attacks)
    leaders = testbed.leaders()
    since = time.monotonic()
    result = AttackRound(name, attackers.attack(seconds))
    until = time.monotonic()
    result.recovery_s = bystanders.wait_for_recovery(MAX_RECOVERY_S)
    result.latencies = {kind: latency_stats(bystanders.between(since, until, kind)) for kind in KINDS}
    if result.recovery_s is not None:
        result.lost_leaders = [name for name, leader in testbed.leaders().items() if leader != leaders.get(name)]
    return result
