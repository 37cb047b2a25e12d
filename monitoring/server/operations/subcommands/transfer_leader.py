"""Make a node the leader of a group. Example: `transfer-leader s1 n2`. A returning preferred leader takes it back."""

import getpass
from argparse import ArgumentParser
from typing import Any

from rich.console import Console

from monitoring.server.models import Via
from monitoring.server.operations import audit
from monitoring.server.operations.subcommands import node_number


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("group", help="the group, such as s1 or c2")
    parser.add_argument("node", type=node_number, help="the node, such as n2")
    parser.add_argument("--timeout", type=float, default=10.0, help="seconds to wait for it to lead (10)")


def run(console: Console, group: str, node: int, timeout: float, **_: Any) -> None:
    result = audit.transfer_leader(group, node, getpass.getuser(), Via.COMMAND, timeout)
    console.print(f"n{result.leader} leads {result.group} in epoch {result.epoch}")
