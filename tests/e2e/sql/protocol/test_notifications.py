"""Compares LISTEN and NOTIFY with PostgreSQL, and tests them over two servers, a killed node and slow listeners."""

from __future__ import annotations

import itertools
import os
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.raw_protocol import FLUSH
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.smoke


Connection = psycopg.Connection[Any]

# The first letter chooses the session. Both begin with LISTEN a.
SCRIPTS = {
    "plain": ["A NOTIFY a", "B NOTIFY a, 'it''s ü'", "B NOTIFY b, 'unheard'", 'A LISTEN "B"', "B NOTIFY \"B\", E'\\n'"],
    "rolled back": ["B BEGIN", "B NOTIFY a, '1'", "B ROLLBACK", "B NOTIFY a, '2'; SELECT 1 / 0", "B NOTIFY a, '3'"],
    "savepoints": ["B BEGIN; NOTIFY a, '1'; SAVEPOINT s; NOTIFY a, '2'; UNLISTEN a; ROLLBACK TO s; NOTIFY a, '3'; END"],
    "repeats": ["B NOTIFY a, '1'; NOTIFY a, '2'; NOTIFY a, '1'", "B NOTIFY a, '1'"],
    "commit order": ["A BEGIN; NOTIFY a, '1'", "B NOTIFY a, '2'", "A COMMIT"],
    "listens at the commit": [
        "A UNLISTEN a",
        "A BEGIN; LISTEN b",
        "B NOTIFY b, '1'",
        "A NOTIFY b, '2'; COMMIT",
        "B NOTIFY b, '3'",
    ],
    "failed listen": ["A LISTEN b; SELECT 1 / 0", "B NOTIFY b", "A SELECT pg_listening_channels()"],
    "unlisten": ["A LISTEN b; UNLISTEN a", "B NOTIFY a; NOTIFY b", "B UNLISTEN *", "B NOTIFY a"],
    "discard": ["A DISCARD ALL", "B NOTIFY a", "A SELECT * FROM pg_listening_channels()"],
    "read only": ["B BEGIN READ ONLY; SELECT 1; NOTIFY a, '1'; COMMIT"],
    "function": [
        "B SELECT pg_notify('a', '1'), pg_catalog.pg_notify('a', NULL)",
        "B SELECT pg_notify('a', json_build_object('n', 1 + 1)::text) AS sent",
        "B SELECT pg_notify('a', n::text) FROM generate_series(5, 7) AS n",
    ],
    "errors": [
        "B SELECT pg_notify('', '')",
        "B SELECT pg_notify(NULL, '')",
        f"B SELECT pg_notify('{'n' * 64}', '')",
        f"B NOTIFY a, '{'p' * 8_000}'",
        "B NOTIFY a, 1",
        "B LISTEN",
        "B SELECT pg_notify('a')",
    ],
    "long name": [f"A LISTEN {'n' * 70}", f"B NOTIFY {'n' * 63}, '{'p' * 7_999}'"],
}


def received(connection: Connection, sender: Connection) -> list[tuple[str, str]]:
    """Returns what the connection gets before a last notification."""
    connection.execute("LISTEN done")
    sender.execute("NOTIFY done")
    found = []
    for each in connection.notifies(timeout=TIMEOUT_S):
        if each.channel == "done":
            break
        found.append((each.channel, each.payload))
    else:
        pytest.fail(f"the last notification is missing after {found}")
    connection.execute("UNLISTEN done")
    return found


def run_script(script: list[str], sessions: dict[str, Connection]) -> list[Any]:
    found: list[Any] = []
    for each in sessions.values():
        each.execute("LISTEN a")
    for line in script:
        try:
            cursor = sessions[line[0]].execute(line[2:])
            found.append((cursor.statusmessage, cursor.description and (cursor.description[0].name, cursor.fetchall())))
        except psycopg.Error as error:
            found.append(error.sqlstate)
    return [*found, received(sessions["A"], sessions["B"])]


@pytest.mark.parametrize("name", SCRIPTS)
def test_sessions_get_the_same_notifications_as_in_postgresql(server: SqlServer, postgres: str, name: str) -> None:
    with psycopg.connect(postgres, autocommit=True) as a, psycopg.connect(postgres, autocommit=True) as b:
        expected = run_script(SCRIPTS[name], {"A": a, "B": b})
    with server.connect() as a, server.connect() as b:
        assert run_script(SCRIPTS[name], {"A": a, "B": b}) == expected


def test_a_notification_commits_with_the_writes_and_waits_for_an_open_transaction(
    server: SqlServer, connection: Connection
) -> None:
    connection.execute("CREATE TABLE jobs (id INT PRIMARY KEY, parent INT REFERENCES jobs INITIALLY DEFERRED)")
    with server.connect() as listener:
        listener.execute("LISTEN jobs; LISTEN other")
        with listener.transaction():
            for id, parent in ((1, 99), (2, None)):
                with suppress(psycopg.errors.ForeignKeyViolation), connection.transaction():
                    connection.execute("INSERT INTO jobs VALUES (%s, %s)", [id, parent])
                    connection.execute("SELECT pg_notify(%s, id::text) FROM jobs", ["jobs"])
            connection.execute("LISTEN other; NOTIFY other")
            assert list(listener.notifies(timeout=0.2)) == []
        first, *_ = listener.notifies(timeout=TIMEOUT_S, stop_after=1)
        assert first == ("jobs", "2", connection.info.backend_pid)


@pytest.mark.long
def test_listeners_of_another_server_miss_nothing_when_another_node_is_killed(tmp_path: Path) -> None:
    with (
        serve_sql(tmp_path, shards=3) as server,
        SqlServer(server.cluster) as other,
        other.connect_avoiding(1) as listener,
        server.connect_avoiding(1) as sender,
    ):
        listener.execute("LISTEN numbers")
        numbers = itertools.count()
        sent = list[int]()

        def send() -> bool:
            with suppress(psycopg.Error):
                sender.execute("SELECT pg_notify(%s, %s)", ["numbers", str(number := next(numbers))])
                sent.append(number)
                return True
            return False

        for count in range(30):
            if count == 10:
                server.cluster.kill(1)  # the supervisor starts it again
            eventually(send)
        got = list[int]()
        while sent[-1] not in got:
            arrived = [int(each.payload) for each in listener.notifies(timeout=TIMEOUT_S, stop_after=1)]
            assert arrived, f"some of {sent} are missing in {got}"
            got += arrived
        assert (got, set(sent) - set(got)) == (sorted(set(got)), set())


def test_a_stray_flush_does_not_stop_the_delivery(server: SqlServer, connection: Connection) -> None:
    with server.connect() as listener:
        listener.execute("LISTEN stray")
        os.write(listener.fileno(), FLUSH)
        connection.execute("NOTIFY stray")
        assert len(list(listener.notifies(timeout=TIMEOUT_S, stop_after=1))) == 1


def test_an_idempotency_key_is_not_ignored(connection: Connection) -> None:
    connection.execute(f"SET txstore.idempotency_key = '{uuid.uuid4()}'")
    with pytest.raises(psycopg.errors.FeatureNotSupported):
        connection.execute("NOTIFY once")


@pytest.mark.long
def test_limits_protect_the_senders_and_the_server(server: SqlServer, connection: Connection) -> None:
    server.add_users()
    flood = "SELECT pg_notify('flood', n || repeat('x', 7900)) FROM generate_series(1, %s) AS n"
    with server.connect("reader") as slow, server.connect("writer") as writer:
        slow.execute("LISTEN flood")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            slow.execute("NOTIFY flood")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            writer.execute("SELECT * FROM txstore_notifications")
        with pytest.raises(psycopg.errors.ProgramLimitExceeded):
            writer.execute(flood, [100])
        slow.execute("BEGIN")
        for _ in range(36):
            writer.execute("".join(f"NOTIFY flood, '{n}{'x' * 7_900}';" for n in range(60)))
        assert received(connection, writer) == []
        output = list[str]()
        slow.add_notice_handler(lambda notice: output.append(notice.message_primary))
        with pytest.raises(psycopg.OperationalError):
            list(slow.notifies(timeout=TIMEOUT_S))
        assert "too many notifications are unread" in output[0]
