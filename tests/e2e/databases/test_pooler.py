"""Tests `distributed_atomic` and `distributed_snapshot` behind PgBouncer in transaction mode."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress

import psycopg
import pytest

from tests.e2e.databases import atomic_cases, atomic_effects, atomic_failures, atomic_locks
from tests.e2e.databases.atomic_testbed import AtomicTestbed
from tests.support.cluster import ROOT, LocalCluster, free_ports
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.system

# With `server_round_robin`, a client's next transaction gets another session whenever the pool has one.
CONFIG = """[databases]
{databases}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
server_round_robin = 1
min_pool_size = 4
ignore_startup_parameters = options
log_connections = 0
log_disconnections = 0
"""


@pytest.fixture(scope="module")
def testbed(local_cluster: LocalCluster) -> Iterator[AtomicTestbed]:
    with AtomicTestbed(local_cluster) as testbed:
        yield testbed


@pytest.fixture(scope="module")
def pooled(testbed: AtomicTestbed) -> Iterator[dict[str, str]]:
    """Yields the address of each database at the pooler."""
    port = free_ports(1)[0]
    databases = "\n".join(
        f"{alias} = {server.address}\n{alias}_small = {server.address} pool_size=2 min_pool_size=0"
        for alias, server in testbed.servers.items()
    )
    config = testbed.servers["left"].directory / "pgbouncer.ini"
    config.write_text(CONFIG.format(databases=databases, port=port))
    addresses = {alias: f"host=127.0.0.1 port={port} user=postgres dbname={alias}" for alias in testbed.servers}

    def has_several_sessions(address: str) -> bool:
        with suppress(psycopg.OperationalError), psycopg.connect(address, autocommit=True) as client:
            # PgBouncer fills a pool only if it happens to look while a client is there. This forces a second session.
            with psycopg.connect(address) as busy:
                busy.execute("SELECT 1")
                client.execute("SELECT 1")
            return len({client.execute("SELECT pg_backend_pid()").fetchone() for _ in range(2)}) == 2
        return False

    with subprocess.Popen(["/usr/sbin/pgbouncer", "--user=nobody", config]) as pooler:
        try:
            eventually(lambda: all(map(has_several_sessions, addresses.values())), "full pools")
            yield addresses
        finally:
            pooler.kill()


@pytest.mark.parametrize(
    "case",
    [
        atomic_cases.all_take_part,
        atomic_cases.a_snapshot_shows_each_move_in_all_databases_or_in_none,
        atomic_failures.an_interrupted_snapshot_leaves_no_lock,
        atomic_effects.a_lock_lasts_until_the_other_database_has_committed,
        atomic_locks.two_databases_guard_each_other,
    ],
)
def test_each_case_passes_and_leaves_no_lock_in_the_pool(testbed: AtomicTestbed, pooled: dict[str, str], case) -> None:
    assert_passes(testbed, pooled, case)


def test_a_full_pool_does_not_stop_a_commit(testbed: AtomicTestbed, pooled: dict[str, str]) -> None:
    small = {alias: f"{address}_small" for alias, address in pooled.items()}
    assert_passes(testbed, small, atomic_locks.more_threads_than_sessions_all_commit)


def assert_passes(testbed: AtomicTestbed, pooled: dict[str, str], case) -> None:
    settings = json.dumps(testbed.settings() | {"databases": pooled})
    command = [sys.executable, "-m", case.__module__, case.__name__, settings]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stdout) == (0, ""), done.stdout + done.stderr
    for alias in pooled:
        assert testbed.query(alias, "SELECT pid FROM pg_locks WHERE locktype = 'advisory'") == []
