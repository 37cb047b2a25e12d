"""Cancel the removal of a node, or the move or split of a group. Examples: `cancel n2`, `cancel s1`."""

import getpass
import re
from argparse import ArgumentParser
from typing import Any

from rich.console import Console

from monitoring.server.models import Via
from monitoring.server.operations import audit, progress
from txstore.protocol.ids import node_name


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("subject", metavar="NODE|GROUP", help="the node, such as n2, or the group, such as s1")


def run(console: Console, subject: str, **_: Any) -> None:
    if match := re.fullmatch(r"n?([0-9]{1,9})", subject):
        node = int(match[1])
        audit.cancel_removal(node, getpass.getuser(), Via.COMMAND, progress.COMMAND_TIMEOUT_S)
        console.print(f"{node_name(node)} stays a member.")
    else:
        audit.cancel_move(subject, getpass.getuser(), Via.COMMAND, progress.COMMAND_TIMEOUT_S)
        console.print(f"The move or split of {subject} is cancelled.")
