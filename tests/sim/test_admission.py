"""A gateway at its limit still lets the cluster's own programs use the system tables."""

from contextlib import closing

import pytest

from nodes.gateway import gateway
from nodes.runtime import revocations
from tests.sim.simulation import Simulation
from txstore.errors import Unavailable
from txstore.protocol.requests import Statement


def test_a_saturated_gateway_admits_the_poll_for_revocations(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation = Simulation(7, "calm")
    with closing(simulation.cluster):
        simulation.set_up()
        monkeypatch.setattr(gateway, "MAX_IN_FLIGHT", -1)
        admit = simulation.cluster.drivers()[0].gateway.admit
        poll = [Statement(revocations.QUERY)]
        admit(poll, 1_000, 0)
        admit([Statement("SELECT 1")], 1_000)  # that of an SQL session, or of an open transaction
        for statements, user in ((poll, 1), ([Statement("SELECT 1")], 0)):
            with pytest.raises(Unavailable, match="too many requests"):
                admit(statements, 1_000, user)
