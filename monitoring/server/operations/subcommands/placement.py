"""Show which nodes hold which shards, with their sizes and loads, and the balancer's moves."""

from argparse import ArgumentParser
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from monitoring.pages.charts import format_bytes
from monitoring.server import store
from monitoring.server.operations import placement, progress
from txstore.protocol.ids import node_name
from txstore.protocol.placement import PlacementView

ENDED_MOVES_SHOWN = 10


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--wait", action="store_true", help="first wait until the balancer has no next move")
    parser.add_argument("--timeout", type=float, default=600.0, help="seconds to wait for that (600)")


def run(console: Console, wait: bool, timeout: float, **_: Any) -> None:
    if wait:
        progress.wait_for_placement(console, lambda view: "" if view.is_settled else placement.summary(view), timeout)
    view = store.cluster().placement(min(timeout, progress.COMMAND_TIMEOUT_S))
    console.print(_nodes(view), _groups(view))
    if view.moves:
        console.print(_moves(view))
    console.print(placement.summary(view))
    for obstacle in view.obstacles:
        console.print(f"{obstacle.group}: {obstacle.message}", style="yellow", markup=False, soft_wrap=True)


def _nodes(view: PlacementView) -> Table:
    table = _table("Nodes", "node", "zone", "host", "is", "replicas", "leads", "data", "free")
    for node in view.nodes:
        place = escape(node.zone or "-"), escape(node.host or "-")
        sizes = format_bytes(node.used_bytes), "-" if node.free_bytes is None else format_bytes(node.free_bytes)
        table.add_row(node_name(node.node), *place, node.state, str(node.replicas), str(node.leaders), *sizes)
    return table


def _groups(view: PlacementView) -> Table:
    table = _table("Groups", "group", "slots", "leader", "voters", "size", "requests/s")
    for group in view.groups:
        if group.is_retired:
            slots = "retired"
        else:
            slots = "{}-{}".format(*group.slots) if group.slots else "-"
        leader = node_name(group.leader) if group.leader else "[red]none"
        voters = " ".join(map(node_name, group.voters))
        load = f"[yellow]{group.load} (hot)" if group.is_hot else str(group.load)
        table.add_row(group.group, slots, leader, voters, format_bytes(group.used_bytes), load)
    return table


def _moves(view: PlacementView) -> Table:
    table = _table("Moves", "move", "reason", "progress")
    # The running moves come first in the view, and then the ended ones, newest first.
    for move in view.moves[: len(placement.running(view)) + ENDED_MOVES_SHOWN]:
        table.add_row(placement.title(move), escape(move.reason), escape(placement.progress(move)))
    return table


def _table(title: str, *columns: str) -> Table:
    return Table(*columns, title=title, title_justify="left")
