"""Replace a node, dead or alive, with another member, and wait until it is gone. Example: `replace-node n2 n4`."""

import getpass
from argparse import ArgumentParser
from typing import Any

from rich.console import Console

from monitoring.server.models import Via
from monitoring.server.operations import audit, progress
from monitoring.server.operations.subcommands import node_number
from monitoring.server.operations.subcommands.remove_node import report_leaving


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("node", type=node_number, help="the node that leaves, such as n2")
    parser.add_argument("successor", type=node_number, help="a member that takes its place, such as n4")
    progress.add_arguments(parser)


def run(console: Console, node: int, successor: int, no_wait: bool, timeout: float, **_: Any) -> None:
    nodes = audit.replace_node(
        node, successor, getpass.getuser(), Via.COMMAND, min(timeout, progress.COMMAND_TIMEOUT_S)
    )
    report_leaving(console, nodes, node, no_wait, timeout)
