"""Plans a run as numbered events. Each has its own random numbers, so any of them can be left out.

An event that another event plans is a part of it: 7.2 is the second part of 7. All events share one `rng`, which is
reseeded for each event from the run's seed and the event's number.

*Invariants*: an event's draws depend only on the seed, its number and the state that it finds. Earlier events and their
omission do not affect them. Events are numbered in planning order, and only parts depend on the course of a run.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from tests.sim.env.timeline import SECOND, Timeline

EventId = tuple[int, ...]

MAX_EVENTS = 10_000  # the limit on events in a run, and on parts of an event


@dataclass(eq=False)
class Event:
    """`label` describes the event, and `effects` lists the effects that were recorded while it ran."""

    number: EventId
    due: int
    label: str
    parts: int = 0
    steps: int = 0
    effects: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        effects = f": {', '.join(self.effects)}" if self.effects else ""
        return f"{self.due / SECOND:9.4f} s  {format_event_id(self.number):>6}  {self.label}{effects}"


class Schedule:
    """`at` plans an event. `later` plans a step of the current event, which cannot be left out separately."""

    def __init__(self, timeline: Timeline, rng: random.Random, seed: str, without: Iterable[EventId] = ()) -> None:
        self.rng = rng
        self.events: list[Event] = []
        self.current: Event | None = None
        self.on_done: Callable[[], None] = lambda: None
        self._timeline = timeline
        self._seed = seed
        self._without = frozenset(without)
        self._planned = 0

    def begin(self, part: str) -> None:
        """Reseeds `rng` for a phase of the run that draws numbers outside of events."""
        self.rng.seed(f"{self._seed} {part}")

    def at(self, delay: int, label: str, callback: Callable[[], None]) -> None:
        event = Event(self._next_number(), self._timeline.now + max(0, delay), label)
        if event.number not in self._without:
            self.events.append(event)
            self._timeline.at(delay, lambda: self._do(event, format_event_id(event.number), callback))

    def later(self, delay: int, callback: Callable[[], None]) -> None:
        self._timeline.at(delay, self.step(callback))

    def step(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Returns a step of the current event, for a time that is not known yet."""
        event = self.current
        assert event is not None, "only an event can plan a step"
        event.steps += 1
        stream = f"{format_event_id(event.number)} step {event.steps}"
        return lambda: self._do(event, stream, callback)

    def event_id(self) -> int:
        """Returns a unique integer for the current event, which is the same whatever is left out."""
        assert self.current is not None, "only events have numbers"
        number = 0
        for part in self.current.number:
            number = number * MAX_EVENTS + part
        return number

    def _next_number(self) -> EventId:
        if self.current is None:
            self._planned += 1
            assert self._planned < MAX_EVENTS, "too many events for unique numbers"
            return (self._planned,)
        self.current.parts += 1
        assert self.current.parts < MAX_EVENTS, "too many parts for unique numbers"
        return (*self.current.number, self.current.parts)

    def _do(self, event: Event, stream: str, callback: Callable[[], None]) -> None:
        outer = self.current
        state = self.rng.getstate()
        self.current = event
        self.rng.seed(f"{self._seed} {stream}")
        callback()
        self.on_done()
        self.current = outer
        self.rng.setstate(state)


# -- event numbers as text: "3,7.1-7.4,12-80"


def format_event_id(number: EventId) -> str:
    return ".".join(map(str, number))


def format_event_ids(numbers: Iterable[EventId]) -> str:
    """Formats the numbers, joining consecutive ones into ranges."""
    ranges: list[tuple[EventId, EventId]] = []
    for number in sorted(numbers):
        if ranges and (*ranges[-1][1][:-1], ranges[-1][1][-1] + 1) == number:
            ranges[-1] = (ranges[-1][0], number)
        else:
            ranges.append((number, number))
    return ",".join(format_event_id(a) if a == b else f"{format_event_id(a)}-{format_event_id(b)}" for a, b in ranges)


def parse_event_ids(text: str) -> frozenset[EventId]:
    """Parses the output of `format_event_ids`, or raises ValueError."""
    numbers: set[EventId] = set()
    for each in filter(None, text.split(",")):
        first, _, last = each.partition("-")
        begin = _parse_event_id(first)
        end = _parse_event_id(last or first)
        if begin[:-1] != end[:-1] or begin > end:
            raise ValueError(f"{each} is not a range of numbers")
        numbers.update((*begin[:-1], number) for number in range(begin[-1], end[-1] + 1))
    return frozenset(numbers)


def _parse_event_id(text: str) -> EventId:
    return tuple(int(part) for part in text.split("."))
