"""Records in the journal up to which timestamp each replica of this node has every commit.

After a lost majority, nodes/recovery/ rebuilds the cluster from these *recovery points*. A shard *closes* a timestamp
at a slot by promising that its log up to that slot has every commit at or below the timestamp.

A log alone cannot tell an idle group from one in which this replica lags. So the node asks the leaders:

    draw a timestamp ──> each shard closes it, or an earlier one ──> each coordinator names its slot ──> RecoveryPoint

An answer counts once the local replica has applied its slot. The coordinator groups are asked only for a timestamp that
all shards have closed, so their slots cover the decisions of all commits up to it. A node with a replica of a
coordinator group therefore asks all live shards, and any other node only its own. A retired shard is complete up to its
split once the replica has applied that.

While a group closes nothing, the other shards may go on. They would have to be rewound in a recovery, so the node
*holds* their history, like a long read.

*Invariant*: the entries up to a recorded slot are chosen and durable here. They contain every commit of that group at
or below the recorded timestamp.
See docs/architecture/cluster.md#lost-majority.
"""

from __future__ import annotations

from collections.abc import Callable

from nodes.constants import SYSTEM_SHARD
from nodes.core.host import GATEWAY
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.messages import ClosedTimestampRequest, ClosedTimestampResponse
from nodes.core.txn.participant.state_machine import Shard
from nodes.messages import NODE_CODE, NewestCommit, RecoveryPoint, encode_record
from nodes.replicas.interfaces import LocalNode
from txstore.protocol import ids

POLL_TICKS = 10  # the time between two polls while there are commits above the point
POLL_GROUPS = 32  # a poll wakes every shard, so that time grows by POLL_TICKS for each 32 groups
MIN_STALL_POLLS = 4  # a group counts as stalled only after this many polls, however short the history is


class RecoveryPoints:
    """Polls the leaders, and journals each newer recovery point. It does nothing before `start`.

    `hold(ts)` makes all shards keep their history from `ts` on for a while. `durable_ts` is the `ts` of the newest
    durable point, or 0.
    """

    def __init__(self, driver: LocalNode, hold: Callable[[int], None]) -> None:
        self.durable_ts = 0
        self._driver = driver
        self._hold = hold
        self._answered: dict[str, int] = {}  # the highest timestamp that each polled group has closed
        # Each local group's newest answer whose slot is applied here. `_unapplied` has those that still wait for that.
        self._closed: dict[str, ClosedTimestampResponse] = {}
        self._unapplied: dict[str, ClosedTimestampResponse] = {}
        self._point = RecoveryPoint()
        self._is_started = False
        self._is_drawing = False  # a poll waits for its timestamp from the oracle
        self._has_answers = False  # some have arrived since the last tick
        self._polled_at = 0
        self._asked_ts = 0  # what the coordinator groups were last asked for
        self._all_answered_ts = 0  # the highest timestamp that all polled groups have closed
        self._all_answered_at = 0  # the tick at which that last rose
        self._newest_commit_ts = 0  # on any shard, as far as this node knows
        self._announced_commit_ts = 0

    def start(self, recorded: RecoveryPoint) -> None:
        """Starts polling, from the point that the journal has `recorded`."""
        self._point = recorded
        self._closed = {
            name: ClosedTimestampResponse(name, recorded.closed_ts(name), slot) for name, slot in recorded.slots.items()
        }
        self.durable_ts = recorded.ts
        self._is_started = True

    def records(self) -> list[bytes]:
        """Returns what the journal must keep."""
        return [encode_record((NODE_CODE, self._point))] if self._point.slots else []

    def on_closed(self, message: ClosedTimestampResponse) -> None:
        """Notes a leader's answer, and keeps it until its slot is applied here.

        It does not replace an answer that still waits, because a replica that always lags might never reach the newest
        one.
        """
        name = message.shard
        if name not in self._answered:
            return
        self._answered[name] = max(self._answered[name], message.ts)
        self._has_answers = True
        if message.ts > self._closed_ts(name) and ids.group_code(name) in self._driver.groups:
            self._unapplied.setdefault(name, message)

    def on_newest_commit(self, message: NewestCommit) -> None:
        self._newest_commit_ts = max(self._newest_commit_ts, message.ts)

    def tick(self) -> None:
        driver = self._driver
        if not self._is_started or not driver.groups:
            return
        if self._has_answers:
            self._has_answers = False
            self._ask_coordinators()
        if self._accept_applied() and self._complete_ts() > self._point.ts:
            self._record()
        intervals = 1 + len(driver.shards.live) // POLL_GROUPS
        if driver.now % (POLL_TICKS * intervals) == 0:
            self._follow_groups()
            self._record()  # some groups may have advanced, while another one stands still
            self._hold_if_stalled(intervals)
            self._find_newest_commit()
            if not self._is_drawing and self._is_poll_due(intervals):
                self._is_drawing = True
                self._polled_at = driver.now
                driver.timestamp(self._poll)

    def _closed_ts(self, group: str) -> int:
        return self._closed[group].ts if group in self._closed else 0

    def _local_groups(self) -> list[str]:
        """Returns the groups that have a replica here, apart from retired shards."""
        retired = self._driver.shards.retired
        return [replica.group for code, replica in self._driver.groups.items() if code not in retired]

    def _complete_ts(self) -> int:
        """Returns the timestamp up to which all of `_local_groups` are complete here."""
        return min(map(self._closed_ts, self._local_groups()), default=0)

    def _follow_groups(self) -> None:
        """Chooses the groups to poll, which change with moves and splits."""
        driver = self._driver
        polled = self._local_groups()
        if any(name[0] == "c" for name in polled):
            polled += [SYSTEM_SHARD, *driver.shards.names]
        self._answered = {name: self._answered.get(name, 0) for name in polled}
        local = {replica.group for replica in driver.groups.values()}
        self._closed = {name: answer for name, answer in self._closed.items() if name in local}
        self._unapplied = {name: answer for name, answer in self._unapplied.items() if name in local}
        for replica in driver.groups.values():
            split = replica.machine.state.split if isinstance(replica.machine, Shard) else None
            if split is not None and self._closed_ts(replica.group) < split.ts:
                self._closed[replica.group] = ClosedTimestampResponse(replica.group, split.ts, replica.applied_slot)

    def _hold_if_stalled(self, intervals: int) -> None:
        """Holds the history since the point, once a group has closed nothing for half the time that it is kept.

        A replica that only lags here does not count, because the group's other replicas have newer points.
        """
        driver = self._driver
        if (ts := min(self._answered.values(), default=0)) > self._all_answered_ts:
            self._all_answered_ts = ts
            self._all_answered_at = driver.now
        patience = max(driver.history_kept_ms // 2 // TICK_MS, MIN_STALL_POLLS * POLL_TICKS * intervals)
        if driver.now - self._all_answered_at >= patience and self._closed:
            # A parent is needed only while its children lack a point, and then its own history stands still.
            retired = driver.shards.retired
            needed = [answer.ts for name, answer in self._closed.items() if ids.group_code(name) not in retired]
            self._hold(min(needed or [answer.ts for answer in self._closed.values()]))

    def _find_newest_commit(self) -> None:
        """Notes the newest commit of the local shards. A leader passes it on to the nodes without a replica, which
        would otherwise take the cluster for idle.
        """
        driver = self._driver
        newest = {
            replica: replica.machine.state.largest_ts
            for replica in driver.groups.values()
            if isinstance(replica.machine, Shard)
        }
        self._newest_commit_ts = max([self._newest_commit_ts, *newest.values()])
        led = max((replica for replica in newest if replica.served_epoch), key=newest.__getitem__, default=None)
        if led is not None and newest[led] > self._announced_commit_ts:
            self._announced_commit_ts = newest[led]
            for node in driver.placement.nodes():
                if node not in led.configuration.members.all:
                    driver.send(node, GATEWAY, NewestCommit(newest[led]))

    def _is_poll_due(self, intervals: int) -> bool:
        """Returns whether there are commits above the point, or it is getting old.

        The point also advances at rest, so that it stays within the history that the shards keep.
        """
        driver = self._driver
        rest_ms = min(driver.constants.hold_every_ms * intervals, driver.constants.history_kept_ms // 4)
        return self._newest_commit_ts > self._point.ts or driver.now - self._polled_at >= rest_ms // TICK_MS

    def _poll(self, ts: int) -> None:
        self._is_drawing = False
        self._asked_ts = 0  # asks the coordinator groups again, in case a request was lost
        self._ask("s", ts)

    def _ask(self, kind: str, ts: int) -> None:
        """Asks the leaders of the polled shards (`kind` "s") or coordinator groups ("c") to close `ts`."""
        for name in self._answered:
            if name[0] == kind:
                self._driver.to_leader(name, ClosedTimestampRequest(self._driver.node, ts))

    def _ask_coordinators(self) -> None:
        """Asks the local coordinator groups for the timestamp that all shards have closed, if that is new to one."""
        coordinators_ts = [ts for name, ts in self._answered.items() if name[0] == "c"]
        if coordinators_ts:
            shards_ts = min(ts for name, ts in self._answered.items() if name[0] == "s")
            if shards_ts > max(self._asked_ts, min(coordinators_ts)):
                self._asked_ts = shards_ts
                self._ask("c", shards_ts)

    def _accept_applied(self) -> bool:
        """Accepts the answers whose slots are applied, and returns whether there were any."""
        applied = [name for name, answer in self._unapplied.items() if answer.slot <= self._driver.applied_slot(name)]
        for name in applied:
            answer = self._unapplied.pop(name)
            if answer.ts > self._closed_ts(name):
                self._closed[name] = answer
        return bool(applied)

    def _record(self) -> None:
        """Journals the point if it has changed."""
        driver = self._driver
        split_ts = {shard: driver.placement.split_ts(shard) for shard in driver.shards.retired}
        point = RecoveryPoint(
            ts=self._complete_ts(),
            slots={name: answer.slot for name, answer in self._closed.items()},
            splits={shard: ts for shard, ts in split_ts.items() if ts},
            closed={name: answer.ts for name, answer in self._closed.items()},
        )
        if point.slots and point != self._point:
            self._point = point
            driver.persist(self.records()[0], lambda: self._on_durable(point.ts))

    def _on_durable(self, ts: int) -> None:
        self.durable_ts = ts
