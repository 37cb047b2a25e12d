"""`manage.py node n4` runs one more node on this data directory in the foreground. The node asks to join the
cluster."""

import os
import sys
from argparse import ArgumentTypeError
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server import store
from monitoring.server.launcher.supervisor import describe_process, is_locked
from monitoring.server.launcher.up import FIRST_NODE_PORT, MAX_PORT, STANDALONE_VARIABLES, is_free
from monitoring.server.operations import members
from monitoring.server.operations.members import Membership
from monitoring.server.operations.subcommands import node_number
from txstore.config.data_dir import MANAGE, DataDir, DataDirError, private_files, python_path_variables
from txstore.errors import StoreError

STATUS_S = 3.0
MAX_PORT_ATTEMPTS = 100


class Command(BaseCommand):
    """Writes the configuration of a joining node, and then replaces this process with that node."""

    help = (
        "Run a node that joins the cluster of `up`, in the foreground, until Ctrl-C. It asks to join, and"
        f" `{MANAGE} cluster add-node` adds it. A later `up` on this data directory starts it with the others."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("node", type=node_number, help="its name, such as n4: a number that no node ever had")
        parser.add_argument("--port", type=_port, help="the port (default: its previous one, or the next free one)")

    def handle(self, *, node: int, port: int | None, **_: Any) -> None:
        with private_files():
            self._serve(node, port)

    def _serve(self, node: int, port: int | None) -> None:
        data_dir = DataDir.from_env()
        try:
            _require_local_cluster(data_dir)
            data_dir.check_can_join(node)
            _check_not_running(data_dir, node)
            address = _address(data_dir, node, port)
            message = _next_step(node, address)
            data_dir.create_joining(node, address)
        except DataDirError as error:
            raise CommandError(str(error), returncode=2) from error
        self.stdout.write(f"n{node} listens on {address} and {message}\nCtrl-C ends it.")
        self.stdout.flush()
        files = ["--config", str(data_dir.node_config(node)), "--pid-file", str(data_dir.node_pid_file(node))]
        command = [sys.executable, "-m", "nodes", "serve", *files]
        os.execve(command[0], command, {**os.environ, **python_path_variables(os.environ)})


def _address(data_dir: DataDir, node: int, port: int | None) -> str:
    """Returns the node's address: at `port`, or else its previous one, or else at the next free port.

    Raises DataDirError if the port is taken.
    """
    previous = data_dir.joined_addresses().get(node, "")
    if not port and not previous:
        # The search begins at the port that `up` would give a node with this number.
        port = _next_free(int(os.environ.get("TXSTORE_NODE_PORT") or FIRST_NODE_PORT) + node - 1)
    address = f"127.0.0.1:{port}" if port else previous
    if not is_free(int(address.rpartition(":")[2])):
        raise DataDirError(f"{address} is taken by another program. Choose another port with --port.")
    return address


def _next_step(node: int, address: str) -> str:
    """Returns the next step for the user. Raises DataDirError if the node was removed or has another address."""
    try:
        member = members.member(store.cluster().status(wide=True, timeout=STATUS_S), node)
    except StoreError as error:
        return f"looks for the cluster, which does not answer now: {error}"
    if member is None or member.state == Membership.WAITING:
        add = f"{MANAGE} cluster add-node n{node}"
        return f"asks to join. Add it from another terminal:\n  {add}"
    if member.state == Membership.GONE:
        raise DataDirError(f"n{node} was removed from this cluster, and numbers are not reused: choose another one.")
    if member.address != address:
        raise DataDirError(f"n{node} is a member, and the others dial it at {member.address}: leave --port out.")
    return "is a member of the cluster."


def _require_local_cluster(data_dir: DataDir) -> None:
    for name in STANDALONE_VARIABLES:
        if os.environ.get(name):
            raise DataDirError(f"{name} is set, but a node joins the cluster of a data directory: unset it.")


def _check_not_running(data_dir: DataDir, node: int) -> None:
    if is_locked(data_dir.node_lock_file(node)):
        raise DataDirError(f"n{node} runs already, as {describe_process(data_dir.node_pid_file(node))}.")


def _next_free(first: int) -> int:
    """Returns the first free port, starting at `first`."""
    for port in range(first, min(first + MAX_PORT_ATTEMPTS, MAX_PORT + 1)):
        if is_free(port):
            return port
    raise DataDirError(f"No port from {first} on is free: name one with --port.")


def _port(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or not 1 <= int(text) <= MAX_PORT:
        raise ArgumentTypeError(f"a port is a number from 1 to {MAX_PORT}, not {text!r}")
    return int(text)
