"""Gives orders to the balancer of a simulated cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nodes.core.membership import MembershipAction, MembershipCommand, NodeDescriptor
from nodes.replicas.driver import Driver
from tests.sim.env.timeline import MS
from tests.sim.lockstep import Client, LockstepCluster
from txstore.errors import StoreError
from txstore.protocol.placement import ChangeSettings, PlacementView

ROWS = 40


class Operator:
    """Uses the first node that runs and has not been told to leave."""

    def __init__(self, cluster: LockstepCluster) -> None:
        self.cluster = cluster
        self.leaving: list[int] = []
        self._updates = 0

    @property
    def driver(self) -> Driver:
        return next(each for each in self.cluster.drivers() if each.node not in self.leaving)

    def order(self, order: Any) -> Any:
        driver = self.driver
        responses = list[Any]()
        rpc = driver.gateway.rpc
        call: Any = rpc.change_nodes if isinstance(order, MembershipCommand) else rpc.placement
        call(order, 20_000, responses.append)
        driver.wake()
        self.cluster.run_until(lambda: responses)
        if isinstance(responses[0], StoreError):
            raise responses[0]
        return responses[0]

    def configure(self, **changes: int) -> None:
        self.order(ChangeSettings(changes))

    def add(self, *nodes: int) -> None:
        for node in nodes:
            self.cluster.add(node)
            self.order(
                MembershipCommand(MembershipAction.ADD, node, descriptor=NodeDescriptor(node, b"i%d" % node, "", node))
            )

    def wait_for(self, condition: Callable[[PlacementView], Any]) -> PlacementView:
        for _ in range(200):
            view: PlacementView = self.order(None)
            if condition(view):
                return view
            self.cluster.run(500 * MS)
        raise AssertionError(view)

    def settle(self) -> PlacementView:
        view = self.wait_for(lambda view: view.is_settled)
        self.update_and_check_rows()
        return view

    def update_and_check_rows(self) -> None:
        client = Client(self.cluster, self.cluster.drivers().index(self.driver) + 1)
        client.rounds("UPDATE t SET n = n + 1")
        self._updates += 1
        assert client.rows("SELECT count(*), sum(n) FROM t", timeout_ms=10_000) == [[ROWS, ROWS * self._updates]]

    def members(self, group: str) -> Any:
        return self.driver.placement.members(group)
