"""The result of one simulated run, and the command that replays it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tests.sim.schedule import Event, EventId, format_event_ids


@dataclass
class Report:
    """`violation` is "" for a sound run, and else starts with `invariant`. `requested_profile` may be ""."""

    seed: int
    requested_profile: str
    profile: str
    without: frozenset[EventId] = frozenset()  # events that were left out
    trace: str = ""
    invariant: str = ""
    violation: str = ""
    committed: int = 0
    reached: Counter[str] = field(default_factory=Counter)  # see coverage.py
    events: list[Event] = field(default_factory=list)  # all events planned before the run ended
    ended_at: int = 0  # virtual time

    @property
    def command(self) -> str:
        """Returns the command that replays the run."""
        profile = f" --profile {self.requested_profile}" if self.requested_profile else ""
        without = f" --without {format_event_ids(self.without)}" if self.without else ""
        return f"python -m tests.sim --seed {self.seed}{profile}{without}"
