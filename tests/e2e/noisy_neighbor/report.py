"""Formats the report of `make noisy-neighbor`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from tests.e2e.noisy_neighbor.attack import Attack
from tests.e2e.noisy_neighbor.bystanders import KINDS, LatencyStats
from tests.e2e.noisy_neighbor.rounds import AttackRound
from tests.e2e.noisy_neighbor.testbed import Resources

MAX_RESPONSES_SHOWN = 4
HEADER = (
    f"{'attack':24}{'by':10}{'tried':>8}  {'reads: p50/p99/most ms':>24}  {'transfers: the same':>24}"
    f"  {'joins: the same':>24}{'refused':>9}{'leaders lost':>14}{'as before after':>17}"
)


def latency_line(result: AttackRound) -> str:
    """Formats what the other users experienced in a round."""
    refused = sum(len(latencies.refused) for latencies in result.latencies.values())
    recovery, lost = (
        ("never", "not known")
        if result.recovery_s is None
        else (f"{result.recovery_s:.1f} s", str(len(result.lost_leaders)))
    )
    times = "".join(f"  {times_of(result.latencies[kind]):>24}" for kind in KINDS)
    return f"{times}{refused:>9}{lost:>14}{recovery:>17}"


def times_of(latencies: LatencyStats) -> str:
    return f"{latencies.p50:.0f} / {latencies.p99:.0f} / {latencies.max:.0f}"


def format_responses(counts: Counter[str]) -> str:
    """Formats the most frequent answers."""
    return ", ".join(f"{message}: {count}" for message, count in counts.most_common(MAX_RESPONSES_SHOWN) if count)


def attack_line(attack: Attack, counts: Counter[str]) -> str:
    return f"{attack.name:24}{attack.role:10}{counts.total():>8}"


def format_single(attack: Attack, result: AttackRound) -> str:
    """Formats an attack that ran alone, with its effect on other users and the answers that it got."""
    counts = result.responses.get(attack.name, Counter())
    line = attack_line(attack, counts) + latency_line(result)
    return f"{line}\n    {attack.description} Answers: {format_responses(counts)}"


def format_combined(attacks: Sequence[Attack], result: AttackRound) -> str:
    """Formats a line for each attack, and one for their combined effect on other users."""
    tallies = ((attack, result.responses.get(attack.name, Counter())) for attack in attacks)
    lines = [f"{attack_line(attack, counts)}  {format_responses(counts)}" for attack, counts in tallies]
    return "\n".join([*lines, HEADER, f"{result.name:42}{latency_line(result)}"])


def resource_lines(before: dict[str, Resources], after: dict[str, Resources]) -> str:
    """Formats each process's memory, descriptors and threads, before and after."""
    return "\n".join(
        f"{name:5} memory {old.memory_mb:.0f} -> {after[name].memory_mb:.0f} MB, descriptors {old.descriptors} -> "
        f"{after[name].descriptors}, threads {old.threads} -> {after[name].threads}"
        for name, old in before.items()
    )
