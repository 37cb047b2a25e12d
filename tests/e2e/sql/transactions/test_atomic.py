"""Tests `distributed_atomic` over `txstore.backend` and a PostgreSQL database."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import psycopg
import pytest

from tests.support import postgres
from tests.support.cluster import ROOT
from tests.support.sql_server import SqlServer
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.protocol.applications import sql_user_right

TABLE = "CREATE TABLE moves (id text PRIMARY KEY, parent text REFERENCES moves DEFERRABLE INITIALLY DEFERRED)"


@pytest.fixture(scope="module")
def billing(server: SqlServer) -> Iterator[str]:
    with server.connect() as admin:
        admin.execute("CREATE DATABASE moving")
    with postgres.server("max_prepared_transactions=8", "shared_buffers=16MB") as address:
        for each in (server.connect(dbname="moving"), psycopg.connect(address, autocommit=True)):
            with each:
                each.execute(TABLE)
        yield address


def run(server: SqlServer, billing: str, fault: str) -> str:
    cluster = {
        "nodes": server.cluster.endpoints(),
        "secret": server.cluster.application("shop", "atomic", "read", sql_user_right(1)),
    }
    config = {"port": server.port, "password": server.web.password, "billing": billing, "fault": fault, **cluster}
    command = [sys.executable, "-m", "tests.e2e.sql.transactions.atomic_writer", json.dumps(config)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    return result.stdout.strip() if result.returncode == 0 else "died" if result.returncode < 0 else result.stderr


@pytest.mark.parametrize(
    ("fault", "output", "counts"),
    [
        ("nothing", "hook", [1, 1]),
        long("default is unused", "hook", [0, 1]),
        long("default is only locked", "(1,)\nhook", [0, 1]),
        ("the lock is lost", "LockLost", [0, 0]),
        long("billing is unused", "hook", [1, 0]),
        long("the code raises", "KeyError", [0, 0]),
        ("the store refuses the commit", "IntegrityError", [0, 0]),
        long("the store is marked for rollback", "", [0, 0]),
        long("the client is used too", "RuntimeError", [0, 0]),
        long("billing is not named", "hook", [1, 0]),
        long("billing is not named, and the client is used too", "RuntimeError", [0, 0]),
        long("death before the decision", "died", [0, 0]),
        ("death after the decision", "died", [1, 1]),
    ],
)
def test_both_databases_commit_or_neither(server, billing: str, fault: str, output: str, counts) -> None:
    assert run(server, billing, fault) == output
    with psycopg.connect(billing, autocommit=True) as other, server.connect(dbname="moving") as connection:

        def is_settled() -> bool:
            return not other.execute("TABLE pg_prepared_xacts").fetchall()

        def settle() -> bool:
            run(server, billing, "recovery")
            return is_settled()

        assert is_settled() == (output != "died")
        eventually(lambda: is_settled() or settle())
        count = "SELECT count(*) FROM moves WHERE id = %s"
        assert [each.execute(count, [fault]).fetchone()[0] for each in (connection, other)] == counts


def test_the_next_holder_of_a_lock_in_the_store_sees_what_a_dead_program_has_written(server, billing: str) -> None:
    assert run(server, billing, "death with a lock") == "died"
    assert run(server, billing, "next holder") == "(1,)"


def test_the_next_holder_of_a_lock_from_before_the_block_waits_too(server, billing: str) -> None:
    assert run(server, billing, "death with the lock of a session") == "died"
    assert run(server, billing, "next holder of the lock of a session") == "(1,)"
