"""Work that makes progress outlives the retention periods, and what it has held is released afterwards."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from nodes.constants import Constants
from nodes.core.oracle import at_ms
from nodes.gateway.execution.access import SnapshotAccess
from nodes.gateway.tasks import Future
from nodes.reports.workload import WorkloadReport
from tests.sim.coverage import counting
from tests.sim.env.timeline import MS, SECOND
from tests.sim.scripting import SqlClient, staged, until, wait_for_response
from tests.sim.simulation import Simulation
from tests.sim.workloads.operations import Operation, shard_of
from txstore.errors import SnapshotTooOld, TransactionAborted
from txstore.protocol import ids
from txstore.protocol.messages import ActivityRequest, CancelRequest, TxnOp
from txstore.protocol.requests import MAX_TIMEOUT_MS, Reply, Statement, TxnState
from txstore.protocol.workload import ActiveRequest, RequestState

pytestmark = pytest.mark.slow

SHORT_RETENTION = Constants(
    history_kept_ms=2_000,
    snapshot_age_max_ms=12_000,
    txn_age_max_ms=2_000,
    outcomes_kept_ms=3_000,
    txn_timeout_ms=12_000,
    watermark_every_ms=200,
)
SUM = "SELECT sum(a) FROM t"
INDEX = "CREATE UNIQUE INDEX ON t (a)"


class Store:
    """Has a table `t` of 20 rows. `first` is the id of a row on s1."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.cluster = simulation.cluster
        self.client = SqlClient(simulation)
        self.first = next(id for id in range(1, 21) if shard_of(id, simulation.shards) == 1)
        for table in ("t", "traffic"):
            self.execute(f"CREATE TABLE {table} (id BIGINT PRIMARY KEY, a INT)")
            self.execute(f"INSERT INTO {table} SELECT n, n FROM generate_series(1, 20) AS n")

    def send(self, sql: str, ts: int = 0, node: int = 1) -> Operation:
        number = len(self.simulation.operations)
        as_of = str(ts or "")
        return self.simulation.send(
            Operation(number, [("schema", [sql])], node, timeout_ms=MAX_TIMEOUT_MS, as_of=as_of)
        )

    def response(self, sql: str, ts: int = 0, node: int = 1) -> Any:
        return wait_for_response(self.simulation, self.send(sql, ts, node))

    def execute(self, sql: str, ts: int = 0, node: int = 1) -> Any:
        reply = self.response(sql, ts, node)
        assert isinstance(reply, Reply), reply
        return reply

    def run(self, seconds: int, node: int = 1) -> None:
        """Writes meanwhile, because an idle group does not move its watermarks."""
        for _ in range(seconds):
            self.execute("UPDATE traffic SET a = a + 1", node=node)
            self.cluster.run(SECOND)

    def status(self, id: str, fence: bool = False) -> str:
        replies: list[Any] = []
        self.client.driver.gateway.rpc.txn_status(id, fence, 2_000, replies.append)
        return str(self.client.wait_for(replies).state)

    def running(self) -> list[ActiveRequest]:
        return WorkloadReport().respond(self.client.driver, ActivityRequest(0)).running

    def cancel(self, id: str) -> None:
        for driver in self.cluster.drivers():
            WorkloadReport().respond(driver, CancelRequest(0, id))

    def watermarks(self, group: str) -> Any:
        machine: Any = self.cluster.drivers()[0].groups[ids.group_code(group)].machine
        return machine.state.watermarks


@pytest.fixture
def store() -> Iterator[Store]:
    simulation = Simulation(7, "calm", constants=SHORT_RETENTION)
    with closing(simulation.cluster), simulation.shop.small_pages():
        yield Store(simulation)


@pytest.fixture
def gate(store: Store, monkeypatch: pytest.MonkeyPatch) -> Future[None]:
    """Stops a request after its first round on a snapshot, until the test resolves the future."""
    gate = Future[None]()
    run = SnapshotAccess.run

    async def run_and_wait(*arguments: Any) -> Any:
        rows = await run(*arguments)
        await gate
        return rows

    monkeypatch.setattr(SnapshotAccess, "run", run_and_wait)
    return gate


# -- snapshots


def test_reading_one_shard_keeps_the_snapshot_on_all_even_if_its_gateway_and_a_leader_die(store: Store) -> None:
    ts = store.execute(SUM).ts
    store.execute("DROP TABLE t")
    leader = store.cluster.drivers()[0].leader_of("s2")
    other = leader % 3 + 1
    with counting() as counted:
        for _ in range(4):
            store.run(1)
            store.execute(f"SELECT a FROM t WHERE id = {store.first}", ts, leader)
    assert counted["follower read"]
    last_valid = store.cluster.timeline.now + (SHORT_RETENTION.history_kept_ms - 100) * MS
    store.cluster.run(300 * MS)
    store.cluster.crash(leader, power=False)
    store.execute("UPDATE traffic SET a = a + 1", node=other)
    remaining = last_valid - store.cluster.timeline.now
    assert remaining > SHORT_RETENTION.watermark_every_ms * MS, "the new leader has time to move its watermarks"
    store.cluster.run(remaining)
    assert store.execute(SUM, ts, other).results[0].rows == [[210]]
    store.run(4, other)
    assert all(store.watermarks(shard).horizon > ts for shard in ("s0", "s1", "s2"))


def test_a_statement_keeps_its_snapshot_between_two_rounds(store: Store, gate: Future[None]) -> None:
    join = store.send("SELECT count(*) FROM t x JOIN t y ON y.id = x.a WHERE x.id < 99")
    until(store.simulation, lambda: gate.waiter)
    assert store.running()[0].bytes_read
    store.execute("DELETE FROM t")
    store.run(4)
    gate.resolve()
    assert wait_for_response(store.simulation, join).results[0].rows == [[20]]


def test_no_reader_keeps_history_for_ever(store: Store) -> None:
    ts = store.execute(SUM).ts
    responses = []
    for _ in range(17):
        store.run(1)
        responses.append(store.response(SUM, ts))
    assert [type(responses[8]), type(responses[-1])] == [Reply, SnapshotTooOld]
    assert "snapshot_age_max_ms" in str(responses[-1])
    assert store.watermarks("s1").horizon > store.execute(SUM).ts - at_ms(6_000), "failed reads hold nothing"


# -- transactions


def test_an_old_transaction_reaches_new_shards_and_its_outcome_is_kept_for_a_period_after_its_end(store: Store) -> None:
    id = store.client.begin(f"UPDATE t SET a = a + 1 WHERE id = {store.first}")
    store.run(5, node=2)
    store.client.call(id, TxnOp.RUN, Statement("UPDATE t SET a = a + 1"))
    assert [each.rows_written for each in store.running()] == [21]
    assert isinstance(store.client.call(id, TxnOp.COMMIT), Reply)
    assert store.execute(SUM).results[0].rows == [[231]]
    store.run(2)
    assert store.status(id) == TxnState.COMMITTED
    store.run(4)
    assert store.status(id) == TxnState.EXPIRED
    assert store.watermarks("s2").txn_horizon > ids.time_of(ids.from_text(id))


@pytest.mark.long
def test_a_fence_outlasts_a_long_schema_change_that_has_not_heard_of_it(store: Store, gate: Future[None]) -> None:
    change = store.send(INDEX)
    until(store.simulation, lambda: gate.waiter)
    (request,) = store.client.driver.gateway.requests
    assert store.status(request.id, fence=True) == TxnState.ABORTED
    store.run(5)
    gate.resolve()
    assert isinstance(wait_for_response(store.simulation, change), TransactionAborted)


@pytest.mark.long
def test_a_slow_index_keeps_its_staged_entries_and_needs_one_attempt(store: Store, gate: Future[None]) -> None:
    change = store.send(INDEX, node=store.client.driver.leader_of("s0") % 3 + 1)
    store.run(5)
    assert staged(store.client.driver)
    gate.resolve()
    assert wait_for_response(store.simulation, change).attempts == 1


def test_the_index_of_a_silent_gateway_is_dropped_and_is_complete_if_that_returns(
    store: Store, gate: Future[None]
) -> None:
    change = store.send(INDEX, node=2)
    until(store.simulation, lambda: gate.waiter and staged(store.client.driver))
    store.cluster.pause(2, 8 * SECOND)
    until(store.simulation, lambda: not staged(store.client.driver))
    store.execute("INSERT INTO t VALUES (0, 0)")
    store.run(6)
    gate.resolve()
    assert isinstance(wait_for_response(store.simulation, change), Reply)
    assert store.response("INSERT INTO t VALUES (-1, 0)").info.sqlstate == "23505"


def test_the_operator_limits_the_age_of_all_transactions(store: Store, gate: Future[None]) -> None:
    id = store.client.begin("UPDATE traffic SET a = 0")
    change = store.send(INDEX)
    for error in (wait_for_response(store.simulation, change), store.client.call(id, TxnOp.COMMIT)):
        assert (error.info.sqlstate, error.info.retryable, "txn_timeout_ms" in str(error)) == ("25P04", False, True)
    until(store.simulation, lambda: not staged(store.client.driver))


# -- progress and cancelling


def test_a_snapshot_is_listed_between_its_reads_and_is_cancelled_at_all_nodes(store: Store) -> None:
    ts = store.execute(SUM).ts
    for _ in range(3):
        assert not store.running()
        store.run(1)
        store.execute("SELECT * FROM t", ts)
    (listed,) = store.running()
    assert (listed.state, listed.rows_read, listed.statements) == (RequestState.ON_SNAPSHOT, 60, ["SELECT * FROM t"])
    store.cancel(listed.id)
    assert [store.response(SUM, ts, node).info.sqlstate for node in (1, 2)] == ["57014", "57014"]
    assert not store.running()


def test_an_index_shows_its_progress_and_can_be_cancelled(store: Store) -> None:
    change = store.send(INDEX)
    until(store.simulation, lambda: any(0 < each.rows_read < 20 for each in store.running()))
    store.cancel(store.running()[0].id)
    assert wait_for_response(store.simulation, change).info.sqlstate == "57014"
    until(store.simulation, lambda: not staged(store.client.driver))
