"""The oracle issues 64-bit timestamps: 48 bits of milliseconds (`Host.clock_ms`), and a 16-bit counter.

`Oracle` runs on the leader of `c1`. It issues values only up to its *reservation*, a limit that it has written to the
group's log and applied. A new leader starts above the highest reservation in the log, and so above all issued values.

`TimestampBatcher` runs on every node and batches the requests of one loop turn into a numbered message. A reply serves
only the callers that waited when that message was first sent, because its values may be older than any later call.

*Invariants*: no value is issued twice. If one was answered before another was requested, it is the smaller one.
*Left out*: the quorum round that proves the leadership (the log's read index), and leases.
See docs/architecture/transactions.md#timestamps.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

LOGICAL_BITS = 16
MIN_RESERVATION_MS = 100  # reserved beyond the last issued value; this is about six million timestamps

Witnesses = dict[int, list[str]]  # the shards about which each node is asked (nodes/gateway/dispatch/local_reads.py)


def at_ms(clock_ms: int) -> int:
    """Returns the first timestamp of a millisecond."""
    return clock_ms << LOGICAL_BITS


class TimestampRequest(msgspec.Struct, array_like=True, tag=17):
    """Requests `count` timestamps. (boot, request_id) identifies the request, and stays the same when it is resent.

    `epoch` is that of the node's own replica of `c1`, or 0. It can save the oracle a quorum round
    (`Host.is_confirmed_by`). The oracle asks the `witnesses` for read indexes at the last of the timestamps.
    """

    node: int
    boot: int
    request_id: int
    count: int
    epoch: int = 0
    witnesses: Witnesses = {}


class TimestampResponse(msgspec.Struct, array_like=True, tag=18):
    """Grants consecutive timestamps, starting at `first`."""

    boot: int
    request_id: int
    first: int


class Oracle:
    """Issues timestamps on the leader of `c1`, within the range that its log has reserved.

    `last_issued` is the last timestamp that it has issued, and `limit` the last that it may issue. `proposed` is the
    highest reservation that it has asked for, which may not be applied yet.
    """

    def __init__(self) -> None:
        self.last_issued = 0
        self.limit = 0
        self.proposed = 0

    def become_leader(self, reserved: int) -> None:
        """Starts a leadership, which issues nothing until a reservation of its own epoch is applied."""
        self.last_issued = self.limit = self.proposed = reserved

    def on_reserved(self, until: int) -> None:
        """Raises the limit after this leader's reservation was applied."""
        self.limit = max(self.limit, until)

    def allocate(self, count: int, clock_ms: int) -> int:
        """Returns the first of `count` consecutive values, or 0 if they do not fit into the reservation."""
        first = max(self.last_issued + 1, at_ms(clock_ms))
        if first + count - 1 > self.limit:
            # The clock has passed the reservation, but the values before it may still be free.
            first = self.last_issued + 1
        if first + count - 1 > self.limit:
            return 0
        self.last_issued = first + count - 1
        return first

    def reserve(self, ahead_ms: int, clock_ms: int, extra: int = 0) -> int:
        """Returns a new reservation to propose if less than half of the old one is left, and otherwise 0.

        It reaches `ahead_ms` beyond the clock, and has room for `extra` more values.

        If the issued values are already ahead of the clock, it reaches only MIN_RESERVATION_MS beyond them. Each new
        leader starts above the previous reservation, so with a full margin each failover would push the values another
        `ahead_ms` away from the clock.
        """

        def target(divisor: int) -> int:
            """Returns the end of a reservation with the full margin (1), or half of it (2)."""
            beyond_clock = at_ms(clock_ms) + at_ms(ahead_ms) // divisor
            beyond_issued = self.last_issued + at_ms(MIN_RESERVATION_MS) // divisor
            return max(beyond_clock, beyond_issued) + extra

        if max(self.limit, self.proposed) >= target(2):
            return 0
        self.proposed = target(1)
        return self.proposed


class TimestampBatcher:
    """Batches a node's requests for timestamps, and resends unanswered ones. `boot` counts the node's starts."""

    def __init__(self, node: int, boot: int) -> None:
        self._node = node
        self._boot = boot
        self._request_id = 0
        self._queued: list[Callable[[int], None]] = []
        self._witnesses: Witnesses = {}  # of the next request; a resent one has none
        # Maps each unanswered request to the tick at which it was sent, and to its callers.
        self._waiting: dict[int, tuple[int, list[Callable[[int], None]]]] = {}

    def enqueue(self, callback: Callable[[int], None], witnesses: Witnesses | None = None) -> None:
        self._queued.append(callback)
        self._witnesses = witnesses or self._witnesses

    def flush(self, tick: int) -> TimestampRequest | None:
        """Returns one request for all calls of `enqueue` since the last flush, or None if there was none."""
        if not self._queued:
            return None
        self._request_id += 1
        self._waiting[self._request_id] = (tick, self._queued)
        self._queued = []
        request = self._request(self._request_id)
        request.witnesses = self._witnesses
        self._witnesses = {}
        return request

    def overdue(self, tick: int, after_ticks: int) -> list[TimestampRequest]:
        """Returns the oldest overdue request for resending, with its original callers. The callers of other overdue
        requests join the next batch, because a later timestamp is always correct and one resend is enough."""
        due = [request_id for request_id, (sent, _) in self._waiting.items() if tick - sent >= after_ticks]
        for request_id in due[1:]:
            self._queued.extend(self._waiting.pop(request_id)[1])
        for request_id in due[:1]:
            self._waiting[request_id] = (tick, self._waiting[request_id][1])
        return [self._request(request_id) for request_id in due[:1]]

    def on_response(self, message: TimestampResponse) -> None:
        """Gives each caller of the request its own timestamp."""
        if message.boot != self._boot or message.request_id not in self._waiting:
            return  # the reply is a duplicate, or answers a request from before a restart
        _, waiting = self._waiting.pop(message.request_id)
        for offset, callback in enumerate(waiting):
            callback(message.first + offset)

    @property
    def has_queued(self) -> bool:
        return bool(self._queued)

    def _request(self, request_id: int) -> TimestampRequest:
        return TimestampRequest(self._node, self._boot, request_id, len(self._waiting[request_id][1]))
