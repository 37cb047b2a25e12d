"""Checks that timeouts, settings and clauses work or are refused, and that the server retries what it can."""

from __future__ import annotations

import select
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from typing import Any

import psycopg
import pytest
from psycopg import errors

from nodes.pgwire.messages import framed
from tests.support.raw_protocol import FLUSH, SYNC, RawConnection, bind, describe, execute, parse, query
from tests.support.sql_server import SqlServer
from tests.support.tiers import long, sampled
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("serializable")

Connection = psycopg.Connection[Any]

BLOCKED = "UPDATE t SET n = 2 WHERE id = 1"
ROWS = [(1, 0), (2, 0)]


@pytest.fixture(scope="module")
def tables(server: SqlServer) -> None:
    with server.connect() as connection:
        connection.execute("""CREATE TABLE t (id int PRIMARY KEY, n int);
            CREATE TABLE kids (id int PRIMARY KEY, t int REFERENCES t, later int REFERENCES t INITIALLY DEFERRED)""")


@pytest.fixture
def holder(server: SqlServer, tables: None) -> Iterator[Connection]:
    """Yields a session whose transaction has locked the first row."""
    with server.connect() as holder:
        holder.execute("DELETE FROM kids; DELETE FROM t; INSERT INTO t VALUES (1, 0), (2, 0)")
        holder.execute("BEGIN; UPDATE t SET n = 1 WHERE id = 1; SELECT FROM t WHERE id = 1 FOR UPDATE")
        yield holder
        holder.execute("ROLLBACK")


def sqlstate(connection: Connection, sql: str) -> str | None:
    try:
        connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate
    return None


def rows(connection: Connection) -> list[Any]:
    return connection.execute("TABLE t ORDER BY id").fetchall()


# -- timeouts

TIMEOUTS = [("lock_timeout", "55P03"), ("statement_timeout", "57014")]


@pytest.mark.parametrize(("setting", "expected"), TIMEOUTS)
def test_a_timeout_ends_every_wait_for_a_lock(holder, connection: Connection, setting: str, expected: str) -> None:
    holder.execute("SELECT pg_advisory_xact_lock(39)")
    waits = [
        BLOCKED,
        f"BEGIN; {BLOCKED}",
        "TABLE t FOR UPDATE",
        "ALTER TABLE t ADD a int",
        "BEGIN; ALTER TABLE t ADD a int",
        "SELECT pg_advisory_lock(39)",
    ]
    for sql in waits:
        assert sqlstate(connection, f"SET {setting} = 100; {sql}") == expected, sql
        connection.execute("ROLLBACK")
    holder.execute("ROLLBACK")
    assert connection.execute("TABLE t ORDER BY id FOR UPDATE").fetchall() == ROWS


@pytest.mark.parametrize(("setting", "expected"), TIMEOUTS)
def test_a_savepoint_outlasts_a_timeout(holder, connection: Connection, setting: str, expected: str) -> None:
    connection.execute("BEGIN; DELETE FROM t WHERE id = 2; SAVEPOINT s")
    assert sqlstate(connection, f"SET {setting} = 100; {BLOCKED}") == expected
    connection.execute("ROLLBACK TO s; COMMIT")
    assert rows(connection) == ROWS[:1]


def test_a_commit_has_the_current_timeouts_and_inherits_none(holder, connection: Connection) -> None:
    """The commit's deferred check waits for the holder."""
    connection.execute("CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child (id int)")
    connection.execute("ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES parent INITIALLY DEFERRED")
    connection.execute("INSERT INTO parent VALUES (1)")
    holder.execute("DELETE FROM parent WHERE id = 1")
    assert sqlstate(connection, "BEGIN; INSERT INTO child VALUES (1); SET lock_timeout = 100; COMMIT") == "55P03"
    connection.execute("BEGIN; INSERT INTO child VALUES (1); SAVEPOINT s")
    assert sqlstate(connection, f"SET statement_timeout = 100; {BLOCKED}") == "57014"
    with ThreadPoolExecutor(1) as thread:
        commit = thread.submit(connection.execute, "ROLLBACK TO s; COMMIT")
        assert not wait([commit], 3).done  # outlasts that timeout and its grace
        holder.execute("ROLLBACK")
        commit.result()
    assert connection.execute("TABLE child").fetchall() == [(1,)]


def test_a_lock_timeout_does_not_use_up_an_idempotency_key(holder, connection: Connection) -> None:
    connection.execute("SET lock_timeout = 100; SET txstore.idempotency_key = '0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1'")
    assert sqlstate(connection, BLOCKED) == "55P03"
    holder.execute("ROLLBACK")
    connection.execute("RESET lock_timeout")
    assert connection.execute(BLOCKED).rowcount == 1


@pytest.mark.parametrize("begin", ["", "BEGIN", long("BEGIN; SAVEPOINT s")])
def test_the_statement_timeout_ends_a_computation(holder, connection: Connection, begin: str) -> None:
    for sql in ("SELECT pg_sleep(600)", "INSERT INTO t SELECT 3, 3 FROM pg_sleep(600)"):
        with pytest.raises(errors.QueryCanceled, match="statement timeout"):
            connection.execute(f"SET statement_timeout = 200; {begin}; {sql}")
        connection.execute("ROLLBACK TO s; ROLLBACK" if "SAVEPOINT" in begin else "ROLLBACK")
    assert rows(connection) == ROWS


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SET idle_session_timeout = 50", "57P05"),
        ("BEGIN; DELETE FROM t WHERE id = 2; SET idle_in_transaction_session_timeout = 50", "25P03"),
        ("BEGIN READ ONLY; SET transaction_timeout = 50", "25P04"),
        (f"SET transaction_timeout = 50; {BLOCKED}", "25P04"),
    ],
)
def test_a_timeout_ends_the_session(server: SqlServer, holder, connection, sql: str, expected: str) -> None:
    with closing(server.connect()) as victim, closing(RawConnection(victim)) as raw:
        assert [*raw.send(query(sql)), *raw.responses()][-1] == f"E {expected}"
    holder.execute("ROLLBACK")
    assert connection.execute("TABLE t ORDER BY id FOR UPDATE").fetchall() == ROWS


def test_a_session_that_works_is_not_idle(connection: Connection) -> None:
    with closing(RawConnection(connection)) as raw:
        raw.send(query("SET idle_session_timeout = 100"), query("SELECT pg_sleep(0.2); RESET ALL"))
        assert raw.responses()[-1] == "Z b'I'"


def test_the_statement_timeout_ends_a_copy_that_waits_for_data(holder, connection: Connection) -> None:
    connection.execute("SET statement_timeout = 500")
    with closing(RawConnection(connection)) as raw:

        def times_out_while_waiting() -> bool:
            """On a slow machine, the time may end before the request for the data (G)."""
            responses = raw.send(query("COPY kids FROM STDIN"), DATA[0][:7])
            assert responses[-2:] == ["E 57014", "Z b'I'"]
            assert raw.send(DATA[0][7:], DATA[1], query("")) == ["I", "Z b'I'"]
            return "G" in responses

        eventually(times_out_while_waiting)


# -- cursors


@pytest.mark.parametrize("write", ["DELETE FROM t", "UPDATE t SET n = 5"])
def test_a_locking_cursor_returns_no_outdated_row(holder, write: str) -> None:
    locking = "TABLE t ORDER BY id FOR UPDATE"
    holder.execute(f"DECLARE a CURSOR FOR {locking}; DECLARE b CURSOR FOR {locking}; DECLARE plain CURSOR FOR TABLE t")
    holder.execute(f"FETCH a; {write} WHERE id = 1; SAVEPOINT s")
    assert holder.execute("FETCH a").fetchall() == [(2, 0)]
    assert sorted(holder.execute("FETCH ALL plain")) == [(1, 1), (2, 0)]
    assert sqlstate(holder, "FETCH b") == "0A000"
    holder.execute("ROLLBACK TO s")
    with closing(RawConnection(holder)) as raw:
        assert raw.send(execute("b"), SYNC)[0] == "E 0A000"


@pytest.mark.parametrize(
    ("query", "is_refused"),
    [
        ("SELECT id, charge_bill(id + %s) AS c FROM bills b WHERE NOT done ORDER BY c FOR UPDATE OF b", False),
        ("SELECT id, nextval('calls') + %s FROM bills ORDER BY id FOR UPDATE", False),
        ("SELECT id, charge_bill(id + %s) FROM bills ORDER BY id LIMIT 3 FOR UPDATE", True),
        ("SELECT id, nextval('calls') + %s FROM bills ORDER BY id LIMIT 3 FOR UPDATE", True),
    ],
)
def test_a_locking_cursor_has_its_effects_once(connection: Connection, query: str, is_refused: bool) -> None:
    connection.execute("""BEGIN; CREATE TABLE bills (id int PRIMARY KEY, done bool); CREATE SEQUENCE calls;
        INSERT INTO bills VALUES (1, false), (2, false), (3, false); CREATE TABLE charges (bill int);
        CREATE FUNCTION charge_bill(bill int) RETURNS int LANGUAGE plpgsql
            AS $$ BEGIN INSERT INTO charges VALUES (nextval('calls')); RETURN bill; END $$; COMMIT""")
    try:
        connection.execute("BEGIN")
        connection.execute(f"DECLARE c CURSOR FOR {query}", [0])
        assert connection.execute("FETCH c").fetchone()[0] == 1
        connection.execute("UPDATE bills SET done = true WHERE id < 3; SAVEPOINT s")
        if is_refused:
            assert sqlstate(connection, "FETCH c") == "0A000"
            connection.execute("ROLLBACK TO s")
        else:
            assert [row[0] for row in connection.execute("FETCH ALL c")] == [3]
        calls = "SELECT count(*) FROM charges" if "charge" in query else "SELECT currval('calls')"
        assert sqlstate(connection, calls) == "0A000"  # PostgreSQL would not have computed all three rows
        connection.execute("ROLLBACK")
        assert connection.execute("SELECT nextval('calls')").fetchone() == (4,)
    finally:
        connection.execute("ROLLBACK; DROP TABLE bills, charges; DROP SEQUENCE calls; DROP FUNCTION charge_bill")


# -- settings and clauses


def test_maintenance_checks_its_names(connection: Connection, tables: None) -> None:
    expected = {
        "VACUUM nosuch": "42P01", "ANALYZE t (n), nosuch": "42P01", "ANALYZE t (nosuch)": "42703", "VACUUM": None,
        "VACUUM t t": "42601", "VACUUM FULL ANALYZE public.t (id, n), kids": None, "VACUUM (ANALYZE) pg_class": None,
    }  # fmt: skip
    assert {sql: sqlstate(connection, sql) for sql in expected} == expected


def test_hints_are_checked(connection: Connection, tables: None) -> None:
    expected = {
        "COPY t TO STDOUT (FREEZE)": "22023", "COPY t FROM STDIN (FREEZE maybe)": "42601",
        "COPY t FROM STDIN FREEZE": "55000", "DROP INDEX CONCURRENTLY a, b": "0A000",
        "DROP INDEX CONCURRENTLY a CASCADE": "0A000", "DROP INDEX CONCURRENTLY IF EXISTS cascade": None,
    }  # fmt: skip
    assert {sql: sqlstate(connection, sql) for sql in expected} == expected
    with closing(RawConnection(connection)) as raw:
        assert "G" in raw.send(query("CREATE TABLE frozen (a int); COPY frozen FROM STDIN FREEZE"), framed(b"c"))


def test_refusals_have_fitting_sqlstates(connection: Connection) -> None:
    assert sqlstate(connection, "SET txstore.idempotency_key = 'x'") == "22023"
    assert sqlstate(connection, "SELECT $2147483648") == "42601"
    assert sqlstate(connection, "DECLARE c CURSOR WITH HOLD FOR SELECT 1; MOVE ALL c; FETCH PRIOR c") == "0A000"


def test_what_would_have_no_effect_is_refused(connection: Connection, tables: None) -> None:
    refused = [
        "SET extra_float_digits = 0", "SET xmloption = document", "SET default_tablespace = fast",
        "SET restrict_nonsystem_relation_kind = 'view'", "SET SESSION AUTHORIZATION other", "SET plpgsql.a = 1",
        "SET TRANSACTION SNAPSHOT '1'", "COPY t TO STDOUT (QUOTE '|')",
        "ALTER TABLE t FORCE ROW LEVEL SECURITY",
        "ALTER DATABASE txstore CONNECTION LIMIT 1",
    ]  # fmt: skip
    assert {sql: sqlstate(connection, sql) for sql in refused} == dict.fromkeys(refused, "0A000")
    connection.execute("EXPLAIN (ANALYZE false) DELETE FROM t; EXPLAIN ANALYZE TABLE t")


@pytest.mark.long
def test_a_unique_index_compares_as_its_type_does(connection: Connection) -> None:
    connection.execute("CREATE DOMAIN code AS char(3); CREATE TABLE padded (a text, b varchar, c code)")
    expected = {
        "a bpchar_ops": "0A000", "c, b bpchar_pattern_ops": "0A000", "lower(c) bpchar_ops": "0A000",
        "c bpchar_pattern_ops": None, "a text_pattern_ops, c": None, "(a::char(3))": None,
    }  # fmt: skip
    assert {key: sqlstate(connection, f"CREATE UNIQUE INDEX ON padded ({key})") for key in expected} == expected


def test_client_min_messages_hides_notices(connection: Connection) -> None:
    notices: list[str] = []
    connection.add_notice_handler(lambda notice: notices.append(notice.severity))
    connection.execute("SET client_min_messages = warning; COMMIT; SET client_min_messages = error; COMMIT")
    assert notices == ["WARNING"]


@pytest.mark.long
def test_comments_on_constraints_and_fields_are_kept(connection: Connection) -> None:
    connection.execute("""CREATE DOMAIN d AS int CONSTRAINT k CHECK (true); CREATE TYPE pair AS (a int);
        CREATE TABLE c (id int CONSTRAINT p PRIMARY KEY CONSTRAINT f REFERENCES c CONSTRAINT k CHECK (id > 0))""")
    connection.execute("INSERT INTO c VALUES (1)")
    targets = [*(f"CONSTRAINT {name} ON c" for name in "pfk"), "CONSTRAINT k ON DOMAIN d", "COLUMN pair.a"]
    connection.execute("; ".join(f"COMMENT ON {each} IS 'kept'" for each in targets))
    assert connection.execute("SELECT count(*) FROM pg_description WHERE description = 'kept'").fetchall() == [(5,)]


# -- conflicts

ADD = "INSERT INTO kids VALUES (1, 1) RETURNING id"
ADD_DEFERRED = "INSERT INTO kids VALUES (1, NULL, 1) RETURNING repeat('x', 100000)"  # it loses during its commit
DATA = [framed(b"d", b"1\t\\N\t1\n"), framed(b"c")]
ONE = [parse("SELECT 1"), bind(), describe("P"), execute()]
WIDE = [parse("SELECT repeat('x', 100000)"), bind(), execute()]
NAMED = [parse(ADD_DEFERRED, "s"), bind(statement="s"), execute(max_rows=1), framed(b"C", b"Ss\0")]
AUTOCOMMITS = {
    "pipeline": [*ONE, *WIDE, parse(ADD), bind(), describe("P"), execute(), *ONE, SYNC],
    "pipeline's commit": [*ONE, bind(), execute(), *NAMED, *ONE, parse("SELECT 2"), SYNC],
    "bound before": [parse(ADD_DEFERRED), bind(portal="p"), *ONE, execute("p"), FLUSH, SYNC],
    "functions": [query(f"SELECT set_config('jit', 'on', true); SELECT repeat('x', 100000); {ADD}")],
    "binary": [parse(ADD), bind(results=(1,)), describe("P"), execute(), SYNC],
    "commit": [parse(ADD_DEFERRED), bind(results=(1,)), execute(), SYNC],
    "portal": [parse(ADD), bind(portal="p"), execute("p", 5), SYNC],
    "encoding": [query(f"SET NAMES 'latin1'; {ADD}")],
    "several": [query(f"SELECT 1; {ADD}")],
    "EXECUTE": [query("EXECUTE adding")],
    "COPY TO": [query(f"COPY ({ADD_DEFERRED}) TO STDOUT")],
    "COPY FROM": [query("COPY kids FROM STDIN"), *DATA],
    "extended COPY": [parse("COPY kids FROM STDIN"), bind(), execute(), SYNC, *DATA, SYNC],
}


@pytest.mark.parametrize("name", sampled(AUTOCOMMITS, 2))
def test_the_client_does_not_notice_a_conflict_outside_a_transaction(server, holder, connection, name: str) -> None:
    """The statement writes its row and waits for the holder, which is older and then takes that row from it."""
    with closing(server.connect()) as loser, closing(RawConnection(loser)) as raw:
        raw.send(query(f"PREPARE adding AS {ADD}"))
        raw.socket.sendall(b"".join(AUTOCOMMITS[name]))
        eventually(lambda: has_added(server))
        holder.execute("DELETE FROM kids WHERE id = 1; COMMIT")
        responses = raw.responses()
        assert connection.execute("DELETE FROM kids").rowcount == 1
        assert responses == raw.send(*AUTOCOMMITS[name])


def has_added(server: SqlServer) -> bool:
    """The row is written before its parent is locked. A probe with NOWAIT would itself make the writer queue."""
    with server.cluster.operator() as operator:
        return any(each.blocker and each.wanted.endswith(" of t") for each in operator.running().locks)


def test_a_copy_that_does_not_fit_in_memory_runs_again(server, holder) -> None:
    padding = [framed(b"H", bytes(1 << 20))] * 33  # COPY ignores Flush, so the nodes have little to do
    with closing(server.connect()) as loser, closing(RawConnection(loser)) as raw:
        raw.socket.sendall(b"".join([query("COPY kids FROM STDIN"), *padding, *DATA]))
        eventually(lambda: has_added(server))
        holder.execute("DELETE FROM kids WHERE id = 1; COMMIT")
        assert raw.responses() == ["G", "C b'COPY 1\\x00'", "Z b'I'"]


@pytest.mark.parametrize("sql", ["", "COMMIT", "SELECT pg_advisory_lock(40)"])
def test_a_pipeline_does_not_repeat_what_was_seen_or_lasts(server, holder, sql: str) -> None:
    between = [parse(sql), bind(), execute()] if sql else [FLUSH]
    with closing(server.connect()) as loser, closing(RawConnection(loser)) as raw:
        raw.socket.sendall(b"".join([*ONE, *between, *NAMED, SYNC]))
        eventually(lambda: has_added(server))
        holder.execute("DELETE FROM kids WHERE id = 1; COMMIT")
        assert raw.responses()[-2:] == ["E 40P01", "Z b'I'"]


def test_the_transaction_timeout_outlasts_a_lost_commit(server, holder) -> None:
    with closing(server.connect(options="-c transaction_timeout=700")) as loser, closing(RawConnection(loser)) as raw:
        raw.socket.sendall(b"".join(AUTOCOMMITS["commit"]))
        eventually(lambda: has_added(server) or select.select([raw.socket], [], [], 0)[0])
        holder.execute("DELETE FROM kids WHERE id = 1")
        assert raw.responses()[-1] == "E 25P04"
