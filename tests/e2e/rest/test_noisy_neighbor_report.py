"""Checks that the verdicts of `make noisy-neighbor` can fail. test_noisy_neighbor.py runs its short version."""

from __future__ import annotations

from collections import Counter

from tests.e2e.noisy_neighbor.attack import ANONYMOUS, READER, WRITER, all_attacks
from tests.e2e.noisy_neighbor.bystanders import EVERY_S, READ, LatencyStats, latency_stats, samples_for
from tests.e2e.noisy_neighbor.rounds import AttackRound, sequences_of


def test_a_stall_counts_for_every_request_that_was_due_during_it() -> None:
    latencies = latency_stats(
        samples_for(READ, 0.0, 10.0, "")
        + [each for n in range(800) for each in samples_for(READ, 10 + n * EVERY_S, 0.01, "")]
    )
    assert latencies.count == 1_001
    assert (latencies.p50, latencies.max) == (10, 10_000)
    assert latencies.p99 > 9_000


def test_every_limit_can_be_missed() -> None:
    good = AttackRound("an attack", latencies={READ: LatencyStats(100, 5, 20, 30)}, recovery_s=0.0)
    assert good.missed() == []
    slow = AttackRound("an attack", latencies={READ: LatencyStats(100, 5, 251, 300)}, recovery_s=0.0)
    refused = AttackRound(
        "an attack", latencies={READ: LatencyStats(100, 5, 20, 30, ["503 unavailable"])}, recovery_s=0.0
    )
    unanswered = AttackRound("an attack", latencies={READ: LatencyStats()}, recovery_s=0.0)
    lost_leaders = AttackRound("an attack", lost_leaders=["s1"], recovery_s=0.0)
    for bad in (slow, refused, unanswered, lost_leaders, AttackRound("an attack")):
        assert len(bad.missed()) == 1, bad
    assert slow.missed(check_latency=False) == []


def test_every_attack_is_tried_by_every_attacker_with_the_rights() -> None:
    attacks = list(all_attacks().values())
    assert len(attacks) >= 25
    for role, number in ((ANONYMOUS, 3), (READER, 3), (WRITER, 11)):
        tried = Counter(name for sequence in sequences_of(number, role, attacks) for name in sequence)
        assert tried == Counter(attack.name for attack in attacks if attack.is_for(role))
