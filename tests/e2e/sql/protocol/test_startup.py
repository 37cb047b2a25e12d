"""Tests how connections begin: TLS, the password, the settings that the server reports, and many clients at once."""

import asyncio
import base64
import socket
import ssl
import struct
import sys
from contextlib import ExitStack
from random import Random

import psycopg
import pytest
from psycopg import sql

from monitoring.server.accounts import scram
from monitoring.server.pgwire.users import MAX_CONNECTIONS
from nodes.network.listener import raise_descriptor_limit
from nodes.pgwire.messages import framed, strings
from nodes.pgwire.settings import REPORTED
from tests.support.certificates import AUTHORITY
from tests.support.cluster import HOST
from tests.support.raw_protocol import startup
from tests.support.sql_server import PASSWORD, SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.authority import SERVER, Subject, to_text
from txstore.protocol.limits import MAX_SQL_CONNECTIONS

PASSWORDS = [
    "open\u200bsesame",  # the zero-width space becomes a space
    "secret-x\u2090",  # Unicode 3.2 lacks this letter, so nothing is normalized
    "\ufb01ne\u0340",  # prohibited before it is normalized, but not afterwards
    "\u05d0\u2122\u05d1",  # only the normal form mixes both directions
    "\ufb01ne\u00ad\u00a0secret",
]


def test_libpq_logs_in_with_a_password_that_was_set_as_text(server, connection):
    connection.execute("CREATE USER prepared")
    for password in PASSWORDS:
        connection.execute(sql.SQL("ALTER ROLE prepared PASSWORD {}").format(password))
        server.connect("prepared", password=password).close()


def test_verifiers_are_those_of_libpq(connection, seed, monkeypatch):
    random = Random(seed)
    letters = "a\u05d0\u0627\ufb01\u00ad\u200b\u00a0\u0301\u2122\ufb1d\ufe70\u0340\U0002f868"
    for _ in range(300):
        other = chr(random.choice([random.randrange(1, 0xD800), random.randrange(0xE000, sys.maxunicode)]))
        password = "".join(random.choices(letters + other, k=3))
        theirs = connection.pgconn.encrypt_password(password.encode(), b"", b"scram-sha-256").decode()
        salt = base64.b64decode(theirs.split("$")[1].partition(":")[2])
        monkeypatch.setattr(scram.secrets, "token_bytes", lambda _, salt=salt: salt)
        assert base64.b64encode(scram.new_verifier(password).stored_key).decode() in theirs, ascii(password)


def test_the_reported_settings_follow_each_change(connection):
    steps = {
        "SELECT 1": '"$user", public',
        "SET search_path = tenant_a, 'B'": 'tenant_a, "B"',
        "BEGIN; SET LOCAL search_path = b": "b",
        "ROLLBACK": 'tenant_a, "B"',
        "SELECT set_config('search_path', 'c', false)": "c",
        "DO $$ BEGIN SET search_path = d; END $$": "d",
        "DISCARD ALL": '"$user", public',
    }
    for statement, path in steps.items():
        connection.execute(statement)
        assert connection.info.parameter_status("search_path") == path, statement
    for name in REPORTED:
        shown = connection.execute("SELECT current_setting(%s) || ''", [name]).fetchone()
        assert shown == (connection.info.parameter_status(name),)
    assert connection.info.parameter_status("scram_iterations") == str(scram.ITERATIONS)


@pytest.fixture(scope="module")
def verified(tmp_path_factory):
    """Returns the options of a client that verifies the server `secure`."""
    root = tmp_path_factory.mktemp("tls") / "ca.crt"
    root.write_text(to_text([AUTHORITY.certificate]))
    return {"sslmode": "verify-full", "sslrootcert": str(root), "channel_binding": "require"}


@pytest.fixture(scope="module")
def secure(server, tmp_path_factory):
    file = tmp_path_factory.mktemp("tls") / "server.pem"
    file.write_text(AUTHORITY.issue(Subject(SERVER, hosts=[HOST])))
    with SqlServer(server.cluster, TXSTORE_SQL_CERTIFICATE=str(file), TXSTORE_SQL_KEY=str(file)) as started:
        yield started


@pytest.mark.parametrize("negotiation", ["postgres", "direct"])
def test_tls_begins_with_a_request_or_at_once(secure, verified, negotiation):
    with secure.connect(**verified, sslnegotiation=negotiation) as client:
        assert client.pgconn.ssl_in_use
        assert client.execute("SELECT %s", ["y" * 1_000_000]).fetchone() == ("y" * 1_000_000,)


@pytest.mark.parametrize(("protocols", "answer"), [(["postgresql"], b"SCRAM"), (["h2"], b"ALPN"), ([], b"ALPN")])
def test_direct_tls_needs_alpn_also_behind_a_load_balancer(secure, verified, protocols, answer):
    context = ssl.create_default_context(cafile=verified["sslrootcert"])
    context.set_alpn_protocols(protocols)
    with socket.create_connection((HOST, secure.port), TIMEOUT_S) as plain:
        plain.sendall(b"PROXY UNKNOWN\r\n")
        with context.wrap_socket(plain, server_hostname=HOST) as client:
            client.sendall(startup(user="admin"))
            assert answer in client.recv(1_000)


def test_refusals_are_logged(server):
    refused = {
        "which this server does not offer": {"sslmode": "require", "sslnegotiation": "direct"},
        r'failed for user "two\nlines"': {"user": "two\nlines"},
        'database "missing" does not exist': {"dbname": "missing"},
    }
    for reason, options in refused.items():
        with pytest.raises(psycopg.OperationalError):
            server.connect(**options)
        eventually(lambda reason=reason: reason in server.log.read_text())


@pytest.mark.long
@pytest.mark.parametrize("count", [400, MAX_SQL_CONNECTIONS])
def test_all_clients_may_connect_at_once(secure, verified, count):
    users = [f"crowd{count}_{number}" for number in range(MAX_SQL_CONNECTIONS // MAX_CONNECTIONS)]
    with secure.connect() as admin:
        for user in users:
            admin.execute(sql.SQL("CREATE USER {} PASSWORD {}").format(sql.Identifier(user), PASSWORD))

    async def connect(number):
        options = secure.options(users[number % len(users)]) | verified
        client = await psycopg.AsyncConnection.connect(**options, autocommit=True, connect_timeout=5 * TIMEOUT_S)
        await client.execute("SHOW search_path")
        return client

    async def storm():
        clients = await asyncio.gather(*map(connect, range(count)))
        if count == MAX_SQL_CONNECTIONS:
            with pytest.raises(psycopg.OperationalError, match=f"already has {count} connections"):
                secure.connect()
            assert f"already has {count} connections" in secure.log.read_text()
        for client in clients:
            await client.close()

    raise_descriptor_limit()
    asyncio.run(storm())


@pytest.mark.parametrize("sent", [b"", long(startup(user="admin"))], ids=["silent", "without a password"])
def test_a_flood_from_one_address_keeps_nobody_else_out(server, sent):
    raise_descriptor_limit()
    with ExitStack() as stack:

        def connect():
            client = stack.enter_context(socket.create_connection((HOST, server.port), TIMEOUT_S, ("127.0.0.9", 0)))
            client.sendall(sent)
            return client

        flood = [connect() for _ in range(MAX_SQL_CONNECTIONS + 1)]
        assert b"other clients are logging in" in flood[-1 if sent else 0].recv(1_000)
        server.connect().close()


def test_a_client_cannot_fill_the_memory_before_its_log_in(server):
    first = b"n,,n=,r=abc"
    with socket.create_connection((HOST, server.port), TIMEOUT_S) as client:
        response = framed(b"p", strings("SCRAM-SHA-256") + struct.pack(">I", len(first)) + first)
        client.sendall(startup(user="admin") + response + bytes(50_000))
        assert b"before the log-in is complete" in client.recv(1_000)
