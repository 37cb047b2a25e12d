"""Tests what the SQL server does differently from PostgreSQL, and what it does when something goes wrong."""

from __future__ import annotations

import itertools
import re
import socket
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any

import psycopg
import pytest
from psycopg import errors

from nodes.pgwire.errors import error_fields
from tests.support.raw_protocol import FLUSH, SYNC, RawConnection, bind, describe, execute, parse, query
from tests.support.sql_server import PASSWORD, SqlServer, serve_sql
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes
from txstore.errors import OutcomeUnknown
from txstore.protocol import ids

Connection = psycopg.Connection[Any]

_numbers = itertools.count()


@pytest.fixture
def table(connection: Connection) -> str:
    name = f"accounts{next(_numbers)}"
    connection.execute(f"CREATE TABLE {name} (id int PRIMARY KEY, balance int NOT NULL)")
    connection.execute(f"INSERT INTO {name} SELECT n, 100 FROM generate_series(1, 10) AS n")
    return name


def scalar(connection: Connection, sql: str, *params: Any) -> Any:
    return connection.execute(sql, params or None).fetchone()[0]


def is_running(server: SqlServer, fragment: str) -> Callable[[], bool]:
    def check() -> bool:
        with server.cluster.client() as client:
            return fragment in str(from_all_nodes(client.running).running)

    return check


def test_a_parameter_of_a_declared_type_still_finds_its_row_by_key(connection: Connection, table: str) -> None:
    plan = connection.execute(f"EXPLAIN SELECT balance FROM {table} WHERE id = %s", [3]).fetchall()
    assert plan[0][0].startswith("The shards run the SELECT")
    assert sum(line.startswith("  s") for (line,) in plan) == 1, "only one shard is asked"


def test_a_read_only_transaction_reads_one_snapshot_without_locks(server: SqlServer, connection, table: str) -> None:
    with server.connect() as other:
        connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        assert scalar(connection, f"SELECT balance FROM {table} WHERE id = 1") == 100
        other.execute(f"UPDATE {table} SET balance = 0")
        assert scalar(connection, f"SELECT sum(balance) FROM {table}") == 1000
        connection.execute("COMMIT")
        assert scalar(connection, f"SELECT sum(balance) FROM {table}") == 0


def test_the_loser_of_a_deadlock_gets_40p01(server: SqlServer, connection: Connection, table: str) -> None:
    with server.connect() as younger, ThreadPoolExecutor(1) as pool:
        for each in (connection, younger):
            each.execute(f"BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT sum(balance) FROM {table}")
        older = pool.submit(connection.execute, f"UPDATE {table} SET balance = 0 WHERE id = 1; COMMIT")
        with pytest.raises(errors.DeadlockDetected):
            younger.execute(f"UPDATE {table} SET balance = 0 WHERE id = 2; COMMIT")
        younger.execute("ROLLBACK")
        older.result()
    assert scalar(connection, f"SELECT sum(balance) FROM {table}") == 900


@pytest.mark.long
def test_transfers_survive_the_kill_of_a_node(server: SqlServer, connection: Connection, table: str) -> None:
    """Each answer must be true: a transfer is in the ledger exactly if its client learns that it committed."""
    connection.execute(f"CREATE TABLE {table}_ledger (id uuid PRIMARY KEY)")
    committed = set[uuid.UUID]()
    is_done = []
    fences: dict[uuid.UUID, str] = {}  # the query that tells the outcome, from the error

    def transfer(session: Connection, random: Random) -> None:
        id = uuid.uuid4()
        source, target = random.sample(range(1, 11), 2)
        has_sent_commit = False
        try:
            with session.transaction():
                session.execute(f"UPDATE {table} SET balance = balance - 1 WHERE id = %s", [source])
                session.execute(f"UPDATE {table} SET balance = balance + 1 WHERE id = %s", [target])
                session.execute(f"INSERT INTO {table}_ledger VALUES (%s)", [id])
                has_sent_commit = True
        except errors.SerializationFailure, errors.DeadlockDetected, errors.AdminShutdown:
            return
        except errors.TransactionResolutionUnknown as error:
            if has_sent_commit:
                fences[id] = re.findall(r"SELECT txstore.fence\('\w+'\)", error.diag.message_hint)[0]
        else:
            committed.add(id)

    def work(seed: int) -> None:
        random = Random(seed)
        while not is_done:
            with closing(server.connect()) as session:
                while not is_done and not session.closed:
                    transfer(session, random)

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, seed) for seed in range(4)]
        try:
            for node in (*server.cluster.node_ids, 0):
                wanted = len(committed) + 20
                eventually(lambda n=wanted: len(committed) > n or any(each.done() for each in workers))
                if node:
                    server.cluster.kill(node)
                    server.cluster.wait_ready(caught_up=True)
        finally:
            is_done.append(True)
        for each in workers:
            each.result()
    server.cluster.stabilize()
    with server.connect() as auditor:
        committed.update(id for id, fence in fences.items() if scalar(auditor, fence) == "committed")
        assert {id for (id,) in auditor.execute(f"TABLE {table}_ledger")} == committed
        assert scalar(auditor, f"SELECT sum(balance) FROM {table}") == 1000


def test_a_commit_in_one_phase_and_its_status_survive_the_kill_of_the_anchors_leader(
    server: SqlServer, connection: Connection, table: str
) -> None:
    deposit = f"UPDATE {table} SET balance = balance + 1 WHERE id = 1"
    for sql in ("BEGIN", deposit, "ROLLBACK", "BEGIN", deposit, "COMMIT"):  # the first block makes the plan
        connection.execute(sql)
    txn = scalar(connection, "SHOW txstore.last_transaction")
    anchor = ids.anchor_of(ids.from_text(txn))
    with server.cluster.client() as client:
        steps = from_all_nodes(lambda: client.trace(txn)).steps
    assert {step.group for step in steps if step.group} == {anchor}
    server.cluster.kill(server.cluster.leader_of(anchor))
    server.cluster.wait_ready(caught_up=True)
    server.cluster.stabilize()
    with server.connect() as auditor:
        assert scalar(auditor, "SELECT txstore.fence(%s)", txn) == "committed"
        assert scalar(auditor, f"SELECT balance FROM {table} WHERE id = 1") == 101


def test_an_unknown_outcome_names_its_transaction_and_is_not_retryable() -> None:
    fields = error_fields(OutcomeUnknown("the answer was lost", transaction="t1", retryable=True))
    assert (fields["C"], "txstore.fence('t1')" in fields["H"]) == ("08007", True)


def test_the_last_transaction_has_a_status_and_its_past_can_be_read(connection: Connection, table: str) -> None:
    before = scalar(connection, "SELECT clock_timestamp()")
    first = scalar(connection, "SHOW txstore.last_transaction")
    assert connection.execute("SELECT txstore.fate(%s)", [first], prepare=True).fetchall() == [("committed",)]
    eventually(lambda: scalar(connection, "SELECT now() > %s + interval '2 s'", before))
    connection.execute(f"DELETE FROM {table}")
    assert (second := scalar(connection, "SHOW txstore.last_transaction")) != first
    assert scalar(connection, "SELECT '' || current_setting('txstore.last_transaction')") == second
    connection.execute("SELECT set_config('txstore.as_of', %s, false)", [(before + timedelta(seconds=1)).isoformat()])
    assert scalar(connection, f"SELECT count(*) FROM {table}") == 10
    with pytest.raises(errors.ReadOnlySqlTransaction):
        connection.execute(f"BEGIN READ WRITE; DELETE FROM {table}")
    connection.execute("ROLLBACK")
    connection.execute("RESET txstore.as_of; SET txstore.max_staleness_ms = '1min'")
    assert scalar(connection, f"SELECT count(*) FROM {table}") in (0, 10)


def test_statements_under_an_idempotency_key_happen_once(connection: Connection, table: str) -> None:
    sql = f"SET txstore.idempotency_key = '{uuid.uuid4()}'; UPDATE {table} SET balance = balance - 1 WHERE id = 1;"
    for _ in range(2):
        connection.execute(f"{sql} UPDATE {table} SET balance = balance + 1 WHERE id = 2")
    assert connection.execute(f"SELECT balance FROM {table} WHERE id < 3 ORDER BY id").fetchall() == [(99,), (101,)]
    assert scalar(connection, "SHOW txstore.idempotency_key") == ""


def test_schema_changes_under_an_idempotency_key_happen_once(connection: Connection, table: str) -> None:
    sql = f"SET txstore.idempotency_key = '{uuid.uuid4()}'; ALTER TABLE {table} ADD a int; CREATE TABLE {table}_new ()"
    for _ in range(2):
        connection.execute(sql)
    assert scalar(connection, f"SELECT count(a) FROM {table}, {table}_new") == 0


def test_the_writes_or_the_schema_changes_of_one_query_happen_together(connection: Connection, table: str) -> None:
    with pytest.raises(errors.NotNullViolation):
        connection.execute(f"DELETE FROM {table}; INSERT INTO {table} VALUES (1, NULL)")
    assert scalar(connection, f"SELECT count(*) FROM {table}") == 10
    for begin in ("", "BEGIN"):
        connection.execute(begin)
        with pytest.raises(errors.DuplicateTable):
            connection.execute(f"CREATE TABLE {table}_new (); CREATE TABLE {table} ()")
        connection.execute("ROLLBACK")
    assert scalar(connection, "SELECT to_regclass(%s)", f"{table}_new") is None


def test_a_write_whose_columns_have_changed_does_not_happen(server: SqlServer, connection, table: str) -> None:
    """Drivers run the statement again after this error."""
    with server.connect() as other, closing(RawConnection(other)) as raw:
        raw.send(parse(f"INSERT INTO {table} VALUES (11, 0) RETURNING *", "s"), describe("S", "s"), SYNC)
        connection.execute(f"ALTER TABLE {table} ADD a int")
        assert "E 0A000" in raw.send(bind(statement="s"), execute(), SYNC)
    assert scalar(connection, f"SELECT count(*) FROM {table}") == 10


def test_copy_out_belongs_to_the_transaction_of_its_query(server: SqlServer, connection, table: str) -> None:
    with server.connect() as other, closing(RawConnection(other)) as raw:
        raw.send(query(f"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; COPY {table} TO STDOUT; BEGIN"))
        with pytest.raises(errors.LockNotAvailable):
            connection.execute(f"SELECT * FROM {table} FOR UPDATE NOWAIT")


@pytest.mark.parametrize("begin", [long(""), "BEGIN", long("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")])
def test_many_rows_go_in_and_come_out(connection: Connection, table: str, begin: str) -> None:
    with connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
        copy.write("".join(f"{number}\t1\n" for number in range(11, 12_001)))
    connection.execute(begin)
    assert [id for (id,) in connection.execute(f"SELECT id FROM {table} ORDER BY id")] == list(range(1, 12_001))


def test_copy_checks_foreign_keys_at_its_end_and_draws_each_id_once(connection: Connection) -> None:
    def load(parent_of_first: int) -> None:
        with connection.cursor().copy("COPY tree (parent) FROM STDIN") as copy:
            copy.write(f"{parent_of_first}\n" + "\\N\n" * 5_099)

    connection.execute("CREATE TABLE tree (id serial PRIMARY KEY, parent int REFERENCES tree)")
    load(5_100)
    with connection.transaction(), pytest.raises(errors.ForeignKeyViolation), connection.transaction():
        load(-1)
    assert connection.execute("SELECT count(*), max(id) FROM tree").fetchone() == (5_100, 5_100)
    assert scalar(connection, "SELECT nextval('tree_id_seq')") == 10_201
    connection.execute("DROP TABLE tree")


@pytest.mark.parametrize(
    ("begin", "sql"),
    [
        ("", "SELECT pg_sleep(600)"),
        ("", "UPDATE {} SET balance = length(pg_sleep(600)::text)"),
        ("BEGIN; DELETE FROM {} WHERE id = 1", "UPDATE {} SET balance = length(pg_sleep(600)::text)"),
    ],
    ids=["read", "write", "transaction"],
)
def test_a_cancelled_statement_stops_and_changes_nothing(server, connection, table: str, begin: str, sql: str) -> None:
    connection.execute(f"SET statement_timeout = 0; {begin.format(table)}")
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(connection.execute, sql.format(table))
        eventually(is_running(server, "pg_sleep"))
        connection.cancel_safe()
        assert isinstance(running.exception(TIMEOUT_S), errors.QueryCanceled)
    connection.execute("ROLLBACK")
    assert scalar(connection, f"SELECT sum(balance) FROM {table}") == 1000
    eventually(lambda: not is_running(server, "pg_sleep")())


def test_a_copy_that_waits_for_its_data_is_cancelled(connection: Connection, table: str) -> None:
    def load() -> None:
        with connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
            connection.cancel_safe()
            copy.write_row((11, 0))

    with pytest.raises(errors.QueryCanceled):
        load()
    assert scalar(connection, f"SELECT count(*) FROM {table}") == 10


def test_a_result_that_waits_for_its_reader_is_cancelled(server, connection, table: str) -> None:
    """The result is much larger than the buffers of the sockets, so the server cannot have sent its last row."""
    connection.execute(f"INSERT INTO {table} SELECT n, 0 FROM generate_series(11, 12000) AS n")
    with closing(server.connect()) as victim, closing(RawConnection(victim)) as raw:
        raw.socket.sendall(query(f"COPY (SELECT repeat('x', 2000) || id FROM {table}) TO STDOUT"))
        assert raw.socket.recv(1, socket.MSG_PEEK)
        victim.cancel_safe()
        assert raw.send()[-2:] == ["E 57014", "Z b'I'"]


@pytest.mark.long
def test_an_unlock_that_is_reported_as_cancelled_has_kept_its_lock(server: SqlServer, connection: Connection) -> None:
    with server.connect() as other, ThreadPoolExecutor(1) as pool:
        for key in range(7_000, 7_040):
            connection.execute("SELECT pg_advisory_lock(%s)", [key])
            unlocking = pool.submit(scalar, connection, "SELECT pg_advisory_unlock(%s)", key)
            for _ in range(key % 20):  # the request to cancel arrives later and later
                other.execute("SHOW TimeZone")
            connection.cancel_safe()
            is_cancelled = isinstance(unlocking.exception(), errors.QueryCanceled)
            assert scalar(connection, "SELECT pg_advisory_unlock(%s)", key) == is_cancelled


def test_a_request_to_cancel_does_not_reach_a_later_statement(connection: Connection, table: str) -> None:
    with connection.transaction():
        connection.cancel_safe()
        connection.execute(f"DELETE FROM {table} WHERE id = %s", [1])
        connection.cancel_safe()
    connection.cancel_safe()
    assert scalar(connection, f"SELECT count(*) FROM {table}") == 9


@pytest.mark.parametrize(("action", "error"), [("cancel", errors.QueryCanceled), ("terminate", errors.AdminShutdown)])
def test_a_session_can_name_itself_by_a_call(server: SqlServer, action: str, error: type) -> None:
    with closing(server.connect()) as victim, pytest.raises(error):
        victim.execute(f"SELECT pg_{action}_backend(pg_backend_pid())")


@pytest.mark.parametrize(("action", "error"), [("cancel", errors.QueryCanceled), ("terminate", errors.AdminShutdown)])
def test_only_a_superuser_can_stop_a_superuser(server, connection, table: str, action: str, error: type) -> None:
    connection.execute(f"CREATE USER {action} PASSWORD '{PASSWORD}' IN ROLE writers")
    stop = f"SELECT pg_{action}_backend(%s)"
    with closing(server.connect()) as victim, server.connect(action) as outsider, ThreadPoolExecutor(1) as pool:
        number = victim.info.backend_pid
        victim.execute(f"SET statement_timeout = 0; BEGIN; DELETE FROM {table}")
        running = pool.submit(victim.execute, f"SELECT pg_sleep(600) FROM (VALUES (1)) AS v LEFT JOIN {table} ON true")
        eventually(is_running(server, "pg_sleep"))
        with pytest.raises(errors.InsufficientPrivilege):
            scalar(outsider, stop, number)
        assert [scalar(connection, stop, 0), running.done()] == [False, False]
        assert scalar(connection, stop, number)
        assert isinstance(running.exception(TIMEOUT_S), error)
        assert scalar(connection, f"SELECT count(*) FROM (SELECT FROM {table} FOR UPDATE) AS locked") == 10
    eventually(lambda: not is_running(server, "pg_sleep")())


@pytest.mark.parametrize("script", ["BEGIN; {}; {}; COMMIT", "{}; {}", "{1}; {0}"])
def test_a_session_that_terminates_itself_commits_nothing(server, connection, table: str, script: str) -> None:
    with closing(server.connect()) as victim, pytest.raises(errors.AdminShutdown):
        victim.execute(script.format(f"DELETE FROM {table}", f"SELECT pg_terminate_backend({victim.info.backend_pid})"))
    assert scalar(connection, f"SELECT count(*) FROM (SELECT FROM {table} FOR UPDATE) AS locked") == 10


@pytest.mark.parametrize("script", ["BEGIN; {}; COMMIT", "{}"])
def test_a_terminated_session_has_committed_only_if_it_says_so(server, connection, table: str, script: str) -> None:
    with closing(server.connect()) as victim, ThreadPoolExecutor(1) as pool:
        number = victim.info.backend_pid
        with connection.transaction(force_rollback=True):
            connection.execute(f"UPDATE {table} SET balance = 0 WHERE id = 1")
            waiting = pool.submit(victim.execute, script.format(f"DELETE FROM {table} WHERE id = 1"))
            eventually(is_running(server, "DELETE"))
            assert scalar(connection, "SELECT pg_terminate_backend(%s)", number)
        error = waiting.exception(TIMEOUT_S)
    assert isinstance(error, errors.AdminShutdown) or (error is None and "BEGIN" not in script)
    assert scalar(connection, f"SELECT count(*) FROM (SELECT FROM {table} FOR UPDATE) AS locked") == (
        10 if error else 9
    )


def test_a_session_that_is_terminated_during_its_commit_answers_the_sync(server, connection, table: str) -> None:
    """Drivers raise an error unless ReadyForQuery follows the tag, so they would report a commit as failed."""
    rng = Random(0)
    acked = list[int]()
    with ThreadPoolExecutor(1) as pool:
        for id in range(100, 130):
            with closing(server.connect()) as victim:
                number = victim.info.backend_pid
                writing = pool.submit(victim.execute, f"INSERT INTO {table} VALUES (%s, 0)", [id])
                for _ in range(rng.randrange(8)):
                    connection.execute("SHOW TimeZone")
                connection.execute("SELECT pg_terminate_backend(%s)", [number])
                acked += [] if writing.exception(TIMEOUT_S) else [id]
    assert [id for (id,) in connection.execute(f"SELECT id FROM {table} WHERE id >= 100 ORDER BY id")] == acked


def test_a_flush_does_not_keep_a_terminated_session_from_its_sync(server, connection, table: str) -> None:
    for id in range(100, 110):
        with closing(server.connect()) as victim, closing(RawConnection(victim)) as raw:
            raw.send(query(f"BEGIN; INSERT INTO {table} VALUES ({id}, 0)"))
            raw.socket.sendall(parse("COMMIT") + bind() + execute() + FLUSH + SYNC)
            connection.execute("SELECT pg_terminate_backend(%s)", [victim.info.backend_pid])
            assert raw.send()[-1].startswith("Z") == scalar(connection, f"SELECT count(*) FROM {table} WHERE id = {id}")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("BEGIN; UPDATE {} SET balance = 0", "BEGIN; SELECT pg_advisory_xact_lock(261)"),
        long("BEGIN; SELECT pg_advisory_xact_lock(262)", "BEGIN; SELECT pg_advisory_xact_lock(261)"),
        long("BEGIN; UPDATE {} SET balance = 0", "SELECT pg_advisory_lock(261)"),
    ],
)
def test_a_deadlock_with_an_advisory_lock_has_one_victim(
    server: SqlServer, table: str, first: str, second: str
) -> None:
    def finish(session: Connection, sql: str) -> str:
        try:
            session.execute(sql)
        except errors.DeadlockDetected as error:
            return str(error)
        finally:
            session.execute("ROLLBACK")
        return ""

    with closing(server.connect()) as one, closing(server.connect()) as other, ThreadPoolExecutor(2) as pool:
        one.execute(first.format(table))
        other.execute(second)
        closing_sql = first.format(table).removeprefix("BEGIN; "), "SELECT pg_advisory_xact_lock(261)"
        (message,) = filter(None, pool.map(finish, (other, one), closing_sql))
        assert "waited for the lock advisory:26" in message
        assert message.count("in one order") == 1
        other.execute("SELECT pg_advisory_unlock_all()")


@pytest.mark.parametrize("statement", ["SELECT pg_advisory_xact_lock(267)", "SELECT 1"])
def test_a_statement_that_needs_no_shard_fails_if_its_transaction_was_aborted(
    server: SqlServer, connection: Connection, table: str, statement: str
) -> None:
    """The lock is free, so the session makes no report of a wait, from which it could learn of the abort."""
    with closing(server.connect()) as victim:
        victim.execute(f"BEGIN; UPDATE {table} SET balance = 0")
        with server.cluster.operator() as operator:
            (running,) = [each for each in operator.running().running if table in " ".join(each.statements)]
            operator.cancel(running.id)
        with pytest.raises(psycopg.OperationalError):
            victim.execute(statement)
        victim.execute("ROLLBACK")
        assert scalar(connection, "SELECT pg_try_advisory_xact_lock(267)")


def test_an_implicit_transaction_is_not_retried_into_the_same_deadlock(server: SqlServer, table: str) -> None:
    with server.connect() as older, server.connect() as younger, ThreadPoolExecutor(1) as pool:
        older.execute(f"BEGIN; SELECT pg_advisory_xact_lock(265); SELECT FROM {table} WHERE id = 1")
        younger.execute("SELECT pg_advisory_lock(266)")
        waiting = pool.submit(older.execute, "SELECT pg_advisory_xact_lock(266); COMMIT")
        with pytest.raises(errors.DeadlockDetected):
            younger.execute(f"UPDATE {table} SET balance = 0 WHERE id = 2; SELECT pg_advisory_xact_lock(265)")
        younger.execute("SELECT pg_advisory_unlock(266)")
        waiting.result(TIMEOUT_S)


def test_a_shared_advisory_lock_skips_the_queue_to_break_a_deadlock(server: SqlServer, connection, table: str) -> None:
    with server.connect() as sharer, server.connect() as exclusive, ThreadPoolExecutor(2) as pool:
        sharer.execute("BEGIN; SELECT pg_advisory_xact_lock_shared(263)")
        connection.execute(f"BEGIN; UPDATE {table} SET balance = 0")
        waiting = [pool.submit(exclusive.execute, "SELECT pg_advisory_xact_lock(263)")]
        with server.cluster.client() as client:
            eventually(lambda: len(client.locks("advisory:263")) == 2)
        waiting.append(pool.submit(sharer.execute, f"UPDATE {table} SET balance = 1; COMMIT"))
        connection.execute("SELECT pg_advisory_xact_lock_shared(263); COMMIT")
        for each in waiting:
            each.result(TIMEOUT_S)


def test_a_transaction_goes_on_after_its_wait_for_an_advisory_lock_has_timed_out(server, connection, table) -> None:
    with server.connect() as holder:
        holder.execute("BEGIN; SELECT pg_advisory_xact_lock(264)")
        connection.execute(f"BEGIN; UPDATE {table} SET balance = 0; SAVEPOINT s; SET LOCAL lock_timeout = 400")
        with pytest.raises(errors.LockNotAvailable):
            connection.execute("SELECT pg_advisory_xact_lock(264)")
        connection.execute("ROLLBACK TO s; COMMIT")
        assert scalar(holder, f"SELECT sum(balance) FROM {table}") == 0


@pytest.mark.long
def test_a_rollback_does_not_wait_for_each_advisory_lock_if_no_node_answers(tmp_path: Path) -> None:
    locks = [f"SELECT pg_advisory_xact_lock({n})" for n in range(30)]
    with serve_sql(tmp_path, nodes=1, shards=1, replicas=1) as server, ThreadPoolExecutor(1) as pool:
        with closing(server.connect()) as holder:
            holder.execute("; ".join(["BEGIN", *locks]))
            server.cluster.pause(1)
            try:
                pool.submit(holder.execute, "ROLLBACK").exception(TIMEOUT_S)
            finally:
                server.cluster.resume(1)
        with server.connect() as other:
            other.execute("SET statement_timeout = '60s'; SELECT pg_advisory_lock(29)")
        assert all("its lease was not renewed" in line for line in server.unexpected_log_lines())
        server.log.write_text("")


@pytest.mark.parametrize("failing", ["SELECT 1 / 0", "SET nothing = 1"])
def test_a_failed_transaction_gives_up_its_locks_before_its_rollback(server, connection, table, failing: str) -> None:
    with closing(server.connect()) as failed:
        with pytest.raises(psycopg.DatabaseError):
            failed.execute(f"BEGIN; SELECT pg_advisory_xact_lock(252); DELETE FROM {table}; {failing}")
        assert scalar(connection, "SELECT pg_try_advisory_xact_lock(252)")
        server.cluster.wait_unlocked()
        assert scalar(connection, f"SELECT count(*) FROM (SELECT FROM {table} FOR UPDATE NOWAIT) AS locked") == 10
        with pytest.raises(errors.InFailedSqlTransaction):
            failed.execute("SELECT 1")


def test_the_work_of_a_client_that_has_gone_ends(server: SqlServer, connection: Connection, table: str) -> None:
    with closing(server.connect()) as other, closing(RawConnection(other)) as raw:
        raw.send(query(f"SET statement_timeout = 0; BEGIN; DELETE FROM {table}"))
        raw.socket.sendall(query(f"SELECT pg_sleep(600) FROM generate_series(1, 2) LEFT JOIN {table} ON true"))
        eventually(is_running(server, "pg_sleep"))
        raw.socket.shutdown(2)
    eventually(lambda: not is_running(server, "pg_sleep")())
    assert scalar(connection, f"SELECT count(*) FROM (SELECT FROM {table} FOR UPDATE) AS locked") == 10


@pytest.mark.long
def test_sessions_read_one_shard_each_at_a_common_snapshot(server: SqlServer, connection: Connection) -> None:
    connection.execute("CREATE TABLE spread (id int PRIMARY KEY)")
    connection.execute("INSERT INTO spread SELECT generate_series(1, 36000)")
    with pytest.raises(psycopg.errors.InvalidTransactionState):
        connection.execute("SHOW txstore.snapshot")
    connection.execute("BEGIN READ ONLY")
    snapshot, shards = (connection.execute(f"SHOW txstore.{name}").fetchone()[0] for name in ("snapshot", "shards"))
    connection.execute("COMMIT; DELETE FROM spread WHERE id < 100")
    parts = []
    for shard in shards.split(","):
        with server.connect(options=f"-c txstore.as_of={snapshot} -c txstore.shard={shard}") as reader:
            parts.append([id for (id,) in reader.execute("SELECT id FROM spread WHERE id <> 7")])
            assert reader.execute("SELECT 1").fetchall() == [(1,)]
            with pytest.raises(psycopg.errors.FeatureNotSupported):
                reader.execute("SELECT count(*) FROM spread")
    assert min(map(len, parts)) > 5_000, "each part has several pages"
    assert sorted(id for part in parts for id in part) == [id for id in range(1, 36_001) if id != 7]
    connection.execute("SET txstore.shard = 's1'")
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        connection.execute("DELETE FROM spread")
