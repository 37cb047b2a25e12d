"""Runs SQL sessions in simulated nodes, with events at moments that a real client cannot choose."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from random import Random
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from nodes.core.membership import MembershipAction, MembershipCommand
from nodes.core.txn.messages import Execute, Finished
from nodes.gateway.execution.ddl import changer
from nodes.gateway.execution.executor import Executor
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.sessions.base import users
from nodes.gateway.sessions.handler import PARAMETERS_PER_TURN
from nodes.gateway.sessions.manager import SILENT_MS
from nodes.gateway.sessions.session import SqlSession
from nodes.gateway.sessions.store.runner import SessionRunner
from nodes.sql.privileges import ROLES_ENTRY
from nodes.sql.run_state import RunState
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import HOP, Client, LockstepCluster, lockstep, roles_sql
from tests.sim.orders import Operator
from tests.sim.sql_sessions import ACCOUNT, SimServer, SimSession
from tests.support.raw_protocol import SYNC, bind, describe, execute, parse
from txstore.errors import SnapshotTooOld, Unavailable
from txstore.protocol import relay
from txstore.protocol.requests import Results

pytestmark = pytest.mark.slow

SETUP = (
    roles_sql(),
    "CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, n int)",
    "INSERT INTO t SELECT id, id, 0 FROM generate_series(1, 8) id",
    "GRANT ALL ON t TO staff",
)
BY_KEY = "SELECT n FROM t WHERE id = 1"
BY_INDEX = "SELECT n FROM t WHERE code = 1"
ADD = "UPDATE t SET n = n + 1 WHERE id = 1"
reads = pytest.mark.parametrize("sql", [BY_KEY, BY_INDEX])


@contextmanager
def two_sessions(**constants: int) -> Iterator[tuple[LockstepCluster, SimSession, SimSession]]:
    with lockstep(*SETUP, **constants) as cluster:
        yield cluster, SimServer(cluster, 1).connect(), SimServer(cluster, 2).connect()


def only(value: int) -> list[Any]:
    return [[str(value)], "SELECT 1"]


def on_short_path(session: SimSession, *messages: bytes | str) -> list[Any]:
    """Runs a read twice. The second time it must need neither a request nor a transaction."""
    session.run(*messages)
    with patch.object(SqlSession, "execute", side_effect=AssertionError):
        return session.run(*messages)


# -- the short path


@reads
def test_a_known_read_sees_every_commit_and_the_writes_of_its_own_block(sql: str) -> None:
    with two_sessions() as (_, reader, writer):
        assert on_short_path(reader, sql) == only(0)
        writer.run(ADD)
        assert reader.run(sql) == only(1)
        reader.run(f"BEGIN; {sql}")
        writer.run(ADD)
        assert on_short_path(reader, sql) == only(2)
        reader.run(ADD)
        assert reader.run(sql) == only(3)
        reader.run("SELECT 1 / 0")
        assert reader.run(sql) == ["25P02"]


@reads
def test_a_known_read_keeps_to_the_snapshot_of_its_block(sql: str) -> None:
    with two_sessions() as (_, reader, writer):
        assert on_short_path(reader, sql) == only(0)
        reader.run(f"BEGIN ISOLATION LEVEL REPEATABLE READ; {sql}")
        writer.run(ADD)
        assert [reader.run(sql), reader.run(sql)] == [only(0)] * 2


@reads
@pytest.mark.parametrize("change", ["membership", "REVOKE ALL ON t FROM staff", "ALTER TABLE t DROP n"])
def test_a_known_read_obeys_a_change_that_its_node_has_missed(sql: str, change: str) -> None:
    with two_sessions() as (cluster, _, reader):
        assert on_short_path(reader, sql) == only(0)
        reader.run("SET statement_timeout = 1000")
        cluster.isolate(2, "s0")
        admin = Client(cluster, 1)
        leave_staff = roles_sql(admin.driver.catalog.table(ROLES_ENTRY).version, is_member=False)
        admin.rounds(leave_staff if change == "membership" else change)
        assert reader.run(sql) == ["57014"], "it waits for the new catalog"


@reads
def test_a_known_read_does_not_believe_a_deposed_leader_in_its_own_node(sql: str) -> None:
    with lockstep(*SETUP, shards=1) as cluster:
        reader = SimServer(cluster, 2).connect()
        assert on_short_path(reader, sql) == only(0)
        assert cluster.depose("s1") == 2
        Client(cluster, 1).rounds(ADD)
        reader.run("SET statement_timeout = 2000")
        assert reader.run(sql) in (only(1), ["57014"])


@reads
def test_a_known_read_stays_on_the_short_path_while_other_sessions_run_it(sql: str) -> None:
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster, 1)
        readers = [server.connect() for _ in range(8)]
        for reader in readers:
            reader.run(sql)
        with patch.object(SessionRunner, "run_planned", side_effect=AssertionError):
            for reader in readers:
                reader.send(sql)
            assert [reader.answers() for reader in readers] == [only(0)] * 8


def test_a_known_read_gets_the_errors_of_its_values() -> None:
    def share(parts: bytes) -> bytes:
        return bind(parts, statement="share") + describe("P") + execute() + SYNC

    with two_sessions() as (_, reader, _):
        reader.run(parse("SELECT code / $1 FROM t WHERE id = 8", "share"), SYNC)
        assert on_short_path(reader, share(b"2")) == only(4)
        assert reader.run(share(b"0"), share(b"x"), share(b"4")) == ["22012", "22P02", *only(2)]


@pytest.mark.parametrize("begin", ["SELECT", "BEGIN", "BEGIN; UPDATE t SET n = 1 WHERE id = 2"])
def test_the_error_of_a_known_read_is_reported_without_a_second_run(begin: str) -> None:
    share = "SELECT code / {} FROM t WHERE id = 8"
    with two_sessions() as (_, reader, _):
        reader.run(share.format(1))
        reader.run(begin)
        assert on_short_path(reader, share.format(2)) == only(4)
        with patch.object(Executor, "run_direct", autospec=True, side_effect=Executor.run_direct) as runs:
            assert reader.run(share.format(0)) == ["22012"]
        assert runs.call_count == 1
        assert reader.run(share.format(2)) == (only(4) if begin == "SELECT" else ["25P02"])


@reads
@pytest.mark.parametrize("begin", ["SELECT", "BEGIN"])
def test_a_known_read_that_is_stale_or_slow_is_restarted(sql: str, begin: str) -> None:
    run = Executor.run

    def run_or_fail(failure: Exception, executor: Executor, states: list[RunState]) -> Awaitable[Results]:
        if not executor.may_use_postgres:
            raise failure
        return run(executor, states)

    with two_sessions() as (_, reader, _):
        reader.run(begin)
        for failure in (StalePlan(0), Unavailable("no rows by the deadline")):
            assert on_short_path(reader, sql) == only(0)
            with (
                patch.object(Executor, "run", autospec=True, side_effect=partial(run_or_fail, failure)) as runs,
                patch.object(SessionRunner, "run", side_effect=AssertionError),
            ):
                assert reader.run(sql) == only(0)
            assert [call.args[0].may_use_postgres for call in runs.call_args_list] == [False, True]


# -- interrupts


@pytest.mark.parametrize("sql", [ADD, "UPDATE t SET n = n + 1 WHERE code > 0", f"BEGIN; {ADD}; COMMIT"])
def test_a_write_is_reported_as_cancelled_only_if_it_has_not_happened(sql: str) -> None:
    with two_sessions() as (cluster, session, _):
        committed = 0
        for hops in range(40):
            session.send(sql)
            cluster.run(hops * HOP)
            session.cancel()
            last = session.answers()[-1]
            assert last in ("57014", "COMMIT", "UPDATE 1", "UPDATE 8")
            committed += last != "57014"
            assert session.run("ROLLBACK", f"{BY_KEY} FOR UPDATE") == ["ROLLBACK", *only(committed)]
        assert 0 < committed < 40


def test_a_cancel_is_not_lost_between_two_requests_of_a_statement() -> None:
    with two_sessions() as (cluster, session, holder):
        holder.run(f"BEGIN; {ADD}")
        for hops in range(1, 12):
            session.run("ROLLBACK; BEGIN; UPDATE t SET n = 0 WHERE id = 2; SAVEPOINT s")
            session.send(ADD)
            cluster.run(hops * HOP)
            session.cancel()
            assert session.answers() == ["57014"]


# -- retries


def test_a_pipeline_that_loses_a_deadlock_runs_again_from_its_recorded_messages() -> None:
    def add(id: int) -> bytes:
        return parse(f"UPDATE t SET n = n + 1 WHERE id = {id} RETURNING n") + bind() + describe("P") + execute()

    with two_sessions() as (cluster, session, older):
        older.run(f"BEGIN; {ADD}")
        session.send(add(2), add(1), SYNC)
        cluster.run(100 * MS)
        assert older.run("UPDATE t SET n = 10 WHERE id = 2; COMMIT") == ["UPDATE 1", "COMMIT"]
        assert session.answers() == [["11"], "UPDATE 1", ["2"], "UPDATE 1"]


def test_a_transaction_waits_until_its_node_is_ready() -> None:
    with two_sessions() as (cluster, session, other):
        with patch.object(type(session.server.driver), "is_ready", False):
            session.send(f"BEGIN; {ADD}; COMMIT")
            cluster.run(200 * MS)
            assert not session.has_answered
        assert session.answers() == ["BEGIN", "UPDATE 1", "COMMIT"]
        assert other.run(BY_KEY) == only(1)


# -- the outcome of a query

ONCE = """CREATE FUNCTION once(key int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
    IF EXISTS (SELECT FROM t WHERE id = key) THEN RETURN 0; END IF;
    INSERT INTO t VALUES (key); RETURN 1; END $$"""
SET_KEY = "SET txstore.idempotency_key = '0197a0b1-0000-7000-8000-0000000000ff'"


@pytest.mark.parametrize(
    "messages",
    [
        [parse("SELECT once(9), 'a'::tsvector"), bind(results=(1,)), execute(), SYNC],
        [parse("SELECT once(9)"), bind(results=(0, 0, 0)), execute(), SYNC],
        ["SET client_encoding = latin1", "SELECT once(9), chr(8364)"],
        ["COPY (SELECT once(9), 'a'::tsvector) TO STDOUT (FORMAT binary)"],
    ],
    ids=["binary", "formats", "encoding", "copy"],
)
def test_a_select_that_writes_does_not_hide_its_commit_behind_an_error(messages: list[bytes | str]) -> None:
    with two_sessions() as (cluster, session, other):
        Client(cluster, 1).rounds(ONCE)
        assert session.run(*messages)[-1] in ("0A000", "08P01", "22P05")
        assert other.run("SELECT count(*) FROM t") == only(8)
        assert session.run(SET_KEY, *messages)[-1] == "08006"
        assert other.run("SELECT count(*) FROM t") == only(9)


def test_a_write_without_an_answer_is_fenced_to_learn_its_outcome() -> None:
    with lockstep(*SETUP, shards=1) as cluster:
        session = SimServer(cluster).connect()
        session.run("SET statement_timeout = 1000")
        for lost, sqlstate, words, value in (
            (Execute, "40001", b"it was fenced, and did not happen", 0),
            (Finished, "08006", b"is committed, but its result was lost", 1),
        ):
            cluster.dropped = (lost,)
            assert session.run(ADD) == [sqlstate]
            assert words in session.received
            cluster.dropped = ()
            assert session.run(BY_KEY) == only(value)


def test_a_session_answers_the_functions_that_describe_it() -> None:
    with two_sessions() as (_, session, _):
        answers = session.run("SELECT current_user, session_user, current_database(), pg_backend_pid()")
        assert answers == [["app", "app", "txstore", str(session.pid)], "SELECT 1"]


def test_a_statement_about_roles_must_be_alone_in_its_transaction() -> None:
    with two_sessions() as (_, session, _):
        assert session.run("SELECT 1; CREATE ROLE extra")[-1] == "0A000"
        assert session.run("BEGIN", "CREATE ROLE extra") == ["BEGIN", "0A000"]
        assert session.received.count(b"send it alone") == 2


def test_parameters_keep_their_places_when_a_bind_takes_several_turns() -> None:
    count = 2 * PARAMETERS_PER_TURN + 1
    values = [b"%d" % number for number in range(1, count)]
    array = ", ".join(f"${number}" for number in range(1, count + 1))
    with two_sessions() as (_, session, _):
        answers = session.run(parse(f"SELECT ARRAY[{array}]::text[]"), bind(*values, None), execute(), SYNC)
        assert answers[-2] == ["{" + b",".join(values).decode() + ",NULL}"]


def test_a_select_that_locks_commits_only_after_its_rows_are_sent() -> None:
    with two_sessions() as (cluster, session, other):
        Client(cluster, 1).rounds(ONCE)
        session.run("SET client_encoding = latin1")
        assert session.run("SELECT once(9), chr(8364) FROM t WHERE id = 1 FOR UPDATE")[-1] == "22P05"
        assert other.run("SELECT count(*) FROM t") == only(8)


def test_a_write_that_the_idempotency_key_cannot_cover_is_refused() -> None:
    with two_sessions() as (cluster, session, other):
        Client(cluster, 1).rounds(ONCE)
        session.run(SET_KEY)
        for sql in ("SELECT 1; SELECT once(9)", "SELECT once(9); SELECT 1", "SELECT once(9) FROM t FOR UPDATE"):
            assert session.run(sql)[-1] == "0A000"
        assert session.run("BEGIN; SAVEPOINT a; SELECT once(9)")[-1] == "0A000"
        session.run("ROLLBACK TO a; COMMIT")
        assert other.run("SELECT count(*) FROM t") == only(8)


@pytest.mark.parametrize("select", [f"{BY_KEY} FOR UPDATE", "SELECT * FROM locking"])
def test_a_locking_select_leaves_the_idempotency_key_to_the_next_write(select: str) -> None:
    with two_sessions() as (cluster, session, other):
        Client(cluster, 1).rounds(f"CREATE VIEW locking AS {BY_KEY} FOR UPDATE")
        Client(cluster, 1).rounds("GRANT ALL ON locking TO PUBLIC")
        assert session.run(select) == only(0)
        for each in (session, other):
            assert each.run(SET_KEY, select, ADD)[-2:] == ["SELECT 1", "UPDATE 1"]
        assert other.run(BY_KEY) == only(1)


def test_a_select_draws_from_a_sequence_once_under_a_key() -> None:
    with two_sessions() as (cluster, *sessions):
        Client(cluster, 1).rounds("CREATE SEQUENCE numbers")
        Client(cluster, 1).rounds("GRANT ALL ON numbers TO PUBLIC")
        for session in sessions:
            assert session.run(SET_KEY, "SELECT nextval('numbers')") == ["SET", *only(1)]


def test_a_select_that_has_written_under_a_key_repeats_its_answer() -> None:
    with two_sessions() as (cluster, *sessions):
        Client(cluster, 1).rounds(ONCE)
        for session in sessions:
            assert session.run(SET_KEY, BY_KEY, "SELECT once(9)") == ["SET", *only(0), *only(1)]
            assert session.run("SELECT once(9)") == only(0)


@pytest.mark.parametrize("rest", [ADD, f"BEGIN; {ADD}; COMMIT"])
def test_a_query_that_waits_after_its_first_commit_has_answered_that_and_names_it_no_more(rest: str) -> None:
    with two_sessions() as (cluster, session, holder):
        holder.run(f"BEGIN; {ADD}")
        session.send(f"BEGIN; INSERT INTO t VALUES (9); COMMIT; {rest}")
        cluster.run(SECOND)
        first, answer, *later = session.outputs
        assert first.txn
        assert (b"COMMIT" in answer.data, answer.txn) == (True, "")
        assert {output.txn for output in later}.isdisjoint({None, first.txn})


# -- the end of a session


def test_a_bug_in_a_session_ends_only_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    with two_sessions() as (_, session, _):
        neighbour = session.server.connect()
        session.run(f"BEGIN; {ADD}")
        with patch.object(SessionRunner, "run", side_effect=KeyError):
            assert session.run(ADD) == ["XX000"]
        assert session.outputs[-1].phase is relay.Phase.CLOSED
        assert neighbour.run(f"{BY_KEY} FOR UPDATE") == only(0)
        assert "because of a bug" in caplog.text


@pytest.mark.parametrize("is_closed", [True, False], ids=["gone", "silent"])
def test_the_locks_of_a_lost_sql_server_end(is_closed: bool) -> None:
    with two_sessions(interactive_idle_ms=SILENT_MS) as (cluster, session, _):
        session.run(f"BEGIN; {ADD}; SELECT pg_advisory_lock(1)")
        if is_closed:
            session.server.driver.sessions.on_lost(session.server.connection)
        cluster.run(SECOND + (0 if is_closed else SILENT_MS * MS))
        take = "SELECT n FROM t WHERE id = 1 AND (SELECT pg_try_advisory_lock(1)) FOR UPDATE NOWAIT"
        assert SimServer(cluster, 3).connect().run(take) == only(0)


def test_a_session_ends_when_it_loses_an_advisory_lock() -> None:
    with two_sessions() as (cluster, session, _):
        session.run("SELECT pg_advisory_lock(1)")
        Client(cluster, 1).rounds("DELETE FROM txstore_locks")
        cluster.run(10 * SECOND)
        assert session.answers() == ["57P01"]
        assert b"an advisory lock is lost" in session.received


@pytest.mark.parametrize("sql", ["TRUNCATE t", "DROP TABLE t", "CREATE INDEX CONCURRENTLY ON t (n)"])
def test_an_advisory_lock_fences_a_schema_change_outside_a_transaction(sql: str) -> None:
    with lockstep(*SETUP, "GRANT CREATE ON SCHEMA public TO staff", "ALTER TABLE t OWNER TO staff") as cluster:
        session = SimServer(cluster, 1).connect()
        successor = SimServer(cluster, 2).connect()
        session.run("SELECT pg_advisory_lock(1)")
        Client(cluster, 1).rounds("DELETE FROM txstore_locks")
        successor.run("SELECT pg_advisory_lock(1)")
        assert session.run(sql) == ["55000"]
        assert successor.run("SELECT count(*) FROM t") == only(8)
        assert successor.run(sql)[0].startswith(sql.split()[0])


def test_a_commit_fails_if_another_session_has_got_its_advisory_lock_meanwhile() -> None:
    with two_sessions() as (cluster, session, successor):
        session.run(f"BEGIN; SELECT pg_advisory_xact_lock(1); {ADD}")
        Client(cluster, 1).rounds("UPDATE txstore_locks SET expires = 1")
        assert successor.run("SELECT pg_try_advisory_lock(1)") == [["t"], "SELECT 1"]
        assert session.run("COMMIT") == ["55000"]
        assert successor.run(BY_KEY) == only(0)


def test_a_listener_ends_when_notifications_may_be_lost() -> None:
    with two_sessions() as (cluster, listener, sender):
        listener.run("LISTEN news")
        feeds = listener.server.driver.gateway.feeds
        with patch.object(feeds, "handle", lambda request, respond: respond(SnapshotTooOld("the history is gone"))):
            sender.run("NOTIFY news")
            cluster.run(SECOND)
        assert listener.answers() == ["57P01"]
        assert listener.outputs[-1].phase is relay.Phase.CLOSED
        again = listener.server.connect()
        again.run("LISTEN news")
        sender.run("NOTIFY news, 'heard'")
        cluster.run(SECOND)
        assert b"heard" in again.received


def test_a_leaving_node_ends_its_sessions_between_their_transactions() -> None:
    with lockstep(*SETUP, nodes=4) as cluster:
        server = SimServer(cluster, 4)
        idle = server.connect()
        busy = server.connect()
        busy.run(f"BEGIN; {ADD}")
        Operator(cluster).order(MembershipCommand(MembershipAction.REMOVE, 4))
        cluster.run(2 * SECOND)
        assert idle.answers() == ["57P01"]
        assert busy.run(ADD, "COMMIT", ADD) == ["UPDATE 1", "COMMIT", "57P01"]
        assert SimServer(cluster, 1).connect().run(BY_KEY) == only(2)


# -- slow and greedy clients


def test_the_settings_that_savepoints_keep_count_for_their_user() -> None:
    with two_sessions() as (_, session, _), patch.object(users, "MAX_USER_MEMORY_BYTES", 1 << 20):
        for end in ("ROLLBACK", "COMMIT", "ROLLBACK"):
            session.run("BEGIN")
            change = "SELECT length(set_config('a.b', repeat('x', 30000 + {}), false)); SAVEPOINT s"
            answers = [session.run(change.format(n))[-1] for n in range(40)]
            assert 25 < answers.count("SAVEPOINT") < 35
            assert session.run(end) == ["ROLLBACK"]


def test_a_client_that_does_not_read_gets_only_one_window() -> None:
    with two_sessions() as (cluster, session, _):
        before = len(session.received)
        session.send("SELECT repeat('x', 100000) FROM t")
        cluster.run(SECOND)
        assert len(session.received) - before == relay.WINDOW_BYTES
        while not session.has_answered:
            session.send()
            cluster.run(MS)
        assert session.answers() == [["x" * 100_000]] * 8 + ["SELECT 8"]


def test_a_cursor_that_is_fetched_slowly_keeps_its_rows() -> None:
    with two_sessions(spool_idle_ms=4_000) as (cluster, session, _):
        for name in ("slow", "idle"):
            session.run(f"DECLARE {name} NO SCROLL CURSOR WITH HOLD FOR SELECT DISTINCT generate_series(1, 25000)")
        for _ in range(10):
            assert session.run("FETCH 1 FROM slow")[-1] == "FETCH 1"
            cluster.run(SECOND)
        assert session.run("MOVE ALL FROM slow") == ["MOVE 24990"]
        assert session.run("MOVE ALL FROM idle") == ["24000"]


# -- all at once

TRANSFER = (
    "UPDATE t SET n = n - 1 WHERE {column} = {0}; UPDATE t SET n = n + 1 WHERE id = {1}; INSERT INTO log VALUES ({2})"
)
BLOCKS = ("{}", "BEGIN; {}; COMMIT", "BEGIN ISOLATION LEVEL SERIALIZABLE; SAVEPOINT s; {}; COMMIT")


@pytest.mark.fuzz
def test_transfers_happen_once_or_not_at_all_under_cancels_disconnects_and_splits(seed: int) -> None:
    rng = Random(seed)
    with lockstep(*SETUP, "CREATE TABLE log (number int)", "GRANT ALL ON log TO app") as cluster:
        servers = [SimServer(cluster, node) for node in (1, 2, 3)]
        allowed_counts: dict[str, tuple[int, ...]] = {}
        for round in range(25):
            sessions = {f"{round + 1}{at}": server.connect() for at, server in enumerate(servers)}
            for number, session in sessions.items():
                sql = TRANSFER.format(*rng.sample(range(1, 4), 2), number, column=rng.choice(("id", "code")))
                session.send(rng.choice(BLOCKS).format(sql))
            cluster.run(rng.randrange(30) * HOP)
            victim = rng.choice(list(sessions))
            fault = rng.choice((relay.Cancel, relay.Terminate, relay.Disconnect))
            sessions[victim].server.send(fault(sessions[victim].pid))
            if round == 12:
                cluster.request_split("s1")
            if fault is relay.Disconnect:
                del sessions[victim]
                allowed_counts[victim] = (0, 1)
            while sessions:
                cluster.run_until(lambda waiting=sessions: any(each.has_answered for each in waiting.values()))
                number = next(number for number, session in sessions.items() if session.has_answered)
                session = sessions.pop(number)
                allowed_counts[number] = (int(_has_committed(session.answers())),)
                session.server.send(relay.Disconnect(session.pid))
        checker = servers[0].connect()
        logged = checker.run("TABLE log")[:-1]
        assert {number for number, allowed in allowed_counts.items() if logged.count([number]) not in allowed} == set()
        assert len(logged) > 15
        assert checker.run("SELECT sum(n) FROM (SELECT n FROM t FOR UPDATE) locked") == only(0)


def _has_committed(answers: list[str]) -> bool:
    assert {each for each in answers if each[0].isdigit()} <= {"40001", "40P01", "57014", "57P01"}
    return ("COMMIT" if answers[0] == "BEGIN" else "INSERT 0 1") in answers


def test_a_right_that_could_not_be_looked_up_is_unavailable_and_not_denied() -> None:
    reader = replace(ACCOUNT, may_write=False, is_unconfirmed=True)
    with lockstep(*SETUP) as cluster:
        server = SimServer(cluster)
        session = server.connect(reader)
        assert session.run(BY_KEY) == [["0"], "SELECT 1"]
        # Within a session, `unavailable` is sent as a serialization failure, which clients retry.
        assert [session.run(sql) for sql in (ADD, f"{BY_KEY} FOR UPDATE")] == [["40001"], ["40001"]]
        server.connect(replace(reader, is_unconfirmed=False))  # the sessions of a user share the newest account
        assert session.run(ADD) == ["42501"]


# -- databases


def in_shop(cluster: LockstepCluster, node: int) -> SimSession:
    return SimServer(cluster, node).connect(database="shop")


@pytest.mark.parametrize("sql", ["DROP DATABASE shop", "ALTER DATABASE shop RENAME TO store"])
def test_a_database_keeps_its_name_while_another_node_has_a_session_in_it(sql: str) -> None:
    with lockstep(*SETUP, "CREATE DATABASE shop") as cluster:
        client = Client(cluster, 1)
        session = in_shop(cluster, 2)
        assert client.rows(sql, timeout_ms=10_000) == "bad_request"
        assert client.response.info.sqlstate == "55006"
        assert session.run("SELECT 1") == only(1)
        session.server.driver.env.call_later(1_000, lambda: session.server.send(relay.Disconnect(session.pid)))
        assert client.rows(sql, timeout_ms=10_000) == []


@pytest.mark.parametrize("is_seen", [True, False], ids=["forced", "too late to be seen"])
def test_the_sessions_of_a_dropped_database_end(is_seen: bool) -> None:
    with lockstep(*SETUP, "CREATE DATABASE shop") as cluster:
        session = in_shop(cluster, 2)
        session.outputs.clear()
        with nullcontext() if is_seen else patch.object(changer, "vacate", AsyncMock()):
            assert Client(cluster, 1).rows("DROP DATABASE shop (FORCE)", timeout_ms=10_000) == []
        assert session.answers() == ["57P01"]
