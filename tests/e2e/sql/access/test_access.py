"""Tests who gets in, what they may do, and that malformed or greedy clients hurt nobody."""

from __future__ import annotations

import datetime
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import psycopg
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from psycopg import errors

from monitoring.server.pgwire import startup as limits
from nodes.pgwire.messages import framed, strings
from tests.support.cluster import HOST, free_ports
from tests.support.raw_protocol import SYNC, RawConnection, bind, describe, execute, parse, query, startup
from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.waiting import TIMEOUT_S, eventually

ROUNDS = int(os.environ.get("FUZZ_ROUNDS", 1_000))  # `make protocol-fuzz` sets more
SAMPLES = [
    "BEGIN ISOLATION LEVEL SERIALIZABLE, READ ONLY", "ROLLBACK TO SAVEPOINT a", "SAVEPOINT a", "COMMIT AND CHAIN",
    "SET LOCAL a.b TO E'x\\n', -1.5", "SHOW TIME ZONE", "RESET ALL", "PREPARE p (int, numeric(1)) AS SELECT $1",
    "EXECUTE p (1, 'x')", "DECLARE c CURSOR WITH HOLD FOR SELECT 1", "FETCH FORWARD 2 FROM c", "CLOSE c", "ROLLBACK",
    "COPY (SELECT 1) TO STDOUT (FORMAT csv, QUOTE '^')", "SELECT set_config('a', $1, true), current_user AS \"u\"",
]  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def users(server: SqlServer) -> None:
    server.add_users()
    with server.connect() as admin:
        admin.execute("CREATE TABLE t (id serial PRIMARY KEY)")
        admin.execute("INSERT INTO t DEFAULT VALUES")


def login_error(server: SqlServer, user: str, **options: Any) -> str:
    with pytest.raises(psycopg.OperationalError) as caught:
        server.connect(user, **options)
    return str(caught.value)


def test_a_wrong_password_and_an_unknown_user_look_alike(server: SqlServer) -> None:
    wrong = login_error(server, "reader", password="x")
    unknown = login_error(server, "unknown")
    assert "password authentication failed" in wrong
    assert wrong.replace("reader", "unknown") == unknown


def test_a_user_needs_a_group_and_the_right_database(server: SqlServer) -> None:
    assert "may not read the store" in login_error(server, "nobody")
    assert 'database "missing" does not exist' in login_error(server, "reader", dbname="missing")


def test_guessing_is_limited_and_others_still_get_in(server: SqlServer) -> None:
    reported = [login_error(server, "guessed", password="x") for _ in range(limits.USER_AT_ADDRESS.max_failures + 1)]
    assert ["too many wrong passwords" in each for each in reported[-2:]] == [False, True]
    server.connect("reader").close()


@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM t", "DROP TABLE t", "SELECT nextval('t_id_seq')", "SELECT * FROM t FOR UPDATE",
        "BEGIN READ WRITE; SELECT setval('t_id_seq', 9)", "(WITH d AS (DELETE FROM t RETURNING 1) TABLE d)",
        "SELECT 1; SELECT * FROM t FOR SHARE", "COPY t FROM STDIN", "SELECT txstore.fence('x')",
        "SELECT setval(pg_get_serial_sequence('t', 'id'), 9)",
    ],
)  # fmt: skip
def test_a_reader_can_neither_write_nor_lock(server: SqlServer, sql: str) -> None:
    with server.connect("reader") as reader:
        with pytest.raises((errors.InsufficientPrivilege, errors.ReadOnlySqlTransaction)):
            reader.execute(sql)
        reader.execute("ROLLBACK")
        assert reader.execute("SELECT id, last_value FROM t, t_id_seq").fetchall() == [(1, 1)]


@pytest.mark.long
def test_changed_rights_and_passwords_take_effect(server: SqlServer) -> None:
    def is_refused(connection: psycopg.Connection[Any], sql: str) -> bool:
        with suppress(psycopg.Error):
            return not connection.execute(sql)
        return True

    writer = "from django.contrib.auth.models import *; user = User.objects.get(username='writer');"
    with server.connect("writer") as early, server.connect("writer") as probe, ExitStack() as stack:
        bound = stack.enter_context(closing(RawConnection(stack.enter_context(closing(server.connect("writer"))))))
        bound.socket.sendall(parse("DELETE FROM t") + bind())
        early.execute("BEGIN")
        server.shell(f"{writer} user.groups.set(Group.objects.filter(name='readers'))")
        eventually(lambda: is_refused(probe, "DELETE FROM t WHERE false"))
        assert is_refused(early, "SELECT * FROM t FOR UPDATE")
        assert "E 42501" in bound.send(execute(), SYNC)
        early.execute("ROLLBACK")
        server.shell(f"{writer} user.groups.clear(); user.set_password('new'); user.save()")
        eventually(lambda: is_refused(probe, "SELECT 1") and probe.closed)
    assert "password authentication failed" in login_error(server, "writer", password=PASSWORD)
    assert "may not read" in login_error(server, "writer", password="new")


def test_tls_binds_the_password_to_the_certificate(server: SqlServer, tmp_path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=localhost")
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day).sign(
        key, hashes.SHA384()
    )
    pem = serialization.Encoding.PEM
    form = serialization.PrivateFormat.PKCS8
    file = tmp_path / "both.pem"
    file.write_bytes(certificate.public_bytes(pem) + key.private_bytes(pem, form, serialization.NoEncryption()))
    assert "server does not support SSL" in login_error(server, "reader", sslmode="require")
    with SqlServer(server.cluster, TXSTORE_SQL_CERTIFICATE=str(file), TXSTORE_SQL_KEY=str(file)) as secure:
        strict = {"sslmode": "verify-ca", "sslrootcert": str(file), "channel_binding": "require"}
        with secure.connect("reader", **strict) as reader:
            assert reader.execute("SELECT repeat('x', 1000000), %s", ["y" * 1_000_000]).fetchone()[1][-1] == "y"
        with socket.create_connection((HOST, secure.port), TIMEOUT_S) as injected:
            injected.sendall(struct.pack(">II", 8, 80877103) + startup(user="reader"))
            assert b"unencrypted data" in injected.recv(1_000)


def test_libpq_goes_on_to_the_next_host(server: SqlServer) -> None:
    hosts = {"host": f"{HOST},{HOST}", "port": f"{free_ports(1)[0]},{server.port}"}
    with server.connect(**hosts, target_session_attrs="read-write", options="-c statement_timeout=5s") as connection:
        assert connection.execute("SHOW statement_timeout").fetchone() == ("5s",)


def mutated(random: Random, message: bytes) -> bytes:
    """Changes the body, so that the server still finds the next message."""
    body = bytearray(message[5:])
    for _ in range(random.randrange(3)):
        at = random.randrange(len(body) + 1)
        body[at : at + random.randrange(3)] = random.choice([b"", random.randbytes(1), b"(", b"'", b" ", b"\xff\xff"])
    return framed(message[:1], bytes(body))


@pytest.fixture
def no_leak(server: SqlServer) -> Iterator[None]:
    descriptors = server.descriptors()
    memory = server.resident_mb()
    yield
    eventually(lambda: server.descriptors() <= descriptors + 5)
    print(f"the server had {memory} MB, and now has {server.resident_mb()} MB")
    assert server.resident_mb() < memory + 30


@pytest.mark.fuzz
@pytest.mark.usefixtures("no_leak")
def test_malformed_messages_do_not_log_in(server: SqlServer, seed: int) -> None:
    random = Random(seed)
    first = b"n,,n=,r=abc"
    for _ in range(ROUNDS // 10):
        start = mutated(random, b"-" + startup(user="unknown", database="txstore"))[1:]
        answer = framed(b"p", strings("SCRAM-SHA-256") + struct.pack(">I", len(first)) + first)
        rest = [answer, framed(b"p", b"c=biws,r=abc,p=" + b"A" * 43 + b"="), query("SELECT 1")]
        with (
            socket.create_connection((HOST, server.port), TIMEOUT_S, ("127.0.0.8", 0)) as outsider,
            suppress(ConnectionError),
        ):
            outsider.sendall(start + b"".join(mutated(random, each) for each in rest))
            received = outsider.makefile("rb").read()
            assert framed(b"R", bytes(4)) not in received
    assert server.unexpected_log_lines() == []


@pytest.mark.fuzz
@pytest.mark.usefixtures("no_leak")
def test_malformed_messages_of_a_user_get_errors(server: SqlServer, seed: int) -> None:
    random = Random(seed)
    binary = struct.pack(">HHHI", 1, 1, 1, 12)
    with server.connect("reader") as reader, closing(RawConnection(reader)) as raw:
        for _ in range(ROUNDS):
            sql = random.choice(SAMPLES)
            oid = random.choice([1700, 1231, 1266, 3904, 869, 1184, 1186, 3802, 0])
            value = bytes(random.choice([0, 0, 0, 1, 255]) for _ in range(12))
            binding = random.choice([bind(), bind(b"1"), framed(b"B", b"\0\0" + binary + value + b"\0\0")])
            steps = [
                parse(sql, "", *[oid] * random.randrange(2)),
                describe("S"),
                binding,
                describe("P"),
                execute("", 1),
            ]
            sent = [query(sql)] if random.random() < 0.5 else steps
            sent = [mutated(random, each) if random.random() < 1.5 / len(sent) else each for each in sent]
            assert raw.send(*sent, *[SYNC] * (len(sent) > 1))[-1].startswith("Z"), (sent, server.log.read_text())


@pytest.mark.parametrize(
    "sent",
    [
        [query(f"PREPARE p ({'x' * 300_000}) AS SELECT {'$1,' * 20_000}1")],
        [
            parse(f"SET application_name = {'$1,' * 10_000}1"),
            bind(bytes(1_000_000).replace(b"\0", b"x")),
            execute(),
            SYNC,
        ],
        [query(f"COPY (SELECT NULL) TO STDOUT (NULL '{'x' * 100_000}')")],
        [query("BEGIN; DECLARE c CURSOR FOR TABLE t; MOVE c; FETCH 00 c")],
        [query(f"SET {',' * 100_000}")],
        [parse("EXECUTE a", "a"), describe("S", "a"), SYNC],
        [parse("SELECT $1"), *(bind(b"x", portal=str(number), results=(0,) * 60_000) for number in range(120)), SYNC],
    ],
    ids=["casts", "repeats", "null", "fetch", "tokens", "recursion", "portals"],
)
def test_small_messages_cannot_take_much_memory(server: SqlServer, sent: list[bytes]) -> None:
    with server.connect("reader") as reader, closing(RawConnection(reader)) as raw:
        assert any(each.startswith("E") for each in raw.send(*sent))
    with server.connect("reader") as reader, closing(RawConnection(reader)) as raw:
        assert raw.send(query("SELECT 1"))[-2:] == ["C b'SELECT 1\\x00'", "Z b'I'"]
