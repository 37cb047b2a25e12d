"""Plays the faults of gathered statements and schema changes that are too rare in random runs."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch

import pytest

from nodes.constants import Constants
from nodes.core.txn.messages import SnapshotRead
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import begin_transaction, staged, until, wait_for_response
from tests.sim.shop.traffic import SEEDS
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Operation, Steps, shard_of
from txstore.errors import ConstraintViolation, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow

SHORT_HISTORY = Constants(history_kept_ms=1_000, watermark_every_ms=300)


@pytest.fixture
def simulation() -> Iterator[Simulation]:
    simulation = Simulation(SEEDS[0], "calm", constants=SHORT_HISTORY)
    with closing(simulation.cluster):
        simulation.shop.set_up()
        simulation.cluster.run(SECOND)
        yield simulation


def depose(simulation: Simulation, shard: str) -> tuple[int, int]:
    """Cuts a leader off from its followers, which elect another one. Returns the old leader and the new one."""
    cluster = simulation.cluster
    code = ids.group_code(shard)

    def leaders() -> set[int]:
        return {each.node for each in cluster.drivers() if each.groups[code].served_epoch}

    (old,) = leaders()
    cluster.nodes[old].tick_factor = 50
    for other in set(cluster.nodes) - {old}:
        cluster.network_faults.cut_logs |= {(old, other, code), (other, old, code)}
    until(simulation, lambda: len(leaders()) == 2)
    (new,) = leaders() - {old}
    return old, new


def on_shard(simulation: Simulation, shard: int) -> int:
    return next(id for id in range(10, 99) if shard_of(id, simulation.shards) == shard)


@pytest.mark.parametrize("is_interactive", [False, True])
@pytest.mark.parametrize("step_name", ["order", "note"])
def test_a_deposed_leader_causes_no_error_that_has_ceased_to_be_true(
    simulation: Simulation, step_name: str, is_interactive: bool
) -> None:
    """The parent exists, but its shard's old leader does not know that. The key of a note is checked at the commit."""
    parent = on_shard(simulation, 1)
    child = on_shard(simulation, 2)
    old, new = depose(simulation, "s1")
    reply = wait_for_response(
        simulation, simulation.submit([("add_owner", [parent, "z"]), ("order", [parent, parent])], new)
    )
    assert isinstance(reply, Reply)
    steps: Steps = [(step_name, [child, parent])]
    if is_interactive:
        _, send = begin_transaction(simulation, simulation.cluster.drivers()[old - 1])
        answers = [send(TxnOp.RUN, 1, steps), send(TxnOp.COMMIT, 2, [])]
    else:
        answers = [wait_for_response(simulation, simulation.submit(steps, old, timeout_ms=100))]
    assert not [each for each in answers if isinstance(each, ConstraintViolation)]


def test_a_deposed_leader_does_not_fail_a_schema_change_with_a_row_that_is_gone(simulation: Simulation) -> None:
    id = on_shard(simulation, 1)
    assert isinstance(wait_for_response(simulation, simulation.submit([("stock", [id, -1])], 1)), Reply)
    old, new = depose(simulation, "s1")
    assert isinstance(wait_for_response(simulation, simulation.submit([("remove", ["stock", id])], new)), Reply)
    change: Steps = [("schema", ["ALTER TABLE stock ADD CHECK (kind >= 0)"])]
    assert not isinstance(
        wait_for_response(simulation, simulation.submit(change, old, timeout_ms=100)), ConstraintViolation
    )


def test_an_index_whose_client_has_gone_is_given_up_at_once(simulation: Simulation) -> None:
    driver = simulation.cluster.drivers()[0]
    with simulation.shop.small_pages():
        simulation.submit([("index", ["", "stock_kind"])], driver.node, timeout_ms=60_000)
        until(simulation, lambda: staged(driver) and len(driver.gateway.attempts.sessions) == 2)
        driver.gateway.abandon(*driver.gateway.requests)
        driver.wake()
        simulation.cluster.run(SECOND)
    attempts = driver.gateway.attempts
    with patch.object(attempts, "new_txn_id", wraps=attempts.new_txn_id) as new_txn_id:
        simulation.cluster.run(SECOND)
    assert (staged(driver), new_txn_id.call_count) == ([], 0)
    assert driver.gateway.catalog.table("stock_kind") is None


def test_filling_an_index_may_take_longer_than_history_is_kept(simulation: Simulation) -> None:
    driver = simulation.cluster.drivers()[0]
    with simulation.shop.small_pages():
        request = simulation.submit([("index", ["", "stock_kind"])], driver.node, timeout_ms=60_000)
        until(simulation, lambda: staged(driver) and len(driver.gateway.attempts.sessions) == 2)
        simulation.cluster.pause(driver.node, 5 * SHORT_HISTORY.history_kept_ms * MS)
        assert isinstance(wait_for_response(simulation, request), Reply)


def test_a_stale_read_begins_again_if_its_snapshot_expires_between_two_rounds(simulation: Simulation) -> None:
    driver = simulation.cluster.drivers()[0]
    join: Steps = [("schema", ["SELECT count(*) FROM stock a JOIN stock b ON b.id = a.kind WHERE a.id < 99"])]
    request = simulation.send(Operation(len(simulation.operations), join, 1, timeout_ms=60_000, staleness_ms=20_000))
    with patch.object(driver, "to_leader", wraps=driver.to_leader) as sent:
        until(simulation, lambda: any(isinstance(call.args[1], SnapshotRead) for call in sent.call_args_list))
    first_ts = next(call.args[1].ts for call in sent.call_args_list if isinstance(call.args[1], SnapshotRead))
    simulation.cluster.pause(driver.node, 5 * SHORT_HISTORY.history_kept_ms * MS)
    for id in range(10, 40):  # a shard forgets history only while it writes
        simulation.submit([("stock", [id, 1])], 2)
        simulation.cluster.run(150 * MS)
    reply = wait_for_response(simulation, request)
    assert isinstance(reply, Reply)
    assert reply.ts > first_ts > 0


@pytest.mark.parametrize("is_batch_waiting", [False, True])
def test_a_transaction_gets_its_next_value_although_a_schema_change_waits_for_it(
    simulation: Simulation, is_batch_waiting: bool
) -> None:
    """The sequence's own transaction must not wait behind the change, nor behind a younger request's values."""
    driver = simulation.cluster.drivers()[0]
    _, send = begin_transaction(simulation, driver)
    assert isinstance(send(TxnOp.RUN, 1, [("ticket", [])]), list)
    change = simulation.submit([("schema", ["TRUNCATE tickets RESTART IDENTITY"])], 2, timeout_ms=20_000)
    simulation.cluster.run(200 * MS)
    if is_batch_waiting:
        simulation.submit([("ticket", [])], driver.node, timeout_ms=20_000)
        simulation.cluster.run(200 * MS)
    assert [result.rows for result in send(TxnOp.RUN, 2, [("ticket", [])])] in ([[[3], [4]]], [[[5], [6]]])
    assert isinstance(send(TxnOp.COMMIT, 3, []), Reply)
    assert isinstance(wait_for_response(simulation, change), Reply)


def test_a_request_does_not_wait_for_a_sequence_until_the_deadline_of_another(simulation: Simulation) -> None:
    cluster = simulation.cluster
    assert isinstance(wait_for_response(simulation, simulation.submit([("ticket", [])], 2)), Reply)
    codes = [ids.group_code(f"s{shard}") for shard in range(1, simulation.shards + 1)]
    cluster.network_faults.cut_logs |= set(itertools.product(cluster.nodes, cluster.nodes, codes))
    long_timeout = simulation.submit([("ticket", [])], 2, timeout_ms=20_000)
    simulation.cluster.run(200 * MS)
    short_timeout = simulation.submit([("ticket", [])], 2, timeout_ms=300)
    simulation.cluster.run(SECOND)
    assert long_timeout.response is None
    assert isinstance(short_timeout.response, Unavailable)
    assert "no value of tickets_id_seq" in str(short_timeout.response)


def test_requests_that_share_a_transaction_of_a_sequence_get_different_values(simulation: Simulation) -> None:
    wait_for_response(simulation, simulation.submit([("ticket", [])], 1))
    requests = [simulation.submit([("ticket", [])], 1) for _ in range(6)]
    values = [id for each in requests for (id,) in wait_for_response(simulation, each).results[0].rows]
    assert sorted(values) == list(range(3, 15))


def test_no_node_keeps_values_despite_cache(simulation: Simulation) -> None:
    drawn = [
        wait_for_response(simulation, simulation.submit([("next_values", [2])], node)).results[0].rows
        for node in (1, 2, 1)
    ]
    assert drawn == [[[1], [2]], [[3], [4]], [[5], [6]]]
