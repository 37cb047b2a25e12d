"""A commit group never decides an id that is so old that it may have been forgotten.

A one-shot request is retried under a new id. An interactive transaction fails with "did not happen".
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from nodes.constants import Constants
from nodes.core.oracle import at_ms
from nodes.core.txn.participant.state import ShardState
from nodes.replicas.driver import Driver
from tests.sim.env.cluster import NODES
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import begin_transaction
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import ACCOUNTS, shard_of
from txstore.errors import BadRequest, OutcomeUnknown, StoreError, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply, Request, Statement

pytestmark = pytest.mark.slow

JUMP_MS = 15_000
SHORT_RETENTION = Constants(txn_age_max_ms=10_000, outcomes_kept_ms=10_000, watermark_every_ms=300)


@pytest.fixture
def simulation(monkeypatch: pytest.MonkeyPatch) -> Iterator[Simulation]:
    # A shard that has just restarted may not yet have a watermark at which it would refuse the id.
    monkeypatch.setattr(ShardState, "is_too_old", lambda state, txn: False)
    simulation = Simulation(7, "calm", constants=SHORT_RETENTION)
    try:
        simulation.set_up()
        simulation.cluster.run(20 * SECOND)
        yield simulation
    finally:
        simulation.cluster.close()


@pytest.fixture
def driver(simulation: Simulation) -> Driver:
    """Returns a driver whose gateway mints ids as if its last timestamp predated a jump of the oracle."""
    driver = simulation.cluster.driver(NODES[0])
    assert driver is not None
    gateway = driver.gateway
    gateway.attempts.fetch_timestamp(1 << 40)
    simulation.cluster.run(SECOND // 2)
    gateway.attempts.newest_ts -= at_ms(JUMP_MS)
    return driver


def over_two_shards(simulation: Simulation) -> list[tuple[str, list[Any]]]:
    shards = simulation.shards
    other = next(each for each in range(ACCOUNTS) if shard_of(each, shards) != shard_of(0, shards))
    return [("add", [0, -1]), ("add", [other, 1])]


def test_an_attempt_is_retried_under_a_new_id_after_the_oracle_jumps(simulation: Simulation, driver: Driver) -> None:
    request = simulation.submit(over_two_shards(simulation), NODES[0], timeout_ms=8_000)
    while not driver.gateway.attempts.running:
        simulation.cluster.run(MS // 10)
    driver.gateway.attempts.observe(driver.gateway.attempts.newest_ts + at_ms(JUMP_MS))
    simulation.cluster.run(8 * SECOND)
    assert isinstance(request.response, Reply), request.response
    assert request.response.attempts > 1


def test_an_outdated_interactive_transaction_fails_and_keeps_its_priority(
    simulation: Simulation, driver: Driver
) -> None:
    id, execute = begin_transaction(simulation, driver)
    assert isinstance(execute(TxnOp.RUN, 1, over_two_shards(simulation)), list)
    driver.gateway.attempts.observe(driver.gateway.attempts.newest_ts + at_ms(JUMP_MS))
    end = execute(TxnOp.COMMIT, 2, [])
    assert isinstance(end, Unavailable), end
    priority = ids.priority_of(ids.from_text(id)).hex()
    assert (end.info.outcome, end.info.detail) == (TxnOutcome.DID_NOT_HAPPEN, {"age": priority})


def test_a_later_transaction_on_an_idle_node_is_younger_and_waits(simulation: Simulation) -> None:
    driver = simulation.cluster.driver(NODES[0])
    assert driver is not None
    before = simulation.submit([("add", [1, 1])], NODES[1])
    simulation.cluster.run(SECOND)
    assert isinstance(before.response, Reply)
    _, execute = begin_transaction(simulation, driver)
    assert isinstance(execute(TxnOp.RUN, 1, [("add", [0, 1])]), list)
    later = simulation.submit([("add", [0, 1])], NODES[1], timeout_ms=20_000)
    simulation.cluster.run(SECOND)
    assert later.response is None
    assert isinstance(execute(TxnOp.COMMIT, 2, []), Reply)
    assert isinstance(later.response, Reply)


def test_an_id_gets_a_fresh_timestamp_after_a_long_idle_time(simulation: Simulation) -> None:
    driver = simulation.cluster.driver(NODES[0])
    assert driver is not None
    before = driver.gateway.attempts.newest_ts
    assert before > 0
    simulation.cluster.run(10 * SECOND)
    request = simulation.submit(over_two_shards(simulation), NODES[0], timeout_ms=8_000)
    simulation.cluster.run(4 * SECOND)
    assert isinstance(request.response, Reply), request.response
    assert request.response.attempts == 1
    assert ids.time_of(ids.from_text(request.response.id)) - before >= at_ms(SHORT_RETENTION.txn_age_max_ms // 2)


def test_a_gateway_that_sleeps_until_its_commit_is_forgotten_does_not_commit_again() -> None:
    simulation = Simulation(7, "calm", constants=SHORT_RETENTION)
    with closing(simulation.cluster) as cluster:
        simulation.set_up()
        cluster.run(5 * SECOND)
        leader_of = cluster.drivers()[0].gateway.host.leader_of
        leader = leader_of(f"s{shard_of(0, simulation.shards)}")
        driver = next(each for each in cluster.drivers() if each.node not in (leader, leader_of("c1")))
        request = simulation.submit([("add", [0, 1])], driver.node, timeout_ms=8_000)
        while not driver.gateway.attempts.running:
            cluster.run(MS // 10)
        cluster.network_faults.cut.add((leader, driver.node))  # loses the shard's answer
        cluster.run(SECOND // 5)
        cluster.pause(driver.node, 30 * SECOND)
        cluster.run(29 * SECOND)
        cluster.network_faults.clear()
        cluster.run(10 * SECOND)
    assert isinstance(request.response, OutcomeUnknown), request.response
    assert "forgotten" in str(request.response)


def execute(simulation: Simulation, sql: str, as_of: str = "") -> Reply | StoreError:
    """Runs a statement at the first node and returns the answer."""
    driver = simulation.cluster.driver(NODES[0])
    assert driver is not None
    response: list[Reply | StoreError] = []
    request = Request([Statement(sql)], 4_000, as_of=as_of)
    driver.gateway.submit(request, 0, False, b"", lambda name: None, response.append)
    driver.wake()
    while not response:  # at the latest, an error comes at the deadline
        simulation.cluster.run(10 * MS)
    return response[0]


def test_the_first_id_after_a_restart_is_fresh_even_after_a_historical_read(simulation: Simulation) -> None:
    read = execute(simulation, "SELECT id FROM accounts")
    assert isinstance(read, Reply)
    simulation.cluster.run(4 * SECOND)
    simulation.cluster.crash(NODES[0], power=False)
    simulation.cluster.run(SECOND // 5)
    simulation.cluster.start(NODES[0])
    simulation.cluster.run(SECOND // 5)
    assert isinstance(execute(simulation, "SELECT id FROM accounts", as_of=str(read.ts)), Reply)
    request = simulation.submit([("add", [1, 1])], NODES[0], timeout_ms=4_000)
    simulation.cluster.run(4 * SECOND)
    assert isinstance(request.response, Reply), request.response
    assert ids.time_of(ids.from_text(request.response.id)) - read.ts >= at_ms(4_000)


def test_requests_that_mint_no_id_are_answered_without_the_oracle(simulation: Simulation) -> None:
    read = execute(simulation, "SELECT id FROM accounts")
    assert isinstance(read, Reply)
    for driver in simulation.cluster.drivers():
        if driver.node != NODES[0]:
            driver.groups[ids.group_code("c1")].stop("for this test")
    simulation.cluster.run(3 * SECOND)
    assert isinstance(execute(simulation, "INSERT INTO nowhere VALUES ("), BadRequest)
    assert isinstance(execute(simulation, "UPDATE nowhere SET id = 1"), BadRequest)
    assert isinstance(execute(simulation, "SELECT id FROM accounts", as_of=str(read.ts)), Reply)
