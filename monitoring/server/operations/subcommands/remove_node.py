"""Remove a node permanently, and wait until other nodes have taken over its replicas. Example: `remove-node n2`."""

import getpass
from argparse import ArgumentParser
from functools import partial
from typing import Any

from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server import store
from monitoring.server.models import Via
from monitoring.server.operations import audit, members, progress
from monitoring.server.operations.subcommands import node_number
from txstore.protocol.ids import node_name
from txstore.protocol.placement import NodeState
from txstore.protocol.requests import NodeRemovals


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("node", type=node_number, help="the node, such as n2")
    parser.add_argument(
        "--fewer-replicas", action="store_true", help="proceed even if too few nodes remain for all replicas"
    )
    progress.add_arguments(parser)


def run(console: Console, node: int, fewer_replicas: bool, no_wait: bool, timeout: float, **_: Any) -> None:
    seconds = min(timeout, progress.COMMAND_TIMEOUT_S)
    nodes = audit.remove_node(node, fewer_replicas, getpass.getuser(), Via.COMMAND, seconds)
    report_leaving(console, nodes, node, no_wait, timeout)


def report_leaving(console: Console, nodes: NodeRemovals, node: int, no_wait: bool, timeout: float) -> None:
    """Reports the progress of a leaving node, also for `replace-node`."""
    console.print(f"{node_name(node)} {audit.describe_removal(nodes, node)}.", soft_wrap=True)
    if not no_wait and node not in nodes.removed:
        progress.wait(console, partial(_pending, node), timeout)
        message = "is gone. Its process, if it runs, ends by itself; its data can be deleted."
        console.print(f"{node_name(node)} {message}", soft_wrap=True)


def _pending(node: int, status: members.ClusterStatus) -> str:
    """Returns what the leaving node still holds, or "" if it is gone. Raises CommandError if it has been kept."""
    leaver = members.member(status, node)
    # The status may come from nodes that have not heard of the removal yet, so the balancer is asked too.
    if leaver is not None and leaver.state == members.Membership.MEMBER:
        states = {placed.node: placed.state for placed in store.cluster().placement(progress.STATUS_TIMEOUT_S).nodes}
        if states.get(node, NodeState.LEAVING) != NodeState.LEAVING:
            raise CommandError(f"The removal of {node_name(node)} was cancelled.")
    return members.leaving_progress(status, node)
