"""Tests a rollback that arrives while the commit of a read-only transaction is being confirmed."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from nodes.replicas.driver import Driver
from tests.sim.env.cluster import NODES
from tests.sim.env.timeline import MS, SECOND
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import statement
from tests.support.tiers import sampled
from txstore.errors import TransactionAborted, TxnOutcome
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import OpenTxnInfo, Reply, TxnState, TxnStatus


@pytest.mark.parametrize("node", sampled(NODES, 3))
def test_a_rollback_during_the_confirmation_wins_and_all_answers_agree(node: int) -> None:
    simulation = Simulation(11, "calm")
    try:
        simulation.set_up()
        response = _run_race(simulation, _driver(simulation, node), rolls_back_after=0)
        assert isinstance(response["commit"], TransactionAborted), response
        assert (response["commit"].info.outcome, response["rollback"]) == (TxnOutcome.DID_NOT_HAPPEN, [])
        assert isinstance(response["status"], TxnStatus), response
        assert response["status"].state == TxnState.ABORTED
        assert isinstance(response["writer"], Reply), "the locks were not released"
    finally:
        simulation.cluster.close()


def test_a_rollback_after_the_confirmation_is_refused() -> None:
    simulation = Simulation(11, "calm")
    try:
        simulation.set_up()
        response = _run_race(simulation, _driver(simulation, NODES[0]), rolls_back_after=SECOND)
        assert isinstance(response["commit"], Reply), response
        assert isinstance(response["rollback"], TransactionAborted), response
        assert response["status"].state != TxnState.ABORTED
    finally:
        simulation.cluster.close()


def _driver(simulation: Simulation, node: int) -> Driver:
    driver = simulation.cluster.driver(node)
    assert driver is not None
    return driver


def _run_race(simulation: Simulation, driver: Driver, rolls_back_after: int) -> dict[str, Any]:
    """Returns the answers to "begin", "read", "commit", "rollback", "status", and a "writer" of the same rows."""
    response: dict[str, Any] = {}

    def send(op: int, seq: int, name: str, reads: int = 0) -> None:
        statements = [statement("read", [account]) for account in range(reads)]
        message = TxnRequest(0, response["begin"].id, op, seq, statements, "", 3_000)
        driver.gateway.interactive.handle(message, partial(response.__setitem__, name))
        driver.wake()

    driver.gateway.interactive.begin(0, b"", partial(response.__setitem__, "begin"))
    driver.wake()
    simulation.cluster.run(SECOND)
    assert isinstance(response["begin"], OpenTxnInfo), response
    send(TxnOp.RUN, 1, "read", reads=6)
    simulation.cluster.run(SECOND)
    send(TxnOp.COMMIT, 2, "commit")
    simulation.cluster.run(rolls_back_after)
    send(TxnOp.ROLLBACK, 3, "rollback")
    simulation.cluster.run(500 * MS)
    driver.gateway.rpc.txn_status(response["begin"].id, False, 3_000, partial(response.__setitem__, "status"))
    driver.wake()
    writer = simulation.submit([("add", [account, 1]) for account in range(6)], NODES[0], timeout_ms=3_000)
    simulation.cluster.run(4 * SECOND)
    response["writer"] = writer.response
    return response
