"""A transaction saves rounds by what it has written, and a known write needs few runs, or no worker at all."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from nodes.gateway.execution import access
from nodes.gateway.execution.own_rows import OwnRows
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock
from tests.sim.env.runtime import SimEnvironment
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import lockstep
from tests.sim.sql_sessions import SimServer, SimSession
from tests.sim.workloads import own_writes
from tests.support.tiers import long

pytestmark = pytest.mark.slow


@contextmanager
def new_session() -> Iterator[SimSession]:
    with lockstep(*own_writes.SCHEMA, shards=3) as cluster:
        yield SimServer(cluster).connect()


def worker_tasks(session: SimSession, sql: str) -> list[str]:
    with patch.object(SimEnvironment, "work", autospec=True, side_effect=SimEnvironment.work) as work:
        assert not session.run(sql)[-1][0].isdigit()
    return [name for call in work.call_args_list if (name := type(call.args[2]).__name__) != "DigestRows"]


@pytest.mark.fuzz
@pytest.mark.parametrize("offset", [0, *map(long, range(1, 12))])
def test_random_transactions_have_the_results_of_a_model(seed: int, offset: int) -> None:
    own_writes.run(seed + offset, transactions=80 if offset else 25)


def test_a_parent_that_was_deleted_or_rolled_back_is_checked() -> None:
    with new_session() as session:
        for undoing in ("DELETE FROM parent WHERE id = 7", "ROLLBACK TO s"):
            session.run(f"BEGIN; SAVEPOINT s; INSERT INTO parent VALUES (7, 0); {undoing}")
            assert session.run("INSERT INTO child VALUES (1, 7, 1); COMMIT") == ["INSERT 0 1", "23503"]
        session.run("BEGIN ISOLATION LEVEL SERIALIZABLE; UPDATE parent SET n = 1 WHERE id = 7")
        assert session.run("INSERT INTO note VALUES (7)") == ["23503"]


def test_a_new_leader_does_not_continue_a_transaction_whose_earlier_writes_it_lacks() -> None:
    with lockstep("CREATE TABLE notes (id INT PRIMARY KEY)", shards=1) as cluster:
        session = SimServer(cluster).connect()
        assert session.run("BEGIN; INSERT INTO notes VALUES (1)")[-1] == "INSERT 0 1"
        cluster.depose("s1")
        assert session.run("INSERT INTO notes VALUES (2)") == ["40001"]
        session.run("COMMIT")
        assert session.run("SELECT count(*) FROM notes")[0] == ["0"]


def test_only_keys_that_still_wait_count_towards_the_limit_of_deferred_checks() -> None:
    insert = "SAVEPOINT s; INSERT INTO child SELECT n, n, n FROM generate_series({0}, {0} + 29) n"
    with new_session() as session, patch.object(access, "MAX_DEFERRED_BYTES", 100):
        session.run("BEGIN", insert.format(10), "ROLLBACK TO s")
        assert session.run(insert.format(10))[-1] == "INSERT 0 30"
        assert session.run(insert.format(50))[-1] == "54000"
        assert session.run("ROLLBACK TO s; COMMIT")[-1] == "23503"


def test_a_read_by_key_sees_a_write_of_a_range_and_a_row_that_came_back() -> None:
    with new_session() as session:
        session.run("INSERT INTO child VALUES (1, 1, 1)")
        session.run("BEGIN; DELETE FROM child WHERE id = 1; INSERT INTO child VALUES (1, 2, 1); COMMIT")
        assert session.run("SELECT parent FROM child WHERE id = 1")[0] == ["2"]
    rows = OwnRows()
    rows.on_written(Fragment(0, "UPDATE", [], [(1, 1)], [Lock(1, b"", "SIX")], writes=True, point=False), 1)
    assert rows.may_meet(Fragment(0, "SELECT", [], [(1, 1)], [Lock(1, b"key", "S")], writes=False, point=True))


def test_buffered_entries_wait_for_a_reader_of_their_index() -> None:
    query = "SELECT count(*) FROM child WHERE parent = 1"
    with new_session() as session:
        reader = session.server.connect()
        reader.run(f"BEGIN ISOLATION LEVEL SERIALIZABLE; {query}")
        assert session.run("BEGIN; INSERT INTO child VALUES (1, 0, 1), (2, 1, 2), (3, 2, 3)")[-1] == "INSERT 0 3"
        session.send("COMMIT")
        session.server.cluster.run(SECOND // 2)
        assert not session.has_answered
        assert reader.run(f"{query}; COMMIT")[0] == ["0"]
        assert session.answers() == ["COMMIT"]
        assert reader.run(query)[0] == ["1"]


def test_buffered_entries_follow_a_split_and_a_failed_check_takes_them_back() -> None:
    with new_session() as session:
        session.run("BEGIN; INSERT INTO parent VALUES (7, 0); INSERT INTO note VALUES (7)")
        for _ in range(2):
            own_writes.split_unused_shard(session)
        assert session.run("COMMIT; SELECT * FROM note WHERE parent = 7") == ["COMMIT", ["7"], "SELECT 1"]
        assert session.run("BEGIN; INSERT INTO child VALUES (1, 8, 1); COMMIT")[-1] == "23503"


def test_a_row_without_a_key_and_a_read_of_an_own_row_need_no_other_shard() -> None:
    with new_session() as session:
        session.run("BEGIN; UPDATE parent SET n = 5 WHERE id = 1; INSERT INTO note VALUES (1), (1), (1)")
        (txn,) = session.server.driver.gateway.interactive.open.values()
        with patch.object(session.server.driver.gateway.reads, "read", side_effect=AssertionError):
            assert session.run("SELECT n FROM parent WHERE id = 1")[0] == ["5"]
        assert len(txn.session.shards) == 1


def test_django_s_deletes_and_lists_of_a_new_length_need_no_worker() -> None:
    texts = (
        "SELECT * FROM parent WHERE id IN ({}) AND STATEMENT_TIMESTAMP() >= now()",
        "SELECT * FROM child WHERE parent IN ({})",
        "UPDATE child SET parent = NULL WHERE parent IN ({})",
        "DELETE FROM child WHERE code IN ({})",
        "DELETE FROM parent WHERE id IN ({})",
    )
    with new_session() as session:
        session.run("INSERT INTO child VALUES (1, 1, 1), (2, 2, 2)")
        for sql in texts:
            session.run(sql.format("8, 9"))
            assert worker_tasks(session, sql.format("1, 5, 6")) == [], sql
            assert worker_tasks(session, f"BEGIN; {sql.format(str(list(range(2, 40)))[1:-1])}; COMMIT") == [], sql
        assert session.run("SELECT id FROM parent UNION ALL SELECT id FROM child") == [["0"], "SELECT 1"]


def test_a_write_with_an_audit_trigger_takes_one_run_and_leaves_no_gap() -> None:
    with new_session() as session:
        for sql in ("INSERT INTO price VALUES (1{0}, {0})", "UPDATE price SET n = {0} WHERE id = 1"):
            assert [worker_tasks(session, sql.format(n)) for n in (1, 2, 3)][-1] == ["EvaluateCode"]
            session.run(sql.format(0))  # the trigger does not fire
        assert session.run("SELECT nextval('audit_id_seq')")[0] == ["7"]


@pytest.mark.parametrize(("call", "value"), [("nextval('audit_id_seq')", 4), ("setval('audit_id_seq', 3)", 3)])
def test_values_are_not_given_back_after_another_session_has_drawn(call: str, value: int) -> None:
    with new_session() as session:
        holder = session.server.connect()
        for n in (1, 2):
            session.run(f"INSERT INTO price VALUES (1{n}, {n}) ON CONFLICT DO NOTHING")
        holder.run("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT * FROM price WHERE id = 20")
        session.send("INSERT INTO price VALUES (20, 0) ON CONFLICT DO NOTHING")  # it waits before its run counts
        session.server.cluster.run(SECOND // 2)
        assert holder.run(f"SELECT {call}; COMMIT")[0] == [str(value)]
        assert session.answers() == ["INSERT 0 1"]
        assert holder.run("SELECT nextval('audit_id_seq')")[0] == [str(value + 1)]
