"""Searches the store's past for the commits that broke an invariant. It uses no clock, database or network itself.

Bisection alone would find some commit that broke the invariant, but not the first one if it healed in between. So the
search first reads many snapshots: one after each commit if there are few commits, and evenly spaced ones otherwise.
Then it bisects where the invariant went from holding to broken.

*Invariants*: a timestamp is reported only if the invariant was read as holding just before it and as broken at it. A
search is called exhaustive only if it read the snapshot after every commit since the last good check.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol


class Past(Protocol):
    """The snapshots of the store, as one invariant sees them."""

    def holds(self, ts: int) -> bool | None:
        """Returns whether the invariant held at a timestamp, or None if that snapshot cannot be read."""

    def commits(self, first_ts: int, last_ts: int, most: int) -> list[int] | None:
        """Returns all commit timestamps of the range, or None if there are over `most` or some may be missing."""


@dataclass(frozen=True)
class Found:
    """`breaks` has the timestamp of the first break, and of the last one if the invariant healed in between.
    `since_ts` is the oldest snapshot that was read, and `snapshots` counts those that were read before bisecting."""

    breaks: list[int]
    since_ts: int
    snapshots: int
    is_exhaustive: bool


def search(past: Past, held_ts: int, broken_ts: int, most: int) -> Found:
    """Searches between the last good check (0 if there was none) and a bad one. It reads up to `most` snapshots, and
    those that bisection needs."""
    since_ts = held_ts
    if not held_ts or past.holds(held_ts) is None:
        since_ts = _first(lambda ts: past.holds(ts) is not None, held_ts, broken_ts)
    commits = past.commits(since_ts, broken_ts, most)
    spaced = (since_ts + (broken_ts - since_ts) * step // most for step in range(most))
    points = sorted({since_ts, *(spaced if commits is None else commits), broken_ts})
    readable = [ts for ts in points if past.holds(ts) is not None]
    spans = [(low, high) for low, high in pairwise(readable) if past.holds(low) and not past.holds(high)]
    candidates = [_break_in(past, *span) for span in sorted({*spans[:1], *spans[-1:]})]
    breaks = [ts for ts in candidates if past.holds(ts - 1)]
    is_exhaustive = commits is not None and since_ts == held_ts and readable == points and {*candidates} <= {*commits}
    return Found(breaks, since_ts, len(readable), is_exhaustive and breaks == candidates)


def _break_in(past: Past, low: int, high: int) -> int:
    return high if past.holds(high - 1) else _first(lambda ts: past.holds(ts) is False, low, high)


def _first(is_true: Callable[[int], bool], low: int, high: int) -> int:
    """Returns a timestamp above `low`, at most `high`, at which the condition turns true."""
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if is_true(middle) else (middle, high)
    return high
