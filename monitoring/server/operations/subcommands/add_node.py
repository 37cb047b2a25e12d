"""Add a node that has asked to join, and wait until it serves. Example: `add-node n4`."""

import getpass
from argparse import ArgumentParser
from typing import Any

from rich.console import Console

from monitoring.server.models import Via
from monitoring.server.operations import audit, members, progress
from monitoring.server.operations.subcommands import node_number
from txstore.protocol.ids import node_name


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("node", type=node_number, help="the node, such as n4")
    progress.add_arguments(parser)


def run(console: Console, node: int, no_wait: bool, timeout: float, **_: Any) -> None:
    audit.add_node(node, getpass.getuser(), Via.COMMAND, min(timeout, progress.COMMAND_TIMEOUT_S))
    name = node_name(node)
    if no_wait:
        console.print(f"{name} was added.")
        return
    progress.wait(console, lambda status: members.joining_progress(status, node), timeout)
    message = "is a member and serves. The balancer gives it its share of the replicas."
    console.print(f"{name} {message}", soft_wrap=True)
