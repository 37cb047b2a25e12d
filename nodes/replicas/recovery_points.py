"""Records in the journal up to which timestamp this node has every commit of the cluster (decision 017).

After a lost majority, nodes/recovery/ rebuilds the cluster as of that *recovery point*. A shard *closes* a timestamp
at a slot by promising that its log up to that slot has every commit at or below the timestamp.

A log alone cannot tell an idle group from one in which this replica lags. So the node asks the leaders:

    draw a timestamp ──> each shard closes it, or an earlier one ──> each coordinator names its slot ──> RecoveryPoint

An answer counts once the local replica has applied its slot. The coordinator groups are asked only for a timestamp that
all shards have closed, so their slots cover the decisions of all commits up to it. Only live shards are asked, because
the children of a split have their parent's history. A retired shard is part of a point only for its outcomes.

*Invariant*: the entries up to the slots of a recorded point are chosen and durable here. They contain every commit at
or below its timestamp, with its decision.
*Left out*: a node without a replica of every live group records nothing.
"""

from __future__ import annotations

from collections.abc import Iterable

from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import ClosedTimestampRequest, ClosedTimestampResponse
from nodes.core.txn.participant.state_machine import Shard
from nodes.messages import NODE_CODE, RecoveryPoint, encode_record
from nodes.replicas.interfaces import LocalNode
from nodes.sql.shard_map import ShardMap
from txstore.protocol import ids

POLL_TICKS = 10  # the time between two polls while there are commits above the point
POLL_GROUPS = 32  # a poll wakes every shard, so that time grows by POLL_TICKS for each 32 groups


class RecoveryPoints:
    """Polls the leaders of all groups, and journals each newer recovery point. It does nothing before `start`.

    `durable_ts` is the timestamp of the newest durable point, or 0.
    """

    def __init__(self, driver: LocalNode, groups: Iterable[str]) -> None:
        self.durable_ts = 0
        self._driver = driver
        # Each group's newest answer whose slot is applied here. `_unapplied` has the answers that still wait for that.
        self._closed = {name: ClosedTimestampResponse(name, 0, 0) for name in groups}
        self._shards = ShardMap(driver.shards.initial)
        self._unapplied: dict[str, ClosedTimestampResponse] = {}
        self._point = RecoveryPoint()
        self._is_started = False
        self._is_drawing = False  # a poll waits for its timestamp from the oracle
        self._polled_at = 0
        self._asked_ts = 0  # what the coordinator groups were last asked for

    def start(self, recorded: RecoveryPoint) -> None:
        """Starts polling, from the point that the journal has `recorded`."""
        self._point = recorded
        self.durable_ts = recorded.ts
        self._is_started = True

    def records(self) -> list[bytes]:
        """Returns what the journal must keep."""
        return [encode_record((NODE_CODE, self._point))] if self._point.ts else []

    def on_closed(self, message: ClosedTimestampResponse) -> None:
        """Keeps a leader's answer until its slot is applied here.

        It does not replace an answer that still waits, because a replica that always lags might never reach the newest
        one.
        """
        if message.shard in self._closed and message.ts > self._closed[message.shard].ts:
            self._unapplied.setdefault(message.shard, message)

    def tick(self) -> None:
        driver = self._driver
        if not self._is_started or len(driver.groups) < len(self._closed):
            return
        if self._shards is not driver.shards:
            self._follow_splits()
        if self._unapplied:
            self._advance()
        intervals = 1 + len(self._closed) // POLL_GROUPS
        if driver.now % (POLL_TICKS * intervals) == 0 and not self._is_drawing and self._is_poll_due(intervals):
            self._is_drawing = True
            self._polled_at = driver.now
            driver.timestamp(self._poll)

    def _follow_splits(self) -> None:
        """Replaces the shards that have split by their children."""
        self._shards = self._driver.shards
        for name in map(ids.group_name, self._shards.retired):
            self._closed.pop(name, None)
            self._unapplied.pop(name, None)
        for name in self._shards.names:
            self._closed.setdefault(name, ClosedTimestampResponse(name, 0, 0))

    def _is_poll_due(self, intervals: int) -> bool:
        """Returns whether all groups have running replicas here, and there are commits above the point or it is getting
        old.

        The point also advances at rest, so that it stays within the history that the shards keep.
        """
        driver = self._driver
        if any(driver.applied_slot(name) < 0 for name in self._closed):
            return False
        rest_ms = min(driver.constants.hold_every_ms * intervals, driver.constants.history_kept_ms // 4)
        if driver.now - self._polled_at >= rest_ms // TICK_MS:
            return True
        machines = [group.machine for group in driver.groups.values()]
        return any(isinstance(machine, Shard) and machine.state.largest_ts > self._point.ts for machine in machines)

    def _poll(self, ts: int) -> None:
        self._is_drawing = False
        self._asked_ts = self._point.ts  # asks the coordinator groups again, in case a request was lost
        self._ask("s", ts)

    def _ask(self, kind: str, ts: int) -> None:
        """Asks the leaders of all shards (`kind` "s") or of all coordinator groups ("c") to close `ts`."""
        for name in self._closed:
            if name[0] == kind:
                self._driver.to_leader(name, ClosedTimestampRequest(self._driver.node, ts))

    def _advance(self) -> None:
        """Accepts the answers whose slots are applied, asks the coordinator groups, and records the point if it has
        moved.
        """
        for name, answer in list(self._unapplied.items()):
            if answer.slot <= self._driver.applied_slot(name):
                self._closed[name] = self._unapplied.pop(name)
        shards_ts = min(answer.ts for name, answer in self._closed.items() if name[0] == "s")
        if shards_ts > self._asked_ts:
            self._asked_ts = shards_ts
            self._ask("c", shards_ts)
        ts = min(answer.ts for answer in self._closed.values())
        if ts > self._point.ts:
            self._record(ts)

    def _record(self, ts: int) -> None:
        """Journals the point at `ts`, unless this node does not know the timestamp of some split yet."""
        driver = self._driver
        slots = {name: answer.slot for name, answer in self._closed.items()}
        # A shard's number is also its group code. A retired shard's slot is recorded only if its split is applied here.
        splits = {shard: driver.placement.split_ts(shard) for shard in self._shards.retired}
        for group in [driver.groups[shard] for shard in splits if shard in driver.groups]:
            if isinstance(group.machine, Shard) and group.machine.state.split is not None:
                slots[group.group] = group.applied_slot
        if all(splits.values()):
            self._point = RecoveryPoint(ts, slots, splits)
            driver.persist(self.records()[0], lambda: self._on_durable(ts))

    def _on_durable(self, ts: int) -> None:
        self.durable_ts = ts
