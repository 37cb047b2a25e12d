"""Reports this node's disk, stores and leaderships to the balancer (docs/architecture/cluster.md#balancer)."""

from __future__ import annotations

from nodes.constants import SYSTEM_SHARD
from nodes.core.balancer.messages import LeaderReport, NodeReport
from nodes.core.engine import StoreBlocked
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.participant.state_machine import Shard
from nodes.gateway.gateway import Gateway
from nodes.replicas.disk_monitor import DiskMonitor
from nodes.replicas.interfaces import LocalNode, Replica
from nodes.replicas.placement import Placement
from txstore.errors import ReplicaStopped

REPORT_TICKS = 40
CHECK_TICKS = 4
NOTICE_TICKS = 1_000 // TICK_MS  # by then, replies have told active clients that their node is leaving


class Reporter:
    """Sends this node's report to the leader of `s0` every REPORT_TICKS.

    It reports sooner when `s0` has a new leader or a new membership, or when this node has announced a group's leader
    or members. The balancer may be waiting for that before its next step.
    """

    def __init__(self, driver: LocalNode, placement: Placement, disk: DiskMonitor, gateway: Gateway, boot: int) -> None:
        self._driver = driver
        self._placement = placement
        self._disk = disk
        self._gateway = gateway
        self._boot = boot
        self._staying_at = 0  # the last tick at which this node was not leaving
        self._sent_at = 0
        self._reported = (0, 0, 0)  # the `version` (see `tick`) of the last report

    def tick(self) -> None:
        driver = self._driver
        placement = self._placement
        if driver.now % CHECK_TICKS:
            return
        if driver.node not in placement.membership.leaving:
            self._staying_at = driver.now
        system_leader = driver.router.leader_of(SYSTEM_SHARD)
        version = (system_leader, placement.membership_slot, placement.announced_count)
        if system_leader and (version != self._reported or driver.now % REPORT_TICKS == 0):
            driver.to_leader(SYSTEM_SHARD, self._report())
            self._reported = version
            self._sent_at = driver.now

    def _report(self) -> NodeReport:
        driver = self._driver
        stores: dict[str, int] = {}
        leads: dict[str, LeaderReport] = {}
        for group in [replica for replica in driver.groups.values() if not replica.stop_reason]:
            # The load is in requests per second since the last report.
            load = group.load.take() * 1_000 // ((driver.now - self._sent_at) * TICK_MS)
            try:
                stores[group.group] = group.store.used_bytes()
                if group.served_epoch:
                    leads[group.group] = self._of_leader(group, load)
            except StoreBlocked:
                continue
            except ReplicaStopped as error:
                group.fail(error)
        free_bytes = driver.journal.free_bytes()
        spare_bytes = 0 if self._disk.write_error else max(0, free_bytes - self._disk.space.low_bytes)
        slot = self._placement.membership_slot
        return NodeReport(
            (self._boot, driver.now),
            driver.locality,
            free_bytes,
            spare_bytes,
            slot,
            stores,
            leads,
            self._has_clients(),
            self._disk.space.cushion_bytes,
            tuple(
                [group.group for group in driver.groups.values() if group.group in stores and group.transfer.lacks_room]
            ),
        )

    def _has_clients(self) -> bool:
        """Returns whether removing this node would abort work that began before its clients heard that it is leaving.

        Later work does not count, because a client that knows no other node never stops. Nor does any work count after
        `drain_timeout_ms`.
        """
        begun = [request.begun_at for request in self._gateway.requests]
        begun += [txn.begun_at for txn in self._gateway.interactive.open.values()]
        is_in_time = self._driver.now < self._staying_at + self._driver.constants.drain_timeout_ms // TICK_MS
        return is_in_time and any(tick <= self._staying_at + NOTICE_TICKS for tick in begun)

    def _of_leader(self, group: Replica, load: int) -> LeaderReport:
        """Returns the report on a group that this node leads. `load` is in requests per second."""
        copies = group.transfer.progress().values()
        return LeaderReport(
            epoch=group.served_epoch,
            slot=group.configuration.slot,
            is_stable=self._placement.is_stable(group),
            load=load,
            is_divisible=load > 0 and group.load.is_divisible,
            is_expired=isinstance(group.machine, Shard) and group.machine.is_expired,
            phase=group.splitter.phase,
            copied_bytes=sum([copied for copied, _ in copies]),
            total_bytes=sum([total for _, total in copies]),
        )
