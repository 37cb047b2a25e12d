"""Split a shard into two, and wait until that is done. Shards never merge again. Example: `split s1`."""

import getpass
from argparse import ArgumentParser
from typing import Any

from rich.console import Console

from monitoring.server.models import Via
from monitoring.server.operations import audit, progress
from txstore.protocol.placement import GroupPlacement


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("shard", help="the shard, such as s1")
    progress.add_arguments(parser)


def run(console: Console, shard: str, no_wait: bool, timeout: float, **_: Any) -> None:
    audit.split_shard(shard, getpass.getuser(), Via.COMMAND, min(timeout, progress.COMMAND_TIMEOUT_S))
    if no_wait:
        console.print(f"The split of {shard} is ordered.")
        return
    progress.wait_for_group(console, shard, _has_split, timeout)
    console.print(f"{shard} has split.")


def _has_split(group: GroupPlacement | None) -> bool:
    """Returns whether the shard has split. It is then retired, and is later deleted, which gives None."""
    return group is None or group.is_retired
