"""Tests that a change of access on one host ends the SQL sessions on another, whatever they are doing."""

import base64
import hashlib
import hmac
import re
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import pairwise

import psycopg
import pytest
from psycopg import errors

from monitoring.server.pgwire.startup import FRESH_S
from nodes.pgwire.messages import framed, strings
from tests.support.cluster import HOST
from tests.support.other_host import other_host
from tests.support.raw_protocol import RawConnection, startup
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually

OLD = "old-secret"
NEW = "new-secret"


@pytest.fixture(scope="module")
def server(local_cluster):
    with SqlServer(local_cluster) as started:
        yield started


@pytest.fixture
def connection(server):
    with server.connect() as connected:
        yield connected


@pytest.fixture(scope="module")
def remote(server, tmp_path_factory):
    """The SQL server of another host. Neither server has the address of the other."""
    with server.connect() as admin:
        admin.execute("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    with SqlServer(other_host(server.cluster, tmp_path_factory.mktemp("host"))) as started:
        yield started


@pytest.fixture
def user(connection, remote):
    connection.execute(f"CREATE USER leaky PASSWORD '{OLD}' IN ROLE writers")
    yield "leaky"
    connection.execute("DROP USER IF EXISTS leaky")


def wait_for_end(session):
    """Waits without sending anything, so that the server must act by itself."""
    with closing(RawConnection(session)) as raw:
        assert raw.responses() == ["E 57P01"]


@pytest.mark.parametrize(
    "statements",
    [
        [f"ALTER USER leaky PASSWORD '{NEW}'"],
        ["ALTER USER leaky NOLOGIN", "ALTER USER leaky LOGIN"],
        long(["ALTER USER leaky NOLOGIN"]),
        long(["DROP USER leaky"]),
    ],
    ids=["password", "reactivated", "deactivated", "dropped"],
)
def test_all_sessions_end_and_free_their_locks(server, remote, connection, user, statements):
    with ExitStack() as stack, ThreadPoolExecutor() as threads:
        idle, locking, running = [stack.enter_context(closing(remote.connect(user, password=OLD))) for _ in range(3)]
        local = stack.enter_context(closing(server.connect(user, password=OLD)))
        bystander = stack.enter_context(remote.connect())
        idle.execute("SELECT pg_advisory_lock(7)")
        locking.execute("BEGIN; DELETE FROM t WHERE id = 1")
        running.execute("SET statement_timeout = 0; BEGIN; DELETE FROM t WHERE id = 2")
        statement = threads.submit(running.execute, "SELECT pg_sleep(1000)")
        active = "SELECT FROM pg_stat_activity WHERE usename = 'leaky' AND state = 'active'"
        eventually(lambda: bystander.execute(active).rowcount)
        for sql in statements:
            connection.execute(sql)
        for session in idle, locking, local:
            wait_for_end(session)
        assert isinstance(statement.exception(TIMEOUT_S), errors.AdminShutdown)
        assert bystander.execute("SELECT id FROM t ORDER BY id FOR UPDATE").fetchall() == [(1,), (2,)]
        bystander.execute("SELECT pg_advisory_xact_lock(7)")


@pytest.mark.long
def test_an_idle_session_ends_with_the_last_right_of_its_user(server, remote, user):
    server.shell(f"User.objects.get(username='{user}').user_permissions.clear()")
    with closing(remote.connect(user, password=OLD)) as idle, server.connect() as admin:
        admin.execute(f"REVOKE writers FROM {user}")
        wait_for_end(idle)


def test_the_session_that_sets_the_password_stays_and_no_other_takes_it_back(server, remote, user):
    with server.connect(user, password=OLD) as owner, closing(remote.connect(user, password=OLD)) as thief:
        for former, password in pairwise([OLD, "interim", NEW]):
            with closing(server.connect(user, password=former)) as other:
                owner.execute(f"ALTER USER CURRENT_USER PASSWORD '{password}'")
                with pytest.raises((errors.InsufficientPrivilege, psycopg.OperationalError)):
                    thief.execute("ALTER USER CURRENT_USER PASSWORD 'stolen'")
                wait_for_end(other)
        assert owner.execute("SELECT count(*) FROM t").fetchone() == (2,)
    remote.connect(user, password=NEW).close()


@pytest.mark.parametrize("is_changed", [True, long(False)])
def test_a_log_in_that_has_waited_with_its_proof_needs_the_present_password(server, connection, user, is_changed):
    first = b"n=,r=abc"
    with socket.create_connection((HOST, server.port), TIMEOUT_S) as client, client.makefile("rb") as answers:

        def answer():
            return answers.read(int.from_bytes(answers.read(5)[1:]) - 4)

        response = strings("SCRAM-SHA-256") + struct.pack(">I", len(first) + 3) + b"n,," + first
        client.sendall(startup(user=user, database="txstore") + framed(b"p", response))
        answer()
        challenge = answer()[4:]
        if is_changed:
            connection.execute(f"ALTER USER {user} PASSWORD '{NEW}'")
        time.sleep(FRESH_S)
        nonce, salt = re.match(rb"r=(.*),s=(.*),i=", challenge).groups()
        salted = hashlib.pbkdf2_hmac("sha256", OLD.encode(), base64.b64decode(salt), 4096)
        key = hmac.digest(salted, b"Client Key", "sha256")
        final = b"c=biws,r=" + nonce
        signature = hmac.digest(hashlib.sha256(key).digest(), b",".join([first, challenge, final]), "sha256")
        proof = bytes(left ^ right for left, right in zip(key, signature, strict=True))
        client.sendall(framed(b"p", final + b",p=" + base64.b64encode(proof)))
        assert (b"28P01" in answer()) == is_changed


@pytest.mark.long
def test_a_database_is_dropped_only_with_the_sessions_of_all_servers(remote, connection):
    connection.execute("CREATE DATABASE used")
    with closing(remote.connect(dbname="used")) as application:
        application.execute("CREATE TABLE orders (id int PRIMARY KEY)")
        application.execute("BEGIN; INSERT INTO orders VALUES (1)")
        with pytest.raises(errors.ObjectInUse):
            connection.execute("DROP DATABASE used")
        connection.execute("DROP DATABASE used WITH (FORCE)")
        wait_for_end(application)
