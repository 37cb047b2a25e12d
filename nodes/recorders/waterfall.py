"""Records where the time of one attempt goes: to each of its statements, to its commit, and to waits for its client.

The first statements get a timing each. A later one is added to an earlier timing with the same text, so that a loop of
any length is counted in full. All times are microseconds on the gateway's clock.

*Invariant*: an attempt has at most MAX_TIMINGS timings, and one each for the remaining statements and for its commit.
*Left out*: what an SQL session does without its transaction, such as SET or a query of the system catalogs. That time
is neither a statement's nor idle.
"""

from __future__ import annotations

from msgspec.structs import replace

from txstore.protocol.requests import StatementTiming, TimingKind

SEPARATE_TIMINGS = 20
MAX_TIMINGS = 40


class Waterfall:
    """Collects the timings of one attempt.

    `paused_us` is since when the attempt waits for its client, or 0. `latency_us` is the time of its finished
    statements and its commit. That leaves out the reads beside it, which count as reads, and the waits for advisory
    locks, which are the application's choice.
    """

    __slots__ = ("_idle_us", "_interrupted_us", "_latest", "_running", "_timings", "latency_us", "paused_us")

    def __init__(self) -> None:
        self.paused_us = 0
        self.latency_us = 0
        self._timings: list[StatementTiming] = []
        self._running: StatementTiming | None = None
        self._latest: StatementTiming | None = None  # the timing that has the last finished statement
        self._idle_us = 0  # the client's finished pauses since the last statement
        self._interrupted_us = 0  # since when the running statement waits for an advisory lock, or 0

    def pause(self, now_us: int) -> None:
        """Notes that the client has all its answers."""
        if self._running is not None:
            self.end(now_us)
        self.paused_us = self.paused_us or now_us

    def resume(self, now_us: int) -> None:
        """Notes that the client has sent something."""
        if self.paused_us:
            self._idle_us += max(0, now_us - self.paused_us)
            self.paused_us = 0

    def begin(self, kind: TimingKind, sql: str, now_us: int) -> None:
        """Starts a timing. If the last statement has not ended, this is its next try, and its timing goes on."""
        if self._running is None:
            self._running = StatementTiming(kind, sql, now_us, idle_us=self._idle_us)
            self._idle_us = 0
        elif self._interrupted_us:
            self._end_interruption(self._running, now_us)

    def add_read_beside(self, sql: str, begun_us: int, now_us: int) -> None:
        """Takes a finished query that has run outside the attempt."""
        latency_us = self.latency_us
        self.begin(TimingKind.STATEMENT, sql, begun_us)
        self.end(now_us)
        self.latency_us = latency_us

    def on_planned(self, sql: str, planning_us: int) -> None:
        """Takes the running statement's text without its values, by which repeats are recognized."""
        if self._running is not None:
            self._running.sql = sql or self._running.sql
            self._running.planning_us += planning_us

    def wait_for_advisory_lock(self, now_us: int) -> None:
        """Counts the time until the next try of the running statement as a wait for a lock."""
        self._interrupted_us = now_us

    def _end_interruption(self, timing: StatementTiming, now_us: int) -> None:
        waited_us = now_us - self._interrupted_us
        timing.lock_us += waited_us
        self.latency_us -= waited_us
        self._interrupted_us = 0

    def add_lock_wait(self, waited_us: int) -> None:
        """Takes a shard's report. That of a wait which has failed can arrive after the statement's end."""
        timing = self._running or self._latest
        if timing is not None:
            timing.lock_us += waited_us

    def end(self, now_us: int) -> None:
        """Ends the running statement, if there is one."""
        timing = self._running
        if timing is None:
            return
        if self._interrupted_us:
            self._end_interruption(timing, now_us)
        self._running = None
        timing.ended_us = now_us
        timing.busy_us = max(0, now_us - timing.begun_us)
        self.latency_us += timing.busy_us
        is_separate = len(self._timings) < SEPARATE_TIMINGS or timing.kind != TimingKind.STATEMENT
        earlier = None if is_separate else self._timing_for(timing)
        if earlier is None:
            self._timings.append(timing)
        else:
            earlier.add(timing)
        self._latest = earlier or timing

    def _timing_for(self, timing: StatementTiming) -> StatementTiming | None:
        """Returns the timing to which a statement is added. If it has none and there is no room, it loses its text."""
        for earlier in reversed(self._timings):
            if earlier.sql == timing.sql and earlier.kind == TimingKind.STATEMENT:
                return earlier
        if len(self._timings) < MAX_TIMINGS:
            return None
        timing.kind = TimingKind.REMAINING
        timing.sql = ""
        return self._timings[MAX_TIMINGS] if len(self._timings) > MAX_TIMINGS else None

    def report(self, until_us: int) -> list[StatementTiming]:
        """Returns the timings up to the attempt's end or the present, with what is unfinished then."""
        timings = [replace(timing) for timing in self._timings]
        idle_us = self._idle_us + (max(0, until_us - self.paused_us) if self.paused_us else 0)
        if (running := self._running) is not None:
            timings.append(replace(running, busy_us=max(0, until_us - running.begun_us)))
        elif idle_us:
            timings.append(StatementTiming(TimingKind.IDLE, "", until_us, until_us, idle_us=idle_us))
        return timings
