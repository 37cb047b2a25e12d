"""The oracle issues 64-bit timestamps: 48 bits of milliseconds from a majority's clock, and a 16-bit counter.

`Oracle` runs on the leader of `c1`. It issues values only up to its *reservation*, an applied entry of its own epoch. A
new leader starts at the highest reservation in the log. `TimestampDesk` runs on every node and batches the requests of
one loop turn into a numbered message. A reply serves only the callers that waited when that message was first sent.

*Invariants*: no value is issued twice. If one was answered before another was requested, it is the smaller one.
*Left out*: the quorum round that proves the leadership (the log's read index), and leases.
See docs/architecture/6-two-phase-commit.md.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

SHIFT = 16
COUNTED_MS = 100  # reserved beyond the last issued value; this is about six million timestamps


def at_ms(clock_ms: int) -> int:
    """Returns the first timestamp of a millisecond."""
    return clock_ms << SHIFT


class TimestampRequest(msgspec.Struct, array_like=True, tag=17):
    """Requests `count` timestamps. (boot, number) identifies the request, and stays the same when it is resent."""

    node: int
    boot: int
    number: int
    count: int


class TimestampReply(msgspec.Struct, array_like=True, tag=18):
    """Grants consecutive timestamps, starting at `first`."""

    boot: int
    number: int
    first: int


class Oracle:
    """Tracks the last timestamp that the leader of `c1` has issued (`given`) and the last it may issue (`limit`)."""

    def __init__(self) -> None:
        self.given = 0
        self.limit = 0
        self.proposed = 0

    def lead(self, reserved: int) -> None:
        """Starts a leadership, which issues nothing until a reservation of its own epoch is applied."""
        self.given = self.limit = self.proposed = reserved

    def on_reserved(self, until: int) -> None:
        """Raises the limit after this leader's reservation was applied."""
        self.limit = max(self.limit, until)

    def take(self, count: int, clock_ms: int) -> int:
        """Returns the first of `count` consecutive values, or 0 if they do not fit into the reservation."""
        first = max(self.given + 1, at_ms(clock_ms))
        if first + count - 1 > self.limit:
            first = self.given + 1
        if first + count - 1 > self.limit:
            return 0
        self.given = first + count - 1
        return first

    def reserve(self, ahead_ms: int, clock_ms: int, room: int = 0) -> int:
        """Returns a new reservation to propose if less than half of the old one is left, and otherwise 0.

        Values that are already ahead of the clock get only a small margin. Each new leader starts above the previous
        reservation, so a full margin would push them another `ahead_ms` away from the clock.
        """

        def reach(part: int) -> int:
            return max(at_ms(clock_ms) + at_ms(ahead_ms) // part, self.given + at_ms(COUNTED_MS) // part) + room

        if max(self.limit, self.proposed) >= reach(2):
            return 0
        self.proposed = reach(1)
        return self.proposed


class TimestampDesk:
    """Batches a node's requests for timestamps, and resends unanswered ones."""

    def __init__(self, node: int, boot: int) -> None:
        self._node = node
        self._boot = boot
        self._number = 0
        self._gathered: list[Callable[[int], None]] = []
        self._waiting: dict[int, tuple[int, list[Callable[[int], None]]]] = {}

    def ask(self, then: Callable[[int], None]) -> None:
        self._gathered.append(then)

    def flush(self, tick: int) -> TimestampRequest | None:
        """Returns one request for all calls of `ask` since the last flush."""
        if not self._gathered:
            return None
        self._number += 1
        self._waiting[self._number] = (tick, self._gathered)
        self._gathered = []
        return self._request(self._number)

    def repeat(self, tick: int, after_ticks: int) -> list[TimestampRequest]:
        """Returns the oldest overdue request for resending, with its original callers. The callers of other overdue
        requests join the next batch, because a later timestamp is always correct and one resend is enough."""
        due = [number for number, (sent, _) in self._waiting.items() if tick - sent >= after_ticks]
        for number in due[1:]:
            self._gathered.extend(self._waiting.pop(number)[1])
        for number in due[:1]:
            self._waiting[number] = (tick, self._waiting[number][1])
        return [self._request(number) for number in due[:1]]

    def on_reply(self, message: TimestampReply) -> None:
        if message.boot != self._boot or message.number not in self._waiting:
            return  # the reply is a duplicate, or answers a request from before a restart
        _, waiting = self._waiting.pop(message.number)
        for offset, then in enumerate(waiting):
            then(message.first + offset)

    @property
    def is_gathering(self) -> bool:
        return bool(self._gathered)

    def _request(self, number: int) -> TimestampRequest:
        return TimestampRequest(self._node, self._boot, number, len(self._waiting[number][1]))
