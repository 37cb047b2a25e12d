"""Measures in one replica's ticks how long ago the oracle issued a timestamp.

Oracle time follows the wall clocks, which can jump. A jump must not shorten a retention period, so expiry never depends
on the difference between two timestamps. Instead, each replica periodically records the newest timestamp that it knows.
A value recorded an hour ago was issued at least an hour ago, and so were all smaller ones.

A long read or transaction *holds* its timestamp: its gateway sends heartbeats, and each one starts the retention period
of that timestamp anew (docs/architecture/storage.md#garbage-collection).

*Invariant*: no value counts as older than it is. A restart loses the samples, and ticks pause while a node is stopped.
Both only make the replica keep data longer. A restart also loses the holds. That is safe, because without old samples
nothing expires for a whole retention period, and no lost hold would have lasted longer.
See docs/architecture/transactions.md#clocks.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter

from nodes.core.host import Host
from nodes.core.replicated_log import TICK_MS


class Holds:
    """Finds the oldest timestamp that was in use lately: a minimum over a sliding window of up to `kept_ms`."""

    def __init__(self, kept_ms: int) -> None:
        self._kept_ms = kept_ms
        self._holds: list[tuple[int, int]] = []  # (tick, timestamp), ascending in both

    def add(self, ts: int, now: int) -> None:
        """Notes that `ts` is in use at the tick `now`."""
        holds = self._holds
        # An earlier hold that is not lower can never be the minimum again.
        while holds and holds[-1][1] >= ts:
            holds.pop()
        # A lower hold of the same tick makes this one needless.
        if not holds or holds[-1][0] < now:
            del holds[: self._count_before(self._kept_ms, now)]
            holds.append((now, ts))

    def oldest(self, within_ms: int, now: int) -> int:
        """Returns the lowest timestamp that was added in the last `within_ms`, or 0 if there is none."""
        count = self._count_before(within_ms, now)
        return self._holds[count][1] if count < len(self._holds) else 0

    def _count_before(self, age_ms: int, now: int) -> int:
        """Counts the holds that are older than `age_ms`."""
        return bisect_left(self._holds, now - age_ms // TICK_MS, key=itemgetter(0))


class RetentionClock:
    """Tells a replica up to which oracle timestamp its history and its transaction records have expired.

    `snapshots` has the timestamps that readers hold, and `txns` the times in the ids of running transactions.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._samples: list[tuple[int, int]] = []  # (tick, timestamp), ascending in both
        self.snapshots = Holds(host.constants.history_kept_ms)
        self.txns = Holds(host.constants.outcomes_kept_ms)

    def record(self, ts: int) -> None:
        """Records that the oracle has issued `ts` by now."""
        if not self._samples or ts > self._samples[-1][1]:
            self._samples.append((self._host.now, ts))
        constants = self._host.constants
        kept_ms = max(constants.outcomes_kept_ms, constants.history_kept_ms, constants.snapshot_age_max_ms)
        # Of the samples that are older than every retention period, only the newest is still needed.
        del self._samples[: max(0, self._samples_before(kept_ms) - 1)]

    def history_horizon(self, is_shortened: bool = False) -> int:
        """Returns the oldest snapshot that must stay readable: that of `history_kept_ms` ago, or an older one that is
        held.

        A hold does not protect a snapshot that is older than `snapshot_age_max_ms`. If the history `is_shortened`,
        `shortest_history_ms` takes the place of `history_kept_ms`.
        """
        constants = self._host.constants
        kept_ms = constants.shortest_history_ms if is_shortened else constants.history_kept_ms
        expired = self.issued_before(kept_ms)
        held = self.snapshots.oldest(kept_ms, self._host.now)
        return min(expired, max(held, self.issued_before(constants.snapshot_age_max_ms))) if held else expired

    def id_horizon(self, age_ms: int) -> int:
        """Returns the time up to which all ids are at least `age_ms` old, and have had no heartbeat for as long."""
        expired = self.issued_before(age_ms)
        held = self.txns.oldest(age_ms, self._host.now)
        return min(expired, held - 1) if held else expired

    def issued_before(self, age_ms: int) -> int:
        """Returns the largest value that was certainly issued at least `age_ms` ago, or 0 if none is known."""
        count = self._samples_before(age_ms)
        return self._samples[count - 1][1] if count else 0

    def _samples_before(self, age_ms: int) -> int:
        """Counts the samples that are at least `age_ms` old. A sample may have been taken at the very end of its tick,
        so its age counts from the next one.
        """
        return bisect_right(self._samples, self._host.now - 1 - age_ms // TICK_MS, key=itemgetter(0))
