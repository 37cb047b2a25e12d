"""Routes a gateway's reads to the shards' leaders, or to replicas if old data is acceptable."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from nodes.core.txn.messages import NOT_LEADER, ClosedIs, SnapshotRefused, SnapshotRows
from nodes.gateway.as_of import AsOf
from nodes.gateway.follower_reads import Closed, ClosedTimestamps, FollowerRead, Wanted
from nodes.gateway.snapshot import Rows, SnapshotRun
from nodes.gateway.statements import StalePlan
from nodes.gateway.surroundings import Surroundings
from nodes.gateway.tasks import Future, Stop
from nodes.sql.schema import Fragment
from txstore.errors import StoreError

AddStop = Callable[[Stop], None]  # receives the function that stops a read
Parts = dict[str, list[Fragment]]
Then = Callable[[int, Rows, StoreError | None, int], None]


class Reads:
    """`draw_number` numbers each read for its answers. `heard` returns the newest timestamp, and `hear` records one."""

    def __init__(
        self,
        surroundings: Surroundings,
        draw_number: Callable[[], int],
        heard: Callable[[], int],
        hear: Callable[[int], None],
    ) -> None:
        self.running: dict[int, SnapshotRun | FollowerRead] = {}
        self._surroundings = surroundings
        self._draw_number = draw_number
        self._heard = heard
        self._hear = hear
        self._closed = ClosedTimestamps(surroundings, hear)
        self.handlers: dict[type, Callable[[int, Any], None]] = {
            SnapshotRows: self._on_rows,
            SnapshotRefused: self._on_refused,
            ClosedIs: lambda sender, message: self._closed.on_closed(message),
        }

    async def read(
        self, parts: Parts, deadline: int, as_of: AsOf | None, wanted: Wanted | None, user: int
    ) -> tuple[int, Rows]:
        """Returns a timestamp and the rows at that timestamp. Raises StalePlan or a StoreError."""
        done: Future[tuple[int, Rows, StoreError | None, int]] = Future()

        def ended(ts: int, rows: Rows, error: StoreError | None, stale: int) -> None:
            done.resolve((ts, rows, error, stale))

        self.begin(parts, deadline, as_of, ended, done.stops.append, wanted, user)
        ts, rows, error, stale = await done
        if stale >= 0:
            raise StalePlan(stale)
        if error is not None:
            raise error
        return ts, rows

    def begin(
        self,
        parts: Parts,
        deadline: int,
        as_of: AsOf | None,
        then: Then,
        add_stop: AddStop,
        wanted: Wanted | None = None,
        user: int = 0,
    ) -> None:
        """Reads from replicas if they have the `wanted` snapshot, or else from leaders. See SnapshotRun for `then`."""
        closed = None if wanted is None else self._closed.find(parts, wanted)
        if not closed:
            self._ask_leaders(parts, deadline, as_of, then, add_stop, user)
            return
        ts = min(closed.values()).ts

        def ended(rows: Rows | None) -> None:
            if rows is None:
                self._ask_leaders(parts, deadline, as_of, then, add_stop, user)
            else:
                then(ts, rows, None, -1)

        self._ask_replicas(parts, closed, deadline, ended, add_stop, user)

    def tick(self) -> None:
        for read in list(self.running.values()):
            read.tick()
        self._closed.tick()

    def _ask_replicas(
        self,
        parts: Parts,
        closed: dict[str, Closed],
        deadline: int,
        then: Callable[[Rows | None], None],
        add_stop: AddStop,
        user: int,
    ) -> None:
        number = self._draw_number()

        def ended(rows: Rows | None) -> None:
            if self.running.pop(number, None) is not None:
                then(rows)

        add_stop(partial(self._give_up, number))
        self.running[number] = FollowerRead(self._surroundings, number, parts, closed, deadline, ended, user)

    def _ask_leaders(
        self, parts: Parts, deadline: int, as_of: AsOf | None, then: Then, add_stop: AddStop, user: int
    ) -> None:
        """Starts a SnapshotRun. It still tries replicas first for a past time that all shards have closed."""
        number = self._draw_number()

        def near(ts: int, ended: Callable[[Rows | None], None]) -> bool:
            closed = self._closed.find_past(parts, ts)
            if closed is not None:
                self._ask_replicas(parts, closed, deadline, ended, add_stop, user)
            return closed is not None

        def ended(ts: int, rows: Rows, error: StoreError | None, stale: int) -> None:
            self.running.pop(number, None)
            self._hear(ts)
            then(ts, rows, error, stale)

        add_stop(partial(self._give_up, number))
        run = SnapshotRun(self._surroundings, number, parts, deadline, as_of, ended, near, user)
        self.running[number] = run
        run.begin(self._heard())

    def _give_up(self, number: int) -> None:
        """Cancels a read at its shards."""
        if (read := self.running.pop(number, None)) is not None:
            read.give_up()

    def _on_rows(self, sender: int, message: SnapshotRows) -> None:
        read = self.running.get(message.number)
        if read is not None:
            read.on_rows(message)

    def _on_refused(self, sender: int, message: SnapshotRefused) -> None:
        if message.cause == NOT_LEADER:
            self._surroundings.on_hint(message.shard, sender, message.leader)
        read = self.running.get(message.number)
        if read is not None:
            read.on_refused(message)
