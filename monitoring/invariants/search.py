"""Searches the store's past for the commits that broke an invariant. It uses no clock, database or network itself.

Bisection alone would find some commit that broke the invariant, but not the first one if it healed in between. So the
search first reads many snapshots: one after each commit if there are few commits, and evenly spaced ones otherwise.
Then it bisects where the invariant went from holding to broken.

*Invariants*: a timestamp is reported only if the invariant was read as holding just before it and as broken at it. A
search is called exhaustive only if it read the snapshot after every commit since the last good check.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol


class SnapshotSource(Protocol):
    """The snapshots of the store, as one invariant sees them."""

    def holds(self, ts: int) -> bool | None:
        """Returns whether the invariant held at a timestamp, or None if that snapshot cannot be read."""

    def commits(self, first_ts: int, last_ts: int, limit: int) -> list[int] | None:
        """Returns all commit timestamps of the range, or None if there are over `limit` or some may be missing."""


@dataclass(frozen=True)
class SearchResult:
    """Holds what a search has found, and how thorough it was.

    `breaks` has the timestamp of the first break, and of the last one if the invariant healed in between. `since_ts` is
    the oldest snapshot that was read, and `snapshots` counts those that were read before bisecting.
    """

    breaks: list[int]
    since_ts: int
    snapshots: int
    is_exhaustive: bool


def search(snapshots: SnapshotSource, held_ts: int, broken_ts: int, limit: int) -> SearchResult:
    """Searches between the last good check at `held_ts` (0 if there was none) and the bad one at `broken_ts`.

    It reads up to `limit` snapshots, and those that bisection needs.
    """
    since_ts = held_ts
    if not held_ts or snapshots.holds(held_ts) is None:
        # Begin at the oldest snapshot that the store still has.
        since_ts = _bisect(lambda ts: snapshots.holds(ts) is not None, held_ts, broken_ts)
    commits = snapshots.commits(since_ts, broken_ts, limit)
    spaced = (since_ts + (broken_ts - since_ts) * step // limit for step in range(limit))
    points = sorted({since_ts, *(spaced if commits is None else commits), broken_ts})
    readable = [ts for ts in points if snapshots.holds(ts) is not None]
    # In each span, the invariant went from holding to broken. Only the first and the last one are bisected.
    spans = [(low, high) for low, high in pairwise(readable) if snapshots.holds(low) and not snapshots.holds(high)]
    candidates = [_break_in(snapshots, *span) for span in sorted({*spans[:1], *spans[-1:]})]
    # Bisection treats an unreadable snapshot as not broken, so a candidate needs a good snapshot just before it.
    breaks = [ts for ts in candidates if snapshots.holds(ts - 1)]
    # The search is exhaustive if it knew all commits since the last good check, could read all their snapshots, and
    # found each break at one of them.
    is_exhaustive = commits is not None and since_ts == held_ts and readable == points and {*candidates} <= {*commits}
    return SearchResult(breaks, since_ts, len(readable), is_exhaustive and breaks == candidates)


def _break_in(snapshots: SnapshotSource, low: int, high: int) -> int:
    """Returns a timestamp at which the invariant broke. It holds at `low`, and is broken at `high`."""
    # If the span lies between two consecutive commits, the break is at `high`, and one read proves that.
    return high if snapshots.holds(high - 1) else _bisect(lambda ts: snapshots.holds(ts) is False, low, high)


def _bisect(is_true: Callable[[int], bool], low: int, high: int) -> int:
    """Returns a timestamp above `low`, at most `high`, at which the condition turns true."""
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if is_true(middle) else (middle, high)
    return high
