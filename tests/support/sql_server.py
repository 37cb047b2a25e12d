"""Runs a cluster with its SQL server and some users."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import psycopg

from tests.support.cluster import HOST, ROOT, LocalCluster, free_ports, running_cluster
from tests.support.processes import die_with_parent
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.protocol import ids

PASSWORD = "pa\u00adssw\u00f6rd \u2168"  # SASLprep drops the soft hyphen, and turns the numeral into IX
_REFUSAL = re.compile(r"WARNING txstore.(pgwire (a connection from|\d+ more refusals)|tls )")
_CREATE_USERS = f"""
from django.contrib.auth.models import Group, User
for name, groups in {{"reader": ["readers"], "writer": ["writers"], "guessed": ["readers"], "nobody": []}}.items():
    User.objects.create_user(name, password={PASSWORD!a}).groups.set(Group.objects.filter(name__in=groups))
"""


class SqlServer:
    """`variables` are added to its environment."""

    def __init__(self, cluster: LocalCluster, **variables: str) -> None:
        self.cluster = cluster
        self.web = WebServer(cluster)
        (self.port,) = free_ports(1)
        self.log = cluster.directory / "logs" / f"sql{self.port}"
        self._variables = {"TXSTORE_HOME": str(cluster.directory), "TXSTORE_SQL_PORT": str(self.port), **variables}
        self._variables.setdefault("TXSTORE_SERVERS", f"postgresql://{HOST}:{self.port}")

    def __enter__(self) -> SqlServer:
        self.web.prepare()
        with self.log.open("ab") as log:
            command = [*die_with_parent(), sys.executable, "-m", "txstore.server.pgwire"]
            environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.support.server_settings"} | self._variables
            self.process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log)
        eventually(lambda: self._is_up() or self.process.poll() is not None)
        assert self.process.poll() is None, self.log.read_text()
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT_S)
        assert self.unexpected_log_lines() == []
        assert "because of a bug" not in "".join(log.read_text() for log in self.cluster.directory.glob("nodes/n*/log"))

    def unexpected_log_lines(self) -> list[str]:
        """Returns all lines but those about refused connections. The server logs nothing else but its bugs."""
        return [line for line in self.log.read_text().splitlines() if not _REFUSAL.search(line)]

    def _is_up(self) -> bool:
        with contextlib.suppress(psycopg.OperationalError), self.connect():
            return True
        return False

    def options(self, user: str = "admin") -> dict[str, Any]:
        password = self.web.password if user == "admin" else PASSWORD
        return {"host": HOST, "port": self.port, "user": user, "password": password, "dbname": "txstore"}

    def connect(self, user: str = "admin", **options: Any) -> psycopg.Connection[Any]:
        return psycopg.connect(**{**self.options(user), "autocommit": True, **options})

    def connect_avoiding(self, node: int) -> psycopg.Connection[Any]:
        """Returns a connection whose session lives in another node, and so outlasts this one."""
        with ExitStack() as unwanted:
            while True:
                connection = self.connect()
                connection.execute("NOTIFY nobody")
                ((txn,),) = connection.execute("SHOW txstore.last_transaction")
                if ids.node_of(ids.from_text(txn)) != node:
                    return connection
                unwanted.enter_context(connection)  # it stays open, so that this node fills up

    def environment(self) -> dict[str, str]:
        """Returns the variables with which PostgreSQL's programs connect."""
        names = {"host": "PGHOST", "port": "PGPORT", "user": "PGUSER", "password": "PGPASSWORD", "dbname": "PGDATABASE"}
        return {**os.environ, **{names[name]: str(value) for name, value in self.options().items()}}

    def pids(self) -> list[int]:
        """Returns the processes that hold connections and sessions: this server, and the nodes."""
        return [self.process.pid, *[node.pid for node in self.cluster.processes.values()]]

    def resident_mb(self) -> int:
        return sum(psutil.Process(pid).memory_info().rss for pid in self.pids()) >> 20

    def descriptors(self) -> int:
        return psutil.Process(self.process.pid).num_fds()

    def shell(self, code: str) -> None:
        self.web.manage("shell", "--verbosity", "0", "-c", code)

    def add_users(self) -> None:
        self.shell(_CREATE_USERS)


@contextlib.contextmanager
def serve_sql(directory: Path, **topology: Any) -> Iterator[SqlServer]:
    with running_cluster(directory, **topology) as cluster, SqlServer(cluster) as server:
        yield server
