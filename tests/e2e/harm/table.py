"""Formats the report of `make harm`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from tests.e2e.harm.attack import Attack
from tests.e2e.harm.field import Resources
from tests.e2e.harm.others import KINDS, Figures
from tests.e2e.harm.play import Round

TOLD_MOST = 4
HEADER = (
    f"{'attack':24}{'by':10}{'tried':>8}  {'reads: p50/p99/most ms':>24}  {'transfers: the same':>24}"
    f"  {'joins: the same':>24}{'refused':>9}{'leaders lost':>14}{'as before after':>17}"
)


def met_line(seen: Round) -> str:
    """Formats what the other users experienced in a round."""
    refused = sum(len(met.refused) for met in seen.met.values())
    back, lost = ("never", "not known") if seen.back_s is None else (f"{seen.back_s:.1f} s", str(len(seen.lost)))
    times = "".join(f"  {times_of(seen.met[kind]):>24}" for kind in KINDS)
    return f"{times}{refused:>9}{lost:>14}{back:>17}"


def times_of(met: Figures) -> str:
    return f"{met.p50:.0f} / {met.p99:.0f} / {met.most:.0f}"


def told_words(told: Counter[str]) -> str:
    """Formats the most frequent answers."""
    return ", ".join(f"{words}: {count}" for words, count in told.most_common(TOLD_MOST) if count)


def attack_line(attack: Attack, told: Counter[str]) -> str:
    return f"{attack.name:24}{attack.rights:10}{told.total():>8}"


def each_lines(attack: Attack, seen: Round) -> str:
    """Formats an attack that ran alone, with its effect on other users and the answers that it got."""
    told = seen.told.get(attack.name, Counter())
    return f"{attack_line(attack, told)}{met_line(seen)}\n    {attack.says} Answers: {told_words(told)}"


def together_lines(attacks: Sequence[Attack], seen: Round) -> str:
    """Formats a line for each attack, and one for their combined effect on other users."""
    tallies = ((attack, seen.told.get(attack.name, Counter())) for attack in attacks)
    lines = [f"{attack_line(attack, told)}  {told_words(told)}" for attack, told in tallies]
    return "\n".join([*lines, HEADER, f"{seen.name:42}{met_line(seen)}"])


def resource_lines(before: dict[str, Resources], after: dict[str, Resources]) -> str:
    """Formats each process's memory, descriptors and threads, before and after."""
    return "\n".join(
        f"{name:5} memory {old.memory_mb:.0f} -> {after[name].memory_mb:.0f} MB, descriptors {old.descriptors} -> "
        f"{after[name].descriptors}, threads {old.threads} -> {after[name].threads}"
        for name, old in before.items()
    )
