"""Replaces a node in the middle of a run, as an operator would.

Either the new node is added first, or the old one is removed first and the new one restores the missing replicas. The
old node is often dead for good, or crashes meanwhile. Gateways may lose a command, so it is repeated. In the end no
group may contain the old node, and every group must have all its replicas.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nodes.core.membership import MembershipAction, MembershipCommand, NodeDescriptor
from tests.sim.checks.reference_model import Violation
from tests.sim.env.timeline import MS, SECOND
from txstore.errors import OutcomeUnknown, StoreError, Unavailable
from txstore.protocol.requests import NodeRemovals

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

RETRY_INTERVAL = 400 * MS


class NodeReplacement:
    """`plan` schedules the replacement. After the faults, `pending_reason` describes what is still missing."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.leaving: list[int] = []
        self._commands: list[MembershipCommand] = []

    def plan(self) -> None:
        rng = self.simulation.schedule.rng
        schedule = self.simulation.schedule
        schedule.at(int(rng.uniform(0, 4) * SECOND), "replace a node", self._begin)

    def grow(self, *newcomers: int) -> None:
        """Adds nodes, and removes none."""
        self._commands += map(self._start, newcomers)
        self._send_command()

    def shrink(self, leaving: int) -> None:
        self.leaving.append(leaving)
        self._commands.append(MembershipCommand(MembershipAction.REMOVE, leaving, allow_fewer=True))
        self._send_command()

    def replace(self, leaving: int, newcomer: int) -> None:
        self.leaving.append(leaving)
        self._commands += [
            self._start(newcomer),
            MembershipCommand(MembershipAction.REPLACE, leaving, newcomer, allow_fewer=True),
        ]
        self._send_command()

    def _start(self, newcomer: int) -> MembershipCommand:
        self.simulation.cluster.add(newcomer)
        return MembershipCommand(
            MembershipAction.ADD, newcomer, descriptor=NodeDescriptor(newcomer, b"i%d" % newcomer, "", newcomer)
        )

    def _begin(self) -> None:
        cluster = self.simulation.cluster
        rng = self.simulation.schedule.rng
        leaving = rng.choice(cluster.members())
        newcomer = max(cluster.nodes) + 1
        self.leaving.append(leaving)
        if rng.random() < 0.5:
            cluster.decommission(leaving)
        join = self._start(newcomer)
        # With `allow_fewer`, a command is also accepted while the faults keep the newcomer down.
        self._commands += rng.choices(
            (
                [join, MembershipCommand(MembershipAction.REPLACE, leaving, newcomer, allow_fewer=True)],
                [join, MembershipCommand(MembershipAction.REMOVE, leaving, allow_fewer=True)],
                [MembershipCommand(MembershipAction.REMOVE, leaving, allow_fewer=True), join],
            ),
            (5, 2, 3),
        )[0]
        self._send_command()

    def _send_command(self) -> None:
        """Sends the next command to a random node, and repeats it until it is recorded."""
        cluster = self.simulation.cluster
        rng = self.simulation.schedule.rng
        if not self._commands:
            return
        command = self._commands[0]
        nodes = [node for node in cluster.members() if cluster.nodes[node].process is not None]
        process = cluster.nodes[rng.choice(nodes)].process if nodes else None
        driver = process.driver if process is not None else None

        def callback(response: NodeRemovals | StoreError) -> None:
            if isinstance(response, StoreError) and not isinstance(response, Unavailable | OutcomeUnknown):
                if "would have no majority" in str(response):
                    return  # it must be accepted once the faults are healed
                if (
                    command.action == MembershipAction.ADD
                    and command.node in self.leaving
                    and command not in self._commands
                ):
                    return  # this repetition has arrived after the node's removal
                raise Violation("15 orders", f"{command} is refused: {response}")
            if isinstance(response, NodeRemovals) and self._commands[:1] == [command]:
                self._commands.pop(0)

        def send() -> None:
            assert driver is not None, "a running node has a driver"
            driver.gateway.rpc.change_nodes(command, 2_000, callback)
            driver.wake()

        if process is not None and driver is not None:
            cluster.log_event(f"order: {command.action} n{command.node}", driver.node, ">")
            process.execute(send)
        self.simulation.schedule.later(RETRY_INTERVAL, self._send_command)

    def pending_reason(self) -> str:
        if self._commands:
            return f"{self._commands[0]} is not recorded yet"
        for driver in self.simulation.cluster.drivers():
            replicas = driver.placement.membership.settings.replicas or driver.replicas
            for name, members in driver.placement.all_members().items():
                for node in self.leaving:
                    if node in members.all:
                        return f"n{driver.node} still lists n{node} as a member of {name}"
                is_live = members.split is None  # a retired shard keeps the number that it had
                if is_live and len(members.voters) != min(replicas, len(driver.placement.nodes())):
                    return f"n{driver.node} lists {members.voters} as the voters of {name}"
        return ""
