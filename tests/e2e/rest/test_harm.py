"""Checks that the verdicts of `make harm` can fail. test_one_caller.py runs its short version."""

from __future__ import annotations

from collections import Counter

from tests.e2e.harm.attack import READER, STRANGER, WRITER, all_attacks
from tests.e2e.harm.others import EVERY_S, READ, Figures, due, figures
from tests.e2e.harm.play import Round, lanes_of


def test_a_stall_counts_for_every_request_that_was_due_during_it() -> None:
    met = figures(
        due(READ, 0.0, 10.0, "") + [each for n in range(800) for each in due(READ, 10 + n * EVERY_S, 0.01, "")]
    )
    assert met.count == 1_001
    assert (met.p50, met.most) == (10, 10_000)
    assert met.p99 > 9_000


def test_every_bar_can_be_missed() -> None:
    good = Round("an attack", met={READ: Figures(100, 5, 20, 30)}, back_s=0.0)
    assert good.missed() == []
    slow = Round("an attack", met={READ: Figures(100, 5, 251, 300)}, back_s=0.0)
    refused = Round("an attack", met={READ: Figures(100, 5, 20, 30, ["503 unavailable"])}, back_s=0.0)
    unanswered = Round("an attack", met={READ: Figures()}, back_s=0.0)
    lost = Round("an attack", lost=["s1"], back_s=0.0)
    for bad in (slow, refused, unanswered, lost, Round("an attack")):
        assert len(bad.missed()) == 1, bad
    assert slow.missed(judge_times=False) == []


def test_every_attack_is_tried_by_every_attacker_with_the_rights() -> None:
    attacks = list(all_attacks().values())
    assert len(attacks) >= 25
    for rights, number in ((STRANGER, 3), (READER, 3), (WRITER, 11)):
        tried = Counter(name for lane in lanes_of(number, rights, attacks) for name in lane)
        assert tried == Counter(attack.name for attack in attacks if attack.is_for(rights))
