"""A bug that a client's statement triggers is reported to the client and does not crash the node.

Otherwise the client would send the same statement to the next node and crash that one too.
"""

from __future__ import annotations

from typing import Any

import pytest

from nodes.postgres import worker
from nodes.sql.prepare import PlanCache
from nodes.storage import merge
from tests.sim.env.cluster import NODES
from tests.sim.env.timeline import SECOND
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Steps
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.requests import Reply


def broken(*arguments: Any) -> Any:
    raise IndexError("a fault of ours")


@pytest.mark.parametrize(("module", "name"), [(worker, "analyse"), (merge, "merge")])
@pytest.mark.parametrize("steps", [[("sum", [])], [("add", [1, 1])]], ids=["read", "write"])
def test_an_internal_error_is_reported_and_the_node_keeps_running(
    monkeypatch: pytest.MonkeyPatch, module: Any, name: str, steps: Steps
) -> None:
    simulation = Simulation(7, "calm")

    def execute() -> Reply | StoreError | None:
        driver = simulation.cluster.driver(NODES[0])
        assert driver is not None
        driver.gateway.statements.plans, worker.process.plans = PlanCache(), PlanCache()
        operation = simulation.submit(steps, NODES[0], timeout_ms=4_000)
        simulation.cluster.run(SECOND)
        return operation.response

    try:
        simulation.set_up()
        with monkeypatch.context() as patch:
            patch.setattr(module, name, broken)
            error = execute()
        if isinstance(error, Reply):  # a single shard committed before the rows were merged
            assert (name, error.results_lost, error.commit_ts > 0) == ("merge", True, True)
        else:
            assert isinstance(error, StoreError), error
            assert (error.info.code, error.info.outcome, error.info.retryable) == (
                "internal",
                TxnOutcome.DID_NOT_HAPPEN,
                False,
            )
        assert isinstance(execute(), Reply)
    finally:
        simulation.cluster.close()
