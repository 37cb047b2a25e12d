"""`manage.py join TOKEN` makes this host a member of the cluster that issued the token, and runs."""

import os
import time
from dataclasses import replace
from typing import Any

from django.core.management.base import CommandParser

from monitoring.server.hosts import setup
from monitoring.server.hosts.rpc import AgentError
from monitoring.server.hosts.tokens import JoinToken
from monitoring.server.launcher import up
from monitoring.server.management.host_command import TOKEN_VARIABLE, HostCommand, creating
from monitoring.server.operations.subcommands import node_number
from txstore.config.data_dir import DataDir, Host

RETRY_INTERVAL_S = 1.0


class Command(HostCommand):
    """Sets up this host with what the agent of a member sends. HostCommand then starts it."""

    help = "Join the cluster that issued the token, and run this host's programs."

    def add_arguments(self, parser: CommandParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("token", nargs="?", help=f"from `init` or `cluster join-token` (default: {TOKEN_VARIABLE})")
        parser.add_argument("--replace", type=node_number, default=0, help="a node of the host that it replaces: n2")
        parser.add_argument("--timeout", type=float, default=120.0, help="seconds to wait for the cluster (120)")

    def set_up(self, data_dir: DataDir, **options: Any) -> None:
        token = JoinToken.parse(options["token"] or os.environ.get(TOKEN_VARIABLE, ""))
        address = options["address"] or setup.own_address(token.agent)
        host = up.new_host(os.environ, address, options["name"], options["nodes"], options["zone"])
        up.install_postgres()  # This comes first, before the cluster expects this host.
        response = self._request(token, replace(host, replaces=options["replace"]), options["timeout"])
        with creating(data_dir):
            setup.create(data_dir, response)
        replaces = f", and replaces n{response.host.replaces}" if response.host.replaces else ""
        self.stdout.write(f"This host joins as {response.host.node_names} at {host.address}{replaces}.")

    def _request(self, token: JoinToken, host: Host, timeout_s: float) -> setup.JoinResponse:
        """Asks the other host to admit this one, with retries, because that host may still be starting."""
        deadline = time.monotonic() + timeout_s
        has_waited = False
        while True:
            try:
                return setup.request_join(token, host)
            except AgentError as error:
                if not error.is_retryable or time.monotonic() >= deadline:
                    raise
                if not has_waited:
                    self.stderr.write(f"{error} Trying again for {timeout_s:g} s.")
                has_waited = True
            time.sleep(RETRY_INTERVAL_S)
