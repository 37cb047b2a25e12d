"""One user floods the SQL server, while another one keeps getting answers."""

from __future__ import annotations

import select
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg
import pytest

from nodes.pgwire.messages import framed
from tests.support.raw_protocol import SYNC, RawConnection, bind, describe, execute, parse, query
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import eventually

ARRAY = "SELECT string_to_array(repeat('::,', 100000) || '::', ',')::inet[]"
WIDE = "SELECT chr(128512) || repeat('x', 8000000)"  # further rows would wait on a node's disk
LONG = f"SELECT /* \U0001f600 {chr(1) * 900_000} */ 1"
FLOODS = {
    "skipped messages": execute("none") + framed(b"d") * 500_000 + SYNC,
    "a binary result": parse(ARRAY) + bind(results=(1,)) + execute() + SYNC,
    "empty rows": query("DECLARE c CURSOR WITH HOLD FOR SELECT FROM generate_series(1, 2000000); FETCH 1 FROM c"),
    "a binary COPY": query(f"COPY ({ARRAY}) TO STDOUT (FORMAT binary)"),
    "many parameters": (parse("SELECT $65535") + bind(*[None] * 65_535)) * 10 + SYNC,
    **{
        f"a line of {format} fields": query(f"COPY t FROM STDIN (FORMAT {format}, DELIMITER ',')")
        + framed(b"d", b"\\N" + b"," * 7_900_000 + b"\n")
        + framed(b"c")
        for format in ("text", "csv")
    },
}
MEMORY_HOGS = {  # these many connections together exceed a user's memory in one node
    "many statements": (12, query("SELECT pg_advisory_lock(1);" + "END;" * 49_000)),
    "an unread result": (8, parse(WIDE) + bind() + execute(max_rows=2**31 - 1) + SYNC),
    "an unfinished row": (40, query("COPY t FROM STDIN") + framed(b"d", b"x" * 7_900_000)),
}


@pytest.fixture(scope="module", autouse=True)
def users(server: SqlServer) -> None:
    server.add_users()
    with server.connect() as admin:
        admin.execute("CREATE TABLE t (v text)")


@pytest.mark.alone
@pytest.mark.parametrize("name", FLOODS)
def test_no_flood_takes_the_event_loop_for_long(server: SqlServer, connection: psycopg.Connection, name: str) -> None:
    """It reads the CPU time of the server and the nodes, so that a busy machine does not matter."""

    def cpu_s() -> float:
        return sum(time.clock_gettime((~pid << 3) | 2) for pid in server.pids())

    with server.connect("writer") as writer, closing(RawConnection(writer)) as raw, ThreadPoolExecutor(1) as thread:
        flooding = thread.submit(raw.send, FLOODS[name])
        longest = 0.0
        while not flooding.done():
            before = cpu_s()
            connection.execute("SHOW application_name")
            longest = max(longest, cpu_s() - before)
        assert flooding.result()[-1].startswith("Z")
    print(f"the server computed for at most {longest:.3f} s between two answers")
    assert longest < 0.4


@pytest.mark.long
def test_an_idle_connection_does_not_keep_its_last_message(server: SqlServer) -> None:
    before = server.resident_mb()
    stray = bytes(15 << 20)
    with ExitStack() as stack:
        for _ in range(20):
            raw = stack.enter_context(closing(RawConnection(stack.enter_context(server.connect("reader")))))
            raw.send(framed(b"S", stray))
        assert server.resident_mb() < before + 150


@pytest.mark.long
@pytest.mark.parametrize("name", MEMORY_HOGS)
def test_what_a_connection_holds_while_it_waits_counts_for_its_user(tmp_path: Path, name: str) -> None:
    count, memory_hog = MEMORY_HOGS[name]
    with serve_sql(tmp_path, nodes=1, replicas=1, shards=1) as server, ExitStack() as stack:
        holder = stack.enter_context(server.connect())
        holder.execute("CREATE TABLE t (v text)")
        holder.execute("SELECT pg_advisory_lock(1)")
        assert not is_refused(server)
        sockets = []
        for _ in range(count):
            raw = stack.enter_context(closing(RawConnection(stack.enter_context(closing(server.connect())))))
            with suppress(ConnectionError):  # the server ends a connection whose message no longer fits
                raw.socket.sendall(memory_hog)
            sockets.append(raw.socket)
        eventually(lambda: any(b"C53400" in peeked(each) for each in sockets) or is_refused(server))


def peeked(connection: socket.socket) -> bytes:
    return connection.recv(1_000, socket.MSG_PEEK) if select.select([connection], [], [], 0)[0] else b""


def is_refused(server: SqlServer) -> bool:
    with server.connect() as connection, closing(RawConnection(connection)) as raw:
        return "E 53400" in raw.send(query("SELECT 1"))


@pytest.mark.long
def test_the_columns_of_a_described_statement_count_while_it_exists(server: SqlServer) -> None:
    wide = f"SELECT {', '.join('*' * 40)} FROM (SELECT {', '.join('v' * 40)} FROM t) AS x"
    with server.connect("reader") as reader, closing(RawConnection(reader)) as raw:
        raw.send(query("BEGIN"))
        assert raw.send(parse(LONG), *(bind(portal=f"p{n}") for n in range(280)), SYNC)[-1] == "Z b'T'", "16 MB remain"
        responses = (raw.send(parse(wide, f"s{n}"), describe("S", f"s{n}"), SYNC) for n in range(100))
        assert any("E 53400" in each for each in responses)
        assert raw.send(query("ROLLBACK; DEALLOCATE ALL; SELECT 1"))[-2] == "C b'SELECT 1\\x00'"


@pytest.mark.long
def test_listing_the_cursors_of_a_session_takes_little_memory(server: SqlServer) -> None:
    portals = [bind(portal=f"p{n}") for n in range(50)]
    with server.connect("reader") as reader, closing(RawConnection(reader)) as raw:
        raw.send(query("BEGIN"))
        raw.send(parse(LONG), *portals, SYNC)
        before = server.resident_mb()
        assert "D b'\\x00\\x01\\x00\\x00\\x00\\x0250'" in raw.send(query("SELECT count(*) FROM pg_cursors"))
        assert server.resident_mb() < before + 50
