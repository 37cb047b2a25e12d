"""`manage.py init` creates a cluster on its first host, prints the command with which others join, and runs."""

import os
from pathlib import Path
from typing import Any

from django.core.management.base import CommandParser

from monitoring.server.backups import configured
from monitoring.server.hosts import setup, tokens
from monitoring.server.launcher import up
from monitoring.server.management.host_command import HostCommand, creating
from txstore.config import shared_settings
from txstore.config.data_dir import DataDir, DataDirError
from txstore.config.environment import with_secret_files


class Command(HostCommand):
    """Sets up the first host of a new cluster. HostCommand then starts it."""

    help = "Create a cluster for several hosts on this one, print the command for the others, and run it."

    def add_arguments(self, parser: CommandParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("--authority", type=Path, help="a PEM file with the key and certificate of your own CA")

    def set_up(self, data_dir: DataDir, **options: Any) -> None:
        address: str = options["address"]
        authority: Path | None = options["authority"]
        if not address:
            raise DataDirError("--address is missing: give the name or IP address at which other hosts reach this one.")
        host = up.new_host(os.environ, address, options["name"], options["nodes"], options["zone"])
        topology = up.topology_of_hosts(os.environ)
        variables = shared_settings.of(with_secret_files(os.environ))
        ca = setup.read_authority(authority) if authority else ""
        configured.check()
        up.install_postgres()
        with creating(data_dir):
            setup.create_first(data_dir, host, topology, variables, ca)
            self.stdout.write(
                f"Created a cluster, with this host as {host.node_names}. It needs {topology.replicas} hosts."
            )
            self.stdout.write(tokens.instructions(tokens.issue(data_dir)))
