"""Scripts the waits of transactions on several nodes: only a real deadlock may reach an application."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from nodes.core.trace_events import TraceEvent
from nodes.core.txn.participant import spilling
from nodes.postgres.ddl.changes import PlanDdl
from nodes.sql import keys
from tests.sim.env.timeline import SECOND
from tests.sim.scripting import SqlClient, SqlTransaction, held_work, until, wait_for_response
from tests.sim.simulation import Simulation
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Isolation, NamedLockWait, Reply

ADD = "UPDATE t SET a = a + 1 WHERE id = {}".format
READ = "SELECT a FROM t WHERE id = {}".format
SUM = "SELECT sum(a) FROM t"


class Stage(SqlClient):
    """`one` and `two` are keys of the table t on different shards. `beside_two` is an unused key on the second."""

    def __init__(self) -> None:
        super().__init__(Simulation(7, "calm"))
        shards = {id: self.driver.shards.shard_of(keys.shard_slot(["INT"], [id])) for id in range(1, 99)}
        self.one, self.two, *_ = {shards[id]: id for id in range(1, 10)}.values()
        self.beside_two = max(id for id in shards if shards[id] == shards[self.two])
        self.rows("CREATE TABLE t (id INT PRIMARY KEY, code INT UNIQUE, a INT)")
        self.rows("INSERT INTO t SELECT n, n, 0 FROM generate_series(1, 9) n")

    def transactions(self, count: int, isolation: Isolation = Isolation.SERIALIZABLE) -> list[SqlTransaction]:
        """Begins them at different nodes, oldest first."""
        drivers = self.simulation.cluster.drivers()
        return [SqlTransaction(self.simulation, drivers[at % len(drivers)], isolation) for at in range(count)]

    def rows(self, sql: str) -> Any:
        return self.reply_to(self.send(sql)).results[0].rows

    def reply_to(self, operation: Any) -> Reply:
        reply = wait_for_response(self.simulation, operation)
        assert isinstance(reply, Reply), reply
        return reply

    def blocked(self, sql: str) -> Any:
        operation = self.send(sql)
        self.simulation.cluster.run(SECOND // 2)
        assert not operation.response
        return operation


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    with closing(stage.simulation.cluster):
        yield stage


def test_an_older_transaction_waits_for_a_younger_one(stage: Stage) -> None:
    older, younger = stage.transactions(2)
    younger.rows(ADD(1))
    older.blocked(ADD(1))
    younger.commit()
    older.result()
    older.commit()
    assert stage.rows(SUM) == [[2]]


def test_a_cycle_across_nodes_aborts_its_youngest_member_within_a_second(stage: Stage) -> None:
    members = stage.transactions(3)
    rows = [stage.one, stage.two, 99]
    for each, id in zip(members, rows, strict=True):
        each.rows(ADD(id))
    members[2].blocked(ADD(rows[0]))
    members[0].blocked(f"DELETE FROM t WHERE id = {rows[1]}")
    members[1].start(READ(rows[2]))
    stage.simulation.cluster.run(SECOND)
    error = members[2].responses[0].info
    assert (error.sqlstate, error.retryable, error.conflict.transaction) == ("40P01", True, members[0].id)
    for each in members[1], members[0]:
        each.result()
        each.commit()
    steps = [
        step for each in stage.simulation.cluster.drivers() for step in each.trace.find(ids.from_text(members[2].id))[1]
    ]
    statements = {each.detail["waiter"]: each.detail["statement"] for each in steps if each.step == TraceEvent.DEADLOCK}
    assert [statements[each.id][:6] for each in members] == ["DELETE", "SELECT", "UPDATE"]


def test_a_wait_that_has_ended_is_in_no_cycle(stage: Stage) -> None:
    older, younger = stage.transactions(2)
    older.rows(ADD(stage.one))
    younger.rows(ADD(stage.two))
    older.call(TxnOp.SAVEPOINT)
    older.start(ADD(stage.two), lock_timeout_ms=100)
    assert older.response().info.sqlstate == "55P03"
    younger.blocked(ADD(stage.one))
    older.call(TxnOp.ROLLBACK)
    younger.result()
    younger.commit()


@pytest.mark.parametrize("sql", ["UPDATE t SET a = a + 1", "UPDATE t SET a = a + 1, code = -code"])
def test_a_statement_that_has_locked_only_some_shards_gives_way(stage: Stage, sql: str) -> None:
    wide, narrow = stage.transactions(2)
    narrow.rows(ADD(stage.one))
    wide.blocked(sql)
    narrow.rows(ADD(stage.two))
    narrow.commit()
    wide.result()
    wide.commit()
    assert stage.rows(SUM) == [[11]]


def test_a_restarted_statement_keeps_the_locks_of_earlier_ones(stage: Stage) -> None:
    wide, narrow = stage.transactions(2)
    wide.rows(READ(stage.two))
    narrow.rows(ADD(stage.one))
    wide.blocked(f"UPDATE t SET a = 5 WHERE id IN ({stage.one}, {stage.two})")
    assert narrow.rows(READ(stage.two)) == [[0]]
    narrow.start(ADD(stage.two))
    assert "deadlock detected" in str(narrow.response())


def test_restarts_do_not_hide_a_real_deadlock(stage: Stage) -> None:
    older, younger = both = stage.transactions(2)
    for each in both:
        each.rows(READ(1))
    for each in both:
        each.start("UPDATE t SET a = 5 WHERE code = 1")
    stage.simulation.cluster.run(SECOND)
    assert [each.info.sqlstate for each in younger.responses] == ["40P01"]
    older.result()


def test_many_statements_that_give_way_let_the_winner_through(stage: Stage) -> None:
    *readers, writer = stage.transactions(21)
    writer.rows(ADD(stage.one))
    for each in readers:
        each.start(SUM)
    stage.simulation.cluster.run(SECOND // 4)
    writer.rows(ADD(stage.two))
    writer.commit()
    assert [each.result() for each in readers] == [[[2]]] * 20


def test_locking_an_index_before_its_row_is_no_deadlock(stage: Stage) -> None:
    by_key, by_index = stage.transactions(2)
    by_key.rows(ADD(1))
    by_index.blocked("UPDATE t SET a = 7 WHERE code = 1 RETURNING id")
    by_key.rows("UPDATE t SET code = 0 WHERE id = 1")
    by_key.commit()
    assert by_index.result() == []


@pytest.mark.parametrize(
    "sql", ["UPDATE t SET a = a + 1", "ALTER TABLE t ADD b INT", "ALTER TABLE t ADD CHECK (a < 9)"]
)
def test_a_request_gives_way_and_still_comes_before_newer_transactions(stage: Stage, sql: str) -> None:
    """The request has the oldest priority, as after a retry. Otherwise it would just be wounded."""
    oldest, early, late = stage.transactions(3)
    early.rows(ADD(stage.one))
    request = stage.send(sql, priority=ids.priority_of(ids.from_text(oldest.id)))
    request.begun_at = 0  # that of its first attempt, for the check of priorities
    stage.simulation.cluster.run(SECOND // 2)
    late.blocked(ADD(stage.beside_two))
    early.rows(ADD(stage.two))
    stage.simulation.cluster.run(SECOND // 2)
    assert not late.responses
    early.commit()
    stage.reply_to(request)
    late.result()
    late.commit()


def test_a_request_is_wounded_between_its_steps(stage: Stage) -> None:
    older, holder = stage.transactions(2)
    holder.rows(ADD(stage.one))
    request = stage.blocked(f"UPDATE t SET a = a + 1, code = -code WHERE id IN ({stage.one}, {stage.two})")
    older.start(ADD(stage.two))
    stage.simulation.cluster.run(SECOND)
    assert older.responses
    older.result()
    for each in older, holder:
        each.commit()
    stage.reply_to(request)
    assert stage.rows(SUM) == [[4]]


def test_a_cycle_through_a_queue_aborts_nobody(stage: Stage) -> None:
    writer, reader, other = stage.transactions(3)
    reader.rows(READ(stage.one))
    other.rows(ADD(stage.two))
    writer.blocked(ADD(stage.one))
    reader.blocked(ADD(stage.two))
    other.rows(READ(stage.one))
    other.commit()
    for each in reader, writer:
        each.result()
        each.commit()


def test_a_cycle_through_a_sequence_and_a_schema_change_aborts_no_transaction(stage: Stage) -> None:
    stage.rows("CREATE TABLE u (id SERIAL PRIMARY KEY)")
    (first,) = stage.transactions(1)
    first.rows("SELECT * FROM u")
    change = stage.blocked("TRUNCATE u RESTART IDENTITY")
    (second,) = stage.transactions(1)
    second.rows(ADD(1))
    first.blocked(ADD(1))
    second.rows("SELECT nextval('u_id_seq')")
    second.commit()
    first.result()
    first.commit()
    stage.reply_to(change)


def test_a_cycle_through_a_changed_sequence_aborts_the_transaction_that_draws_from_it(stage: Stage) -> None:
    stage.rows("CREATE SEQUENCE s")
    changer, drawer = stage.transactions(2)
    changer.rows("ALTER SEQUENCE s RESTART 5")
    drawer.rows(ADD(1))
    drawer.blocked("SELECT nextval('s')")
    changer.start(ADD(1))
    stage.simulation.cluster.run(SECOND)
    assert drawer.responses
    error = drawer.responses[0].info
    assert error.sqlstate == "40P01"
    assert "waited for a sequence" in error.message
    assert "advisory" not in error.message
    changer.result()
    changer.commit()
    assert stage.rows("SELECT nextval('s')") == [[5]]


# -- key-share locks


@pytest.mark.parametrize("key", ["id", "code"])
def test_a_new_child_keeps_only_the_key_of_its_parent(stage: Stage, key: str) -> None:
    stage.rows(f"CREATE TABLE child (id INT PRIMARY KEY, parent INT REFERENCES t ({key}))")
    (child,) = stage.transactions(1)
    child.rows("INSERT INTO child VALUES (1, 1)")
    for sql in (
        ADD(1),
        "UPDATE t SET a = 1",
        f"WITH u AS ({ADD(1)}) SELECT 1",
        "UPDATE t SET a = length(md5('')), id = 1, code = 1 WHERE id = 1",
        READ(1) + " FOR NO KEY UPDATE",
        "INSERT INTO t VALUES (1) ON CONFLICT (id) DO UPDATE SET a = 2",
    ):
        assert isinstance(stage.query(sql, 1), Reply), sql
    for sql in ("DELETE FROM t WHERE id = 1", f"UPDATE t SET {key} = 0 WHERE id = 1", READ(1) + " FOR UPDATE"):
        assert stage.query(sql, 1).info.sqlstate == "55P03", sql


def test_a_new_child_waits_for_a_parent_whose_key_changes(stage: Stage) -> None:
    stage.rows("CREATE TABLE child (id INT PRIMARY KEY, parent INT REFERENCES t INITIALLY DEFERRED)")
    parent, child = stage.transactions(2)
    parent.rows("UPDATE t SET id = 0 WHERE id = 1")
    child.rows("INSERT INTO child VALUES (1, 1)")
    child.blocked("SET CONSTRAINTS ALL IMMEDIATE")


# -- READ COMMITTED


def test_a_query_sees_the_latest_commits_and_its_own_writes_and_blocks_nobody(stage: Stage) -> None:
    reader, writer = stage.transactions(2, isolation=Isolation.READ_COMMITTED)
    writer.rows(ADD(1))
    assert reader.rows(SUM) == [[0]]
    reader.rows("UPDATE t SET a = 10, code = 20 WHERE id = 2")
    reader.rows("DELETE FROM t WHERE id = 3")
    reader.call(TxnOp.SAVEPOINT)
    reader.rows("INSERT INTO t VALUES (10, 10, 100)")
    assert reader.rows("SELECT sum(a), count(*) FROM t") == [[110, 9]]
    assert reader.rows("SELECT id FROM t WHERE code IN (2, 3, 10, 20) ORDER BY 1") == [[2], [10]]
    assert [reader.rows(READ(id)) for id in (1, 2, 3, 10)] == [[[0]], [[10]], [], [[100]]]
    writer.rows(ADD(4))
    writer.commit()
    reader.call(TxnOp.ROLLBACK_TO)
    assert reader.rows(SUM) == [[12]]
    reader.commit()


def test_a_query_sees_its_own_spills_and_the_first_rows_of_a_table(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spilling, "MAX_BUFFERED_ROWS", 8)
    monkeypatch.setattr(spilling, "SPILL_ROWS", 4)
    stage.rows("CREATE TABLE u (id INT PRIMARY KEY)")
    writer, other = stage.transactions(2, isolation=Isolation.READ_COMMITTED)
    writer.rows("INSERT INTO u VALUES (0)")
    writer.call(TxnOp.SAVEPOINT)
    writer.rows("INSERT INTO u SELECT generate_series(1, 99)")
    assert [each.rows("SELECT count(*) FROM u") for each in (writer, other)] == [[[100]], [[0]]]
    writer.call(TxnOp.ROLLBACK_TO)
    assert writer.rows("SELECT count(*) FROM u") == [[1]]


def test_a_query_beside_transfers_reads_one_snapshot(stage: Stage) -> None:
    (reader,) = stage.transactions(1, isolation=Isolation.READ_COMMITTED)
    reader.rows(ADD(stage.one))
    reader.call(TxnOp.SAVEPOINT)
    others = ", ".join(str(id) for id in range(1, 10) if id != stage.one)
    transfer = f"UPDATE t SET a = a + CASE id WHEN {stage.two} THEN -7 ELSE 1 END WHERE id IN ({others})"
    pending = [stage.send(transfer) for _ in range(30)]
    while not all(each.response for each in pending):
        assert reader.rows("SELECT sum(a) FROM t WHERE code IN (SELECT id FROM t WHERE code > 0)") == [[1]]
        assert reader.rows(SUM) == [[1]]
    assert reader.rows(READ(stage.two)) == [[-210]]


def test_a_query_does_not_wait_for_a_half_prepared_request_that_waits_for_it(stage: Stage) -> None:
    (reader,) = stage.transactions(1, isolation=Isolation.READ_COMMITTED)
    reader.rows(ADD(stage.one))
    request = stage.blocked("UPDATE t SET a = a + 1")
    assert reader.rows(SUM) == [[1]]
    reader.commit()
    stage.reply_to(request)
    assert stage.rows(SUM) == [[10]]


def test_a_cycle_of_a_row_and_a_named_lock_aborts_the_holder_of_the_row(stage: Stage) -> None:
    waiter, holder = stage.transactions(2)
    waiter.rows(ADD(1))
    holder.held_locks = ["claim"]
    holder.blocked(ADD(1))
    waiter.report_wait("claim")
    stage.simulation.cluster.run(SECOND // 4)
    error = waiter.report_wait("claim")
    assert error
    assert (error.info.sqlstate, error.info.conflict.transaction) == ("40P01", holder.id)
    holder.result()
    holder.commit()
    steps = [
        step for each in stage.simulation.cluster.drivers() for step in each.trace.find(ids.from_text(waiter.id))[1]
    ]
    waits = {each.detail["waiter"]: each.detail for each in steps if each.step == TraceEvent.DEADLOCK}
    assert (waits[waiter.id]["lock"], waits[waiter.id]["behind"]) == ("the lock advisory:7", holder.id)
    assert waits[holder.id]["statement"].startswith("UPDATE")


def test_a_cycle_of_named_locks_aborts_its_youngest_member(stage: Stage) -> None:
    bystander, older, younger = stage.transactions(3)
    older.held_locks = ["a"]
    younger.held_locks = ["b"]
    for each, claim in (bystander, "a"), (younger, "a"), (older, "b"):
        each.report_wait(claim)
    stage.simulation.cluster.run(SECOND // 4)
    assert [bool(each.report_wait()) for each in (bystander, older, younger)] == [False, False, True]


@pytest.mark.parametrize("sql", [ADD(1), "CREATE INDEX ON t (a)"])
def test_a_request_whose_client_holds_a_named_lock_is_in_the_cycle(stage: Stage, sql: str) -> None:
    (waiter,) = stage.transactions(1)
    waiter.rows(ADD(1))
    request = stage.send(sql, held_locks=["claim"])
    waiter.report_wait("claim")
    stage.simulation.cluster.run(SECOND // 2)
    assert waiter.report_wait("claim")
    stage.reply_to(request)


def test_a_query_whose_client_holds_a_named_lock_passes_a_half_prepared_request(stage: Stage) -> None:
    (waiter,) = stage.transactions(1)
    waiter.rows(ADD(stage.one))
    change = stage.blocked("ALTER TABLE t ADD b INT")
    waiter.report_wait("claim")
    assert stage.reply_to(stage.send(SUM, held_locks=["claim"])).results[0].rows == [[0]]
    waiter.commit()
    stage.reply_to(change)


def test_the_read_of_an_online_backfill_is_in_the_cycle(stage: Stage) -> None:
    with held_work(stage.driver, lambda work, plan: isinstance(work, PlanDdl) and not plan.stages_online) as held:
        change = stage.send("CREATE INDEX ON t (code)", held_locks=["claim"])
        until(stage.simulation, lambda: held)  # the index is staged, and no page has been read
        (waiter,) = stage.transactions(1)
        waiter.rows(ADD(stage.one))
        half_prepared = stage.blocked("UPDATE t SET a = a + 1")
    waiter.report_wait("claim")
    stage.simulation.cluster.run(SECOND)
    assert waiter.report_wait("claim")
    stage.reply_to(half_prepared)
    stage.reply_to(change)


def test_a_commit_is_no_wait_for_a_named_lock(stage: Stage) -> None:
    (txn,) = stage.transactions(1)
    txn.rows("UPDATE t SET a = 1")
    txn.held_locks = ["claim"]
    txn.send(TxnOp.COMMIT, wait=NamedLockWait("advisory:7", ["claim"], False))
    assert stage.driver.gateway.interactive.open[ids.from_text(txn.id)].lock_wait is None
    assert isinstance(txn.response(), Reply)


def test_a_wait_for_a_named_lock_ends_with_the_next_call(stage: Stage) -> None:
    waiter, holder = stage.transactions(2)
    waiter.report_wait("claim")
    waiter.rows(ADD(1))
    holder.held_locks = ["claim"]
    holder.blocked(ADD(1))
    waiter.commit()
    holder.result()


def test_a_waiter_that_could_share_a_named_lock_skips_the_queue(stage: Stage) -> None:
    waiter, holder = stage.transactions(2)
    waiter.rows(ADD(1))
    assert waiter.report_wait("claim", is_queued=True) is False
    holder.held_locks = ["claim"]
    holder.blocked(ADD(1))
    assert waiter.report_wait("claim", is_queued=True) is True
    waiter.commit()
    holder.result()
