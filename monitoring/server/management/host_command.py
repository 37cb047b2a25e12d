"""Holds what the commands `init` and `join` share. Each sets up the data directory once, and then becomes `up`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server.hosts.rpc import AgentError
from monitoring.server.launcher import up
from txstore.config.data_dir import DataDir, DataDirError, private_files, python_path_variables

TOKEN_VARIABLE = "TXSTORE_JOIN_TOKEN"


class HostCommand(BaseCommand):
    """The base of `init` and `join`. It calls `set_up` unless the host is set up already, and then replaces itself with
    `up`.
    """

    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--address", default="", help="the name or IP address at which other hosts reach this one")
        parser.add_argument(
            "--name", action="append", default=[], help="another name for its certificate, such as a load balancer's"
        )
        parser.add_argument("--nodes", type=int, default=1, help="how many nodes it runs, on consecutive ports (1)")
        parser.add_argument("--zone", default="", help="its rack or data centre; replicas are spread over the zones")
        parser.add_argument("--no-start", action="store_true", help="only set the host up; `up` then starts it")

    def handle(self, *, no_start: bool, **options: Any) -> None:
        data_dir = DataDir.from_env()
        try:
            data_dir.require_own_or_empty()
            if data_dir.exists():
                self._check_existing(data_dir, options["address"])
            else:
                self.set_up(data_dir, **options)
        except (DataDirError, AgentError) as error:
            raise CommandError(f"{error} Nothing was changed.", returncode=2) from error
        if not no_start:
            self.stdout.flush()
            # The new process reads the new settings, and shows no token in the list of processes.
            os.environ.pop(TOKEN_VARIABLE, None)
            environment = {**os.environ, **python_path_variables(os.environ)}
            os.execve(sys.executable, [sys.executable, "-m", "txstore", "up"], environment)

    def set_up(self, data_dir: DataDir, **options: Any) -> None:
        """Creates the data directory. Raises DataDirError or AgentError before it does."""
        raise NotImplementedError

    def _check_existing(self, data_dir: DataDir, address: str) -> None:
        """Raises DataDirError unless the existing data directory is that of a host with this address, or none was
        given.
        """
        host = data_dir.host()
        if host is None or address not in ("", host.address):
            holds = f"the host {host.address}" if host else "a cluster on one machine"
            raise DataDirError(f"{data_dir.path} holds {holds}: name an empty directory in TXSTORE_HOME.")
        self.stdout.write(f"This host is set up already, as {host.node_names}, so the arguments are not used.")


@contextmanager
def creating(data_dir: DataDir) -> Iterator[None]:
    """Keeps other commands out of the new data directory, and its files private."""
    with private_files(), up.lock(data_dir):
        if data_dir.exists():
            raise DataDirError(f"Another command has just set up {data_dir.path}.")
        yield
