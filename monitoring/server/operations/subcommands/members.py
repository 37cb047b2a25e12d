"""Show the state of each node, and the voters and learners of each group."""

from argparse import ArgumentParser
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from monitoring.server import store
from monitoring.server.operations import members
from monitoring.server.operations.members import ClusterStatus, Membership
from txstore.protocol.ids import node_name

TOLERANT_VOTERS = 3  # A group needs this many voters to survive the loss of one.


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--timeout", type=float, default=10.0, help="seconds to wait for an answer (10)")


def run(console: Console, timeout: float, **_: Any) -> None:
    status = store.cluster().status(wide=True, timeout=timeout)
    console.print(_nodes(status), _groups(status))
    if any(len(group["members"]) < TOLERANT_VOTERS for group in status["groups"]):
        console.print(f"[yellow]The cluster tolerates no failure until each group has {TOLERANT_VOTERS} voters.")


def _nodes(status: ClusterStatus) -> Table:
    table = Table("node", "is", "address", "answers", "groups", title="Nodes", title_justify="left")
    for node in members.members(status):
        if node.state == Membership.GONE:
            answers = "-"
        else:
            answers = "[green]yes" if node.up else "[red]no"
        table.add_row(node.name, node.state_text, escape(node.address) or "-", answers, str(len(node.groups) or "-"))
    return table


def _groups(status: ClusterStatus) -> Table:
    table = Table("group", "leader", "voters", "learners", title="Groups", title_justify="left")
    for group in status["groups"]:
        leader = node_name(group["leader"]) if group["leader"] else "[red]none"
        table.add_row(group["group"], leader, _names(group["members"]), _names(group["learners"]))
    return table


def _names(nodes: list[int]) -> str:
    return " ".join(map(node_name, nodes)) or "-"
