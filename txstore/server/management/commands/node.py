"""`manage.py node n4` runs one more node on this home in the foreground. The node asks to join the cluster."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentTypeError
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.errors import StoreError
from txstore.server import store
from txstore.server.config.home import MANAGE, Home, HomeError, module_search, private_files
from txstore.server.launcher.supervisor import is_held, runner
from txstore.server.launcher.up import FIRST_NODE_PORT, FOR_LONE_PROGRAMS, PORT_MAX, is_free
from txstore.server.operations import members
from txstore.server.operations.members import GONE, WAITING
from txstore.server.operations.subcommands import node_number

STATUS_S = 3.0
PORTS_TRIED = 100


class Command(BaseCommand):
    help = (
        "Run a node that joins the cluster of `up`, in the foreground, until Ctrl-C. It asks to join, and"
        f" `{MANAGE} cluster add-node` adds it. A later `up` on this home starts it with the others."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("node", type=node_number, help="its name, such as n4: a number that no node ever had")
        parser.add_argument("--port", type=_port, help="the port (default: its previous one, or the next free one)")

    def handle(self, *, node: int, port: int | None, **_: Any) -> None:
        with private_files():
            self._serve(node, port)

    def _serve(self, node: int, port: int | None) -> None:
        home = Home.from_env()
        try:
            _refuse_lone(home)
            home.refuse_joining(node)
            _refuse_running(home, node)
            address = _address(home, node, port)
            words = _next(node, address)
            home.create_joining(node, address)
        except HomeError as error:
            raise CommandError(str(error), returncode=2) from error
        self.stdout.write(f"n{node} listens on {address} and {words}\nCtrl-C ends it.")
        self.stdout.flush()
        files = ["--config", str(home.node_config(node)), "--pid-file", str(home.node_pid_file(node))]
        command = [sys.executable, "-m", "nodes", "serve", *files]
        os.execve(command[0], command, {**os.environ, **module_search(os.environ)})


def _address(home: Home, node: int, port: int | None) -> str:
    """Returns the node's address. Raises HomeError if the port is taken."""
    kept = home.joined_addresses().get(node, "")
    if not port and not kept:
        port = _next_free(int(os.environ.get("TXSTORE_NODE_PORT") or FIRST_NODE_PORT) + node - 1)
    address = f"127.0.0.1:{port}" if port else kept
    if not is_free(int(address.rpartition(":")[2])):
        raise HomeError(f"{address} is taken by another program. Choose another port with --port.")
    return address


def _next(node: int, address: str) -> str:
    """Returns the next step for the user. Raises HomeError if the node was removed or has another address."""
    try:
        found = members.member(store.cluster().status(wide=True, timeout=STATUS_S), node)
    except StoreError as error:
        return f"looks for the cluster, which does not answer now: {error}"
    if found is None or found.state == WAITING:
        add = f"{MANAGE} cluster add-node n{node}"
        return f"asks to join. Add it from another terminal:\n  {add}"
    if found.state == GONE:
        raise HomeError(f"n{node} was removed from this cluster, and numbers are not reused: choose another one.")
    if found.address != address:
        raise HomeError(f"n{node} is a member, and the others dial it at {found.address}: leave --port out.")
    return "is a member of the cluster."


def _refuse_lone(home: Home) -> None:
    for name in FOR_LONE_PROGRAMS:
        if os.environ.get(name):
            raise HomeError(f"{name} is set, but a node joins the cluster of a home: unset it.")


def _refuse_running(home: Home, node: int) -> None:
    if is_held(home.node_lock_file(node)):
        raise HomeError(f"n{node} runs already, as {runner(home.node_pid_file(node))}.")


def _next_free(first: int) -> int:
    """Returns the first free port, starting at `first`."""
    for port in range(first, min(first + PORTS_TRIED, PORT_MAX + 1)):
        if is_free(port):
            return port
    raise HomeError(f"No port from {first} on is free: name one with --port.")


def _port(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or not 1 <= int(text) <= PORT_MAX:
        raise ArgumentTypeError(f"a port is a number from 1 to {PORT_MAX}, not {text!r}")
    return int(text)
