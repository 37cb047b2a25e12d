"""Sets up a cluster with its servers, the users, and their tables.

All attackers may read `goods` and write `arena`, and `mineN` belongs to writer N. Only the other users use `accounts`.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.faults.soak import pss_mb
from tests.e2e.noisy_neighbor.attack import PASSWORD, READER, WRITER
from tests.e2e.noisy_neighbor.bystanders import ACCOUNTS, BALANCE
from tests.support.cluster import LocalCluster
from tests.support.processes import descendants
from tests.support.rest import ApiClient
from tests.support.sql_server import SqlServer
from tests.support.web import WebServer

READERS = 8
WRITERS = 8
ANONYMOUS_CLIENTS = 16
GOODS = 10_000
PRIVATE_ROWS = 1_200
CREATE_USERS = f"""
import json
from django.contrib.auth.models import Group, User
from knox.models import AuthToken
def token(name, group):
    user = User.objects.create_user(name, password={PASSWORD!r})
    user.groups.set([Group.objects.get(name=group)])
    return AuthToken.objects.create(user)[1]
print(json.dumps({{
    "{READER}": [token(f"user{{n}}", "readers") for n in range({READERS})],
    "{WRITER}": [token(f"user{{{READERS} + n}}", "writers") for n in range({WRITERS})],
    "others": [token("other-reader", "readers"), token("other-writer", "writers"), token("joiner", "readers")],
}}))
"""


@dataclass(frozen=True)
class Resources:
    memory_mb: float
    descriptors: int
    threads: int


class NoisyNeighborTestbed:
    """Holds everything that an attack needs. `tokens` lists the users' tokens by their rights."""

    def __init__(self, cluster: LocalCluster, web: WebServer, sql: SqlServer) -> None:
        self.sql = sql
        self.cluster = cluster
        self.web = web
        self.api = ApiClient(web.address, web.token)
        self.tokens: dict[str, list[str]] = json.loads(
            web.manage("shell", "--verbosity", "0", "-c", CREATE_USERS).splitlines()[-1]
        )

    def make_tables(self) -> None:
        self._create_table("accounts (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))")
        self._insert("accounts (id, balance)", [f"({n}, {BALANCE})" for n in range(1, ACCOUNTS + 1)])
        self._create_table("goods (id BIGINT PRIMARY KEY, kind INT NOT NULL, label TEXT NOT NULL)")
        self._insert("goods (id, kind, label)", [f"({n}, {n % 97}, '{str(n) * 60}')" for n in range(GOODS)])
        for table in self.writable():
            self._create_table(f"{table} (id BIGINT PRIMARY KEY, v BIGINT NOT NULL, t TEXT NOT NULL DEFAULT '')")
            self._insert(f"{table} (id, v)", [f"({n}, 0)" for n in range(PRIVATE_ROWS)])

    def writable(self) -> list[str]:
        """Returns the tables that attackers write."""
        return ["arena", *(f"mine{number}" for number in range(READERS, READERS + WRITERS))]

    def _create_table(self, definition: str) -> None:
        response = self.api.transact((f"CREATE TABLE {definition}", []))
        assert response.status == 200, response

    def _insert(self, columns: str, rows: list[str], batch_size: int = 300) -> None:
        for first in range(0, len(rows), batch_size):
            sql = f"INSERT INTO {columns} VALUES {', '.join(rows[first : first + batch_size])}"
            response = self.api.transact((sql, []))
            assert response.status == 200, response

    # -- what an attack may have changed

    def leaders(self) -> dict[str, tuple[int, Any]]:
        """Returns each group's epoch and leader, which only an election changes."""
        return {group["group"]: (group["epoch"], group["leader"]) for group in self._cluster()["groups"]}

    def _cluster(self) -> dict[str, Any]:
        response = self.api.request("GET", "/api/v1/cluster")
        assert response.status == 200, response
        body: dict[str, Any] = response.body
        return body

    def resources(self) -> dict[str, Resources]:
        """Measures each node with its workers, and the web server with its worker."""
        pids = {node: self.cluster.processes[node].pid for node in self.cluster.node_ids}
        nodes = {f"n{node}": [pid, *descendants(pid)] for node, pid in pids.items()}
        return {name: resources(pids) for name, pids in {**nodes, "web": self.web.pids()}.items()}

    def leftovers(self) -> list[str]:
        """Describes the attackers' remaining transactions and locks. The other users may still be working."""
        live = self._cluster()["requests"]["live"]
        message = [f"{live} transactions under way"] if live > len(self.tokens["others"]) else []
        for table in self.writable():
            locked = self.api.transact((f"SELECT id FROM {table} WHERE v < 0 FOR UPDATE NOWAIT", []))
            if locked.status != 200:
                message.append(f"{table} is locked ({locked.body.get('detail')})")
        return message

    def balance_drift(self) -> int:
        """Returns the change of the total balance, which is 0 unless a transfer was only half done."""
        return int(self.api.rows("SELECT sum(balance) FROM accounts")[0][0]) - ACCOUNTS * BALANCE


def resources(pids: list[int]) -> Resources:
    """Sums the resources of those processes that still run."""
    memory = 0.0
    descriptors = 0
    threads = 0
    for pid in pids:
        with contextlib.suppress(OSError, psutil.NoSuchProcess):
            memory += pss_mb(pid)
            descriptors += psutil.Process(pid).num_fds()
            threads += psutil.Process(pid).num_threads()
    return Resources(memory, descriptors, threads)


@contextlib.contextmanager
def running_testbed(directory: Path, **constants: int) -> Iterator[NoisyNeighborTestbed]:
    """Yields a testbed on a new cluster in `directory`. `constants` override the defaults."""
    cluster = LocalCluster(directory, constants=constants)
    web = WebServer(cluster, DJANGO_SETTINGS_MODULE="txstore.settings")  # a flood of log-ins needs real hashes
    try:
        cluster.start_all()
        cluster.wait_ready()
        web.start()
        with SqlServer(cluster, DJANGO_SETTINGS_MODULE="txstore.settings") as sql:
            testbed = NoisyNeighborTestbed(cluster, web, sql)
            testbed.make_tables()
            yield testbed
    finally:
        web.stop()
        cluster.terminate()
