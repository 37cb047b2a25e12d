"""Runs the balancer on the leader of `s0`: collects the nodes' reports, logs its decisions, and answers operators.

nodes/core/balancer/ makes all decisions. They are logged as a change of the `Members` of `s0`, whose field `membership`
holds the cluster's nodes, the settings and the running group moves. The leaders of the groups then carry these out
(reconciler.py). Everything else here is in memory, and a new leader learns it again from the nodes' reports
(reporter.py).

*Invariant*: an operator's order, such as a group move or the removal of a node, is confirmed only once `s0` has chosen
members that reflect it.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from nodes.constants import SYSTEM_SHARD
from nodes.core.balancer.messages import LeaderReport, NodeReport
from nodes.core.balancer.orders import apply_order, is_early, move_to_cancel
from nodes.core.balancer.planner import advance
from nodes.core.balancer.state import ClusterState, GroupState, NodeState
from nodes.core.balancer.view import placement_view
from nodes.core.host import GATEWAY
from nodes.core.membership import Configuration, MembershipCommand
from nodes.core.replicated_log import TICK_MS
from nodes.messages import AdminRequest, AdminResponse
from nodes.replicas.interfaces import LocalNode, Replica
from nodes.replicas.placement import Placement
from nodes.replicas.reporter import REPORT_TICKS
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.placement import CancelGroupMove, MoveReplica, SplitShard

DOWN_TICKS = 3 * REPORT_TICKS  # a node is down if it is disconnected, or has not reported for this long
BUSY_ROUND_TICKS = 8  # the time between two rounds of decisions while moves run or nodes leave; else REPORT_TICKS
EARLY_ORDER_TICKS = 3 * REPORT_TICKS  # an order waits this long for the first reports of its group
SMOOTHING_TICKS = 10_000 // TICK_MS  # loads are averaged over about this time


class _WaitingRequest(NamedTuple):
    """An operator's request, and the tick at which it first arrived."""

    message: AdminRequest
    arrived_at: int


class Balancer:
    """Builds the cluster's state from the nodes' reports, and proposes the decisions that follow as new members of
    `s0`.

    Every node has one, which acts only while its node leads `s0`.
    """

    def __init__(self, driver: LocalNode, placement: Placement) -> None:
        self._driver = driver
        self._placement = placement
        self._reports: dict[int, NodeReport] = {}
        self._heard_at: dict[int, int] = {}  # the tick of each node's last report
        self._watched_since: dict[int, int] = {}  # the tick since which this leadership has known each node
        self._epoch = 0  # the leadership of `s0` in which the following was observed
        self._round_at = 0  # the tick of the last round of decisions
        self._up: list[int] = []
        self._steady_since = 0  # the tick at which `_up` last changed
        self._loads: dict[str, float] = {}  # each group's smoothed requests per second
        self._hot_since: dict[str, int] = {}  # the tick since which a group's load has been above `split_load`
        self._requests: dict[tuple[int, int], _WaitingRequest] = {}  # in the order of their arrival

    def on_report(self, sender: int, report: NodeReport) -> None:
        if sender not in self._reports or self._reports[sender].sent_at < report.sent_at:
            self._reports[sender] = report
            self._heard_at[sender] = self._driver.now

    def on_admin_request(self, group: Replica, message: AdminRequest) -> None:
        """Queues an operator's request for the next tick, or refers its gateway to the leader of `s0`."""
        if group.served_epoch:
            key = (message.gateway, message.request_id)
            self._requests.setdefault(key, _WaitingRequest(message, self._driver.now))
        else:
            self._driver.send(message.gateway, GATEWAY, AdminResponse(message.request_id, group.leader))

    def tick(self) -> None:
        """Answers the waiting requests, and makes a round of decisions if one is due."""
        group = self._driver.groups.get(ids.group_code(SYSTEM_SHARD))
        now = self._driver.now
        # Only a leader with the newest membership acts. A dropped request is repeated by its gateway.
        if group is None or not group.served_epoch or group.configuration.slot < self._placement.membership_slot:
            self._requests.clear()
            return
        if self._epoch != group.served_epoch:
            self._epoch = group.served_epoch
            self._watched_since = {}
            self._loads = {}
            self._hot_since = {}
            self._up = []
            self._round_at = now
        membership = self._placement.membership
        is_due = now - self._round_at >= (BUSY_ROUND_TICKS if membership.moves or membership.leaving else REPORT_TICKS)
        if not (is_due or self._requests) or not self._watch_nodes():
            return
        for key, request in list(self._requests.items()):
            if self._placement.is_stable(group) and self._answer(group, request):
                del self._requests[key]
        if is_due and self._placement.is_stable(group):
            self._measure_loads()
            self._round_at = now
            members = advance(self.state(group))
            if members != group.configuration.members:
                self._placement.reconfigure(group, members)

    def _answer(self, group: Replica, request: _WaitingRequest) -> bool:
        """Answers a request and returns True. If its order changes the members, it proposes them instead and returns
        False.

        The request then stays in the queue, and is answered once those members are chosen. A cancel stays until its
        move has ended, and an order for a new shard until that has reported.
        """
        state = self.state(group)
        message = request.message
        command = message.command
        may_wait = self._driver.now - request.arrived_at < EARLY_ORDER_TICKS
        if may_wait and isinstance(command, SplitShard | MoveReplica) and is_early(state, command):
            return False
        response = AdminResponse(message.request_id, group.leader, True, state.membership)
        try:
            if isinstance(command, CancelGroupMove):
                # While the request waits, the group may get a new move, which it does not mean.
                command = CancelGroupMove(command.group, move_to_cancel(state, command).id)
                narrowed = replace(message, command=command)
                self._requests[message.gateway, message.request_id] = _WaitingRequest(narrowed, request.arrived_at)
            if command is not None and (members := apply_order(state, command)) != group.configuration.members:
                self._placement.reconfigure(group, members)
                return False
            if isinstance(command, CancelGroupMove) and command.id in [move.id for move in state.membership.moves]:
                return False  # only the group's leader can tell whether the cancel has come in time
            if not isinstance(command, MembershipCommand):
                response.view = placement_view(state, self._reports)
        except StoreError as error:
            response.error = error.info
        self._driver.send(message.gateway, GATEWAY, response)
        return True

    # -- the cluster's state

    def _watch_nodes(self) -> bool:
        """Notes which nodes are up. Returns False while a connected one has had no time for its first report, because a
        decision would then take it for down.
        """
        driver = self._driver
        now = self._driver.now
        nodes = self._placement.nodes()
        self._watched_since = {node: self._watched_since.get(node, now) for node in nodes}
        connected = [node for node in nodes if node == driver.node or driver.network.is_connected(node)]
        up = [node for node in connected if now - self._heard_at.get(node, -DOWN_TICKS) < DOWN_TICKS]
        if up != self._up:
            self._up = up
            self._steady_since = now
        return all(node in up or now - self._watched_since[node] > REPORT_TICKS for node in connected)

    def _leaders(self) -> dict[str, tuple[int, LeaderReport]]:
        """Maps each group to its leader and that node's report. If several claim to lead, the newest epoch wins."""
        leaders: dict[str, tuple[int, LeaderReport]] = {}
        for node in self._up:
            for name, report in self._reports[node].leads.items():
                if name not in leaders or leaders[name][1].epoch < report.epoch:
                    leaders[name] = (node, report)
        return leaders

    def _measure_loads(self) -> None:
        """Updates the moving average of each group's load, and notes since when each has been *hot*, which is above the
        setting `split_load` (0: no limit). A group without a leader keeps its load.
        """
        now = self._driver.now
        limit = self._placement.membership.settings.split_load
        weight = min(1.0, (now - self._round_at) / SMOOTHING_TICKS)
        for name, (_, report) in self._leaders().items():
            before = self._loads.get(name, float(report.load))
            self._loads[name] = before + weight * (report.load - before)
        hot = [name for name, load in self._loads.items() if 0 < limit < load]
        # A group that has just become hot gets `now - 1`, because a `hot_ms` of 0 means that it is not hot.
        self._hot_since = {name: self._hot_since.get(name, now - 1) for name in hot}

    def state(self, system: Replica) -> ClusterState:
        """Returns the cluster's state for the planner. `system` is the local replica of `s0`."""
        driver = self._driver
        placement = self._placement
        leaders = self._leaders()
        return ClusterState(
            nodes={node: self._node_state(node) for node in placement.nodes()},
            groups={
                name: self._group_state(name, config, leaders.get(name)) for name, config in placement.configurations()
            },
            membership=system.configuration.members.membership,
            shards=driver.shards,
            initial_replicas=driver.replicas,
            initial_system_voters=len(placement.initial_configs[SYSTEM_SHARD].members.voters),
            is_steady=(driver.now - self._steady_since) * TICK_MS >= driver.constants.rebalance_after_ms,
            clock_ms=system.clock_ms,
            initial_localities=placement.initial_localities,
            membership_slot=system.configuration.slot,
        )

    def _node_state(self, node: int) -> NodeState:
        """Returns a node's state, in which `down_ms` is 0 exactly if the node is up."""
        report = self._reports.get(node)
        now = self._driver.now
        silent_ticks = now - max(self._heard_at.get(node, 0), self._watched_since.get(node, now))
        down_ms = 0 if node in self._up else max(1, silent_ticks * TICK_MS)
        if report is None:
            return NodeState(self._placement.locality_of(node), 0, down_ms)
        has_clients = report.has_clients and not down_ms
        return NodeState(
            report.locality, report.spare_bytes, down_ms, has_clients, report.cushion_bytes, report.uncopyable
        )

    def _group_state(self, name: str, config: Configuration, lead: tuple[int, LeaderReport] | None) -> GroupState:
        """Returns a group's state. `lead` is its leader with that node's report, or None.

        A group's size is the largest among its voters, so that it does not change with the leader.
        """
        members = config.members
        reports = self._reports
        now = self._driver.now
        stores = frozenset([node for node in members.all if node in self._up and name in reports[node].stores])
        size = max([reports[node].stores.get(name, 0) for node in members.voters if node in reports], default=0)
        load = round(self._loads.get(name, 0.0))
        if name == SYSTEM_SHARD:
            return GroupState(name, members, self._driver.node, stores, size, load)
        if lead is None:
            return GroupState(name, members, 0, stores, size, load, is_current=False)
        leader, report = lead
        return GroupState(
            name,
            members,
            leader,
            stores,
            size,
            load,
            hot_ms=(now - self._hot_since.get(name, now)) * TICK_MS,
            is_divisible=report.is_divisible,
            is_expired=report.is_expired,
            is_current=report.is_stable and report.slot == config.slot,
            is_informed=reports[leader].membership_slot >= self._placement.membership_slot,
        )
