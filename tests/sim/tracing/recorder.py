"""Records a run for chart.py: messages, crashes, syncs, leaders, chosen entries, faults, requests and answers.

A recorder only observes. A run is identical with and without one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from nodes.messages import GATEWAY_CODE, NODE_CODE, decode_record, peer_codec
from tests.sim.env.timeline import MS
from tests.sim.schedule import format_event_id
from tests.sim.tracing import formatting
from txstore.protocol import ids

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation
    from tests.sim.workloads.operations import Operation

UP = "up"
DOWN = "down"
PAUSED = "paused"
LATE = 2 * MS  # normal delays are shorter
HEARTBEATS = ("Heartbeat", "HeartbeatReply", "NodeHeartbeat", "BusyNotice", "AnnouncementsRequest")


@dataclass(frozen=True)
class ChartEvent:
    """One line of the chart.

    `node` is 0 if the step belongs to no node. A message has its receiver in `to`, its target in `group` and its faults
    in `labels`. `node_states` has each node's state, and `sign` is the character for the node's column.
    """

    at: int
    node_states: tuple[str, ...]
    text: str
    node: int = 0
    sign: str = "*"
    to: int = 0
    group: str = ""
    labels: tuple[str, ...] = ()
    is_lost: bool = False
    is_heartbeat: bool = False


def target(code: int) -> str:
    return {GATEWAY_CODE: "gw", NODE_CODE: "node"}.get(code) or ids.group_name(code)


class Recorder:
    """Collects `steps`. Call `attach` before the simulation runs."""

    def __init__(self) -> None:
        self.steps: list[ChartEvent] = []
        self._newest: dict[tuple[int, int], int] = {}  # (sender, receiver) -> latest send time of a delivered frame
        self._leaders: dict[str, tuple[int, int]] = {}  # group -> epoch, node
        self._chosen: dict[str, int] = {}
        self._open: list[tuple[Operation, int]] = []  # unanswered operations, with the number of attempts seen
        self._seen = 0  # operations
        self._network_faults: dict[str, Any] = {}

    def attach(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._cluster = simulation.cluster
        self._cluster.recorder = self
        simulation.schedule.on_done = self._poll
        timeline = self._cluster.timeline
        at = timeline.at

        def watched(delay: int, callback: Callable[[], None]) -> None:
            def execute() -> None:
                callback()
                self._poll()

            at(delay, execute)

        timeline.at = watched  # type: ignore[method-assign]
        self._network_faults = dataclasses.asdict(self._cluster.network_faults)

    # -- events that the simulation reports

    def log_event(self, text: str, node: int = 0, sign: str = "*") -> None:
        event = self._simulation.schedule.current
        if event is not None:
            event.effects.append(f"n{node} {text}" if node else text)
            text += f"  [{format_event_id(event.number)} {event.label}]"
        self._append(text, node, sign=sign)

    def syncs(self, node: int, batch: list[bytes]) -> None:
        text = []
        for code, record in map(decode_record, batch):
            text.append(f"{target(code)} {formatting.format_message(target(code), record)}")
        self._append("synced " + "; ".join(text), node, sign="s")

    def on_delivered(self, sender: int, peer: int, data: bytes, sent: int, label: str) -> None:
        """Records a delivered frame. `label` is "" for its first copy."""
        delay = self._cluster.timeline.now - sent
        labels = [label] if label else []
        if delay > LATE:
            labels.append(f"late {delay // MS} ms")
        if sent < self._newest.get((sender, peer), 0):
            labels.append("crossed")
        self._newest[sender, peer] = max(sent, self._newest.get((sender, peer), 0))
        process = self._cluster.nodes[peer].process
        if process is not None and process.is_paused:
            labels.append(f"n{peer} is paused")
        self._message(sender, peer, peer_codec.decode(data), labels, False)

    def on_lost(self, sender: int, peer: int, items: list[tuple[int, Any]], reason: str) -> None:
        self._message(sender, peer, items, [reason], True)

    def _message(self, sender: int, peer: int, items: list[tuple[int, Any]], labels: list[str], lost: bool) -> None:
        for code, message in items:
            group = target(code)
            heartbeat = type(message).__name__ in HEARTBEATS
            text = formatting.format_message(group, message)
            self._append(text, sender, to=peer, group=group, labels=tuple(labels), is_lost=lost, is_heartbeat=heartbeat)

    def _append(self, text: str, node: int = 0, **more: Any) -> None:
        self.steps.append(ChartEvent(self._cluster.timeline.now, self._node_states(), text, node, **more))

    def _node_states(self) -> tuple[str, ...]:
        processes = [node.process for node in self._cluster.nodes.values()]
        return tuple(DOWN if process is None else PAUSED if process.is_paused else UP for process in processes)

    # -- state that is polled after each step

    def _poll(self) -> None:
        self._poll_leaders()
        self._poll_logs()
        self._poll_attempts()
        self._poll_network_faults()

    def _poll_leaders(self) -> None:
        leaders: dict[str, tuple[int, int]] = {}
        for driver in self._cluster.drivers():
            for group in driver.groups.values():
                if group.served_epoch:
                    leaders[group.group] = max(leaders.get(group.group, (0, 0)), (group.served_epoch, driver.node))
        if leaders == self._leaders:
            return
        for name, (epoch, node) in leaders.items():
            if self._leaders.get(name) != (epoch, node):
                self._append(f"leads {name} in epoch {formatting.epoch(name, epoch)}", node, sign="L")
        for name, (_, node) in self._leaders.items():
            if name not in leaders:
                self._append(f"stops leading {name}, which now has no leader", node, sign="l")
        self._leaders = leaders

    def _poll_logs(self) -> None:
        for group, log in self._simulation.model.logs.items():
            recorded = self._chosen.get(group, 0)
            for entry in log[recorded:]:
                self._append(f"{group} chosen and applied {formatting.entry(group, entry)}", sign="")
            self._chosen[group] = len(log)

    def _poll_attempts(self) -> None:
        operations = self._simulation.operations
        self._open += [(operation, 0) for operation in operations[self._seen :]]
        self._seen = len(operations)
        still_open = []
        for operation, seen in self._open:
            for txn in operation.txns[seen:]:
                text = (
                    f"attempt {formatting.txn_name(txn)} of request {operation.number}, via {ids.commit_group_of(txn)}"
                )
                self._append(text, operation.node, sign=">")
            if operation.response is None:
                still_open.append((operation, len(operation.txns)))
        self._open = still_open

    def _poll_network_faults(self) -> None:
        network_faults = self._cluster.network_faults
        if all(getattr(network_faults, name) == value for name, value in self._network_faults.items()):
            return
        now = dataclasses.asdict(network_faults)
        changes = [f"{name} {_fault_text(value)}" for name, value in now.items() if value != self._network_faults[name]]
        self._network_faults = now
        self.log_event("network faults: " + ", ".join(changes))


def _fault_text(value: Any) -> str:
    """Formats a field of `NetworkFaults`. A cut is `n1>n2`, followed by the group if it affects only one."""
    if not value:
        return "none"
    if not isinstance(value, set):
        return str(value)
    return " ".join("n{}>n{}".format(*cut) + "".join(f":{target(code)}" for code in cut[2:]) for cut in sorted(value))
