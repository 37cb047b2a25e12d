"""One user floods the SQL server, while another one keeps getting answers."""

from __future__ import annotations

import asyncio
import select
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import psycopg
import pytest

from tests.pgwire.raw import SYNC, Raw, bind, execute, parse, query
from tests.pgwire.site import WAIT_S, SqlServer
from txstore.pgwire.messages import framed
from txstore.pgwire.turns import TURN_S, Turns

ARRAY = "SELECT string_to_array(repeat('::,', 100000) || '::', ',')::inet[]"
FLOODS = {
    "skipped messages": execute("none") + framed(b"d") * 500_000 + SYNC,
    "a binary result": parse(ARRAY) + bind(results=(1,)) + execute() + SYNC,
    "a binary COPY": query(f"COPY ({ARRAY}) TO STDOUT (FORMAT binary)"),
    "many parameters": (parse("SELECT $65535") + bind(*[None] * 65_535)) * 10 + SYNC,
    **{
        f"a line of {format} fields": query(f"COPY t FROM STDIN (FORMAT {format}, DELIMITER ',')")
        + framed(b"d", b"\\N" + b"," * 7_900_000 + b"\n")
        + framed(b"c")
        for format in ("text", "csv")
    },
}
HOARDS = {  # these many connections together exceed a user's memory
    "many statements": (3, query("SELECT pg_sleep(600);" + "END;" * 200_000)),
    "an unfinished row": (40, query("COPY t FROM STDIN") + framed(b"d", b"x" * 7_900_000)),
}


@pytest.fixture(scope="module", autouse=True)
def users(server: SqlServer) -> None:
    server.add_users()
    with server.connect() as admin:
        admin.execute("CREATE TABLE t (v text)")


@pytest.mark.parametrize("name", FLOODS)
def test_no_flood_takes_the_event_loop_for_long(server: SqlServer, connection: psycopg.Connection, name: str) -> None:
    """It reads the CPU time of the server, so that a busy machine does not matter."""

    def cpu_s() -> float:
        return time.clock_gettime((~server.process.pid << 3) | 2)

    with server.connect("writer") as writer, closing(Raw(writer)) as raw, ThreadPoolExecutor(1) as thread:
        answered, longest = thread.submit(raw.ask, FLOODS[name]), 0.0
        while not answered.done():
            before = cpu_s()
            connection.execute("SHOW application_name")
            longest = max(longest, cpu_s() - before)
        assert answered.result()[-1].startswith("Z")
    print(f"the server computed for at most {longest:.3f} s between two answers")
    assert longest < 0.4


def test_an_idle_connection_does_not_keep_its_last_message(server: SqlServer) -> None:
    before, stray = server.resident_mb(), bytes(15 << 20)
    with ExitStack() as stack:
        for _ in range(20):
            raw = stack.enter_context(closing(Raw(stack.enter_context(server.connect("reader")))))
            raw.ask(framed(b"S", stray))
        assert server.resident_mb() < before + 150


@pytest.mark.parametrize("name", HOARDS)
def test_what_a_connection_holds_while_it_waits_counts_for_its_user(server: SqlServer, name: str) -> None:
    count, hoard = HOARDS[name]
    with ExitStack() as stack:
        sockets = []
        for _ in range(count):
            raw = stack.enter_context(closing(Raw(stack.enter_context(closing(server.connect())))))
            with suppress(ConnectionError):  # the server ends a connection whose message no longer fits
                raw.socket.sendall(hoard)
            sockets.append(raw.socket)
        while b"C53400" not in select.select(sockets, [], [], WAIT_S)[0][0].recv(1_000):
            pass


def test_a_user_gets_no_more_of_the_loop_with_more_connections() -> None:
    async def play() -> list[str]:
        done, greedy, modest = list[str](), Turns(), Turns()

        async def flood() -> None:
            for _ in range(2):
                await greedy.take()
                until = time.monotonic() + 1.1 * TURN_S
                while time.monotonic() < until:
                    pass
                done.append("greedy")

        async def ask() -> None:
            for _ in range(3):
                await modest.take()
                await asyncio.sleep(0)
            done.append("modest")

        await asyncio.gather(*(flood() for _ in range(30)), ask())
        return done

    done = asyncio.run(play())
    assert done.count("greedy") == 60
    assert done.index("modest") < 15
