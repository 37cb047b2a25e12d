"""Move a group's replica to another node, and wait until that is done. Example: `move-replica s1 n2 n4`."""

import getpass
from argparse import ArgumentParser
from typing import Any

from rich.console import Console

from monitoring.server.models import Via
from monitoring.server.operations import audit, progress
from monitoring.server.operations.subcommands import node_number
from txstore.protocol.ids import node_name
from txstore.protocol.placement import GroupPlacement


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("group", help="the group, such as s1 or c2")
    parser.add_argument("source", type=node_number, help="the node that gives up its replica, such as n2")
    parser.add_argument("target", type=node_number, help="the node that gets one, such as n4")
    progress.add_arguments(parser)


def run(console: Console, group: str, source: int, target: int, no_wait: bool, timeout: float, **_: Any) -> None:
    def has_moved(placement: GroupPlacement | None) -> bool:
        return placement is not None and target in placement.voters and source not in placement.voters

    audit.move_replica(group, source, target, getpass.getuser(), Via.COMMAND, min(timeout, progress.COMMAND_TIMEOUT_S))
    if no_wait:
        console.print(f"The move of {group} is ordered.")
        return
    progress.wait_for_group(console, group, has_moved, timeout)
    console.print(f"{group} has moved from {node_name(source)} to {node_name(target)}.")
