"""Gives Django's tests a cluster of their own, because a cluster has only one database."""

from __future__ import annotations

import atexit
import os
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db.backends.postgresql import creation

from txstore.config.home import Home, module_search

SHAPE = {"TXSTORE_NODES": "1", "TXSTORE_REPLICAS": "1", "TXSTORE_SHARDS": "2", "TXSTORE_METRICS_PORT": "0"}
PORTS = ("TXSTORE_SQL_PORT", "TXSTORE_WEB_PORT", "TXSTORE_NODE_PORT")
# The test cluster must not inherit the application's database, broker or cluster.
_INHERITED = ("PATH", "HOME", "LANG", "PYTHONPATH", "TXSTORE_POSTGRES")
_CONNECTION = ("HOST", "PORT", "USER", "PASSWORD", "OPTIONS")
_OF_DJANGO = ("server_side_binding", "pool", "cursor_factory", "prepare_threshold", "isolation_level", "options")


class DatabaseCreation(creation.DatabaseCreation):
    """Runs `txstore up` in a temporary folder. That needs the server's packages. `--keepdb` keeps nothing."""

    def _get_test_db_name(self) -> str:
        return str(self.connection.settings_dict["NAME"])

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        self._cleanup, given = ExitStack(), self.connection.settings_dict
        home = Home(Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="txstore-test-")), "home"))
        atexit.register(self._cleanup.close)  # Django does not destroy the database if migrating it fails
        ports = dict(zip(PORTS, _free_ports(len(PORTS)), strict=True))
        self._start(home, ports)
        self._cleanup.callback(self._connect_to, {name: given[name] for name in _CONNECTION})
        options = {name: value for name, value in given["OPTIONS"].items() if name in _OF_DJANGO}
        values = ("127.0.0.1", ports["TXSTORE_SQL_PORT"], "admin", home.admin_password(), options)
        self._connect_to(dict(zip(_CONNECTION, values, strict=True)))
        return self._get_test_db_name()

    def _start(self, home: Home, ports: dict[str, str]) -> None:
        inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
        environment = {**inherited, **module_search(inherited), **SHAPE, **ports, "TXSTORE_HOME": str(home.path)}
        command = [sys.executable, "-u", "-m", "txstore", "up", "--with-parent"]
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self._cleanup.callback(process.communicate)
        self._cleanup.callback(process.terminate)
        said = []
        for line in process.stdout:
            said.append(line)
            if line.startswith("txstore is ready"):
                return
            if " ended with " in line:
                said.append(Path(line.rpartition(" its log is ")[2].strip()).read_text()[-2_000:])
                break
        self._cleanup.close()
        raise ImproperlyConfigured(f"The cluster for the tests did not start:\n{''.join(said[-20:])}")

    def _connect_to(self, values: dict[str, Any]) -> None:
        self.connection.close()
        self.connection.close_pool()
        settings.DATABASES[self.connection.alias].update(values)
        self.connection.settings_dict.update(values)

    def destroy_test_db(self, *args: Any, **kwargs: Any) -> None:
        super().destroy_test_db(*args, **kwargs)
        self._cleanup.close()

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        """`destroy_test_db` ends the cluster, even with `--keepdb`."""

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        self._connect_to({name: primary_settings_dict[name] for name in _CONNECTION})


def _free_ports(count: int) -> list[str]:
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [str(probe.getsockname()[1]) for probe in probes]
