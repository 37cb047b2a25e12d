"""Feeds scripted samples to the health checks, so that alerts can be tested in virtual time."""

from __future__ import annotations

import random
import uuid
from collections.abc import Iterator, Mapping
from datetime import datetime

from monitoring.checks.states import CheckSample, HealthState
from monitoring.health import record
from monitoring.models import HealthEvent

ROUND_S = 5
OVERLOAD_ROUNDS = 15 * 60 // ROUND_S
NODES = ("n1", "n2", "n3", "n4", "n5")
# What an overloaded host reports: each check's subjects, their bad state, and the chance that one turns bad in a round.
SYMPTOMS = {
    "canary": (("cluster",), "warn", 0.3),
    "commit_latency": (("cluster",), "warn", 0.4),
    "aborts": (("cluster",), "warn", 0.2),
    "reads_refused": (("cluster",), "warn", 0.05),
    "leader_changes": (("cluster",), "warn", 0.05),
    "backup_age": (("cluster",), "warn", 0.1),
    "fsync_latency": (NODES, "warn", 0.03),
    "replica_lag": (NODES, "warn", 0.03),
    "group_leader": (("c1", "c2", "c3", "s0", "s1", "s2"), "fail", 0.005),
    "server_answers": (("https://n{host}", "postgresql://n{host}"), "fail", 0.02),
}
RECOVERY_CHANCE = 0.25


def record_run(check: str, states: Mapping[str, str], now: datetime) -> list[HealthEvent]:
    """Records one run of a check with a patience of 2. `states` has the sample of each subject."""
    samples = [CheckSample(subject, HealthState(state), f"{subject} is {state}") for subject, state in states.items()]
    return record.record(record.CheckRun(uuid.uuid4().hex, check, now, 0, record.last_id(check)), samples, 2)


def overload(seed: int, host: int) -> Iterator[dict[str, dict[str, str]]]:
    """Yields one host's samples, by check and subject, for each round of 15 overloaded minutes and a calm half minute.

    Every subject turns bad and recovers at random, and on each host at other times.
    """
    rng = random.Random(f"{seed} {host}")
    bad: set[tuple[str, str]] = set()
    for number in range(OVERLOAD_ROUNDS + 6):
        checks: dict[str, dict[str, str]] = {}
        for check, (subjects, state, chance) in SYMPTOMS.items():
            for subject in subjects:
                topic = (check, subject)
                if number < OVERLOAD_ROUNDS and rng.random() < (1 - RECOVERY_CHANCE if topic in bad else chance):
                    bad.add(topic)
                else:
                    bad.discard(topic)
                checks.setdefault(check, {})[subject.format(host=host)] = state if topic in bad else "ok"
        yield checks
