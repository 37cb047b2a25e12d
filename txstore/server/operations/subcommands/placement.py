"""Show which nodes hold which shards, with their sizes and loads, and the balancer's moves."""

from argparse import ArgumentParser
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from monitoring.pages.charts import format_bytes
from txstore.protocol.ids import node_name
from txstore.protocol.placement import PlacementView
from txstore.server import store
from txstore.server.operations import placement, progress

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
    for each in view.nodes:
        place = escape(each.zone or "-"), escape(each.host or "-")
        sizes = format_bytes(each.used_bytes), "-" if each.free_bytes is None else format_bytes(each.free_bytes)
        table.add_row(node_name(each.node), *place, each.state, str(each.replicas), str(each.leaders), *sizes)
    return table


def _groups(view: PlacementView) -> Table:
    table = _table("Groups", "group", "slots", "leader", "voters", "size", "requests/s")
    for each in view.groups:
        slots = "retired" if each.is_retired else "{}-{}".format(*each.slots) if each.slots else "-"
        leader = node_name(each.leader) if each.leader else "[red]none"
        voters = " ".join(map(node_name, each.voters))
        load = f"[yellow]{each.load} (hot)" if each.is_hot else str(each.load)
        table.add_row(each.group, slots, leader, voters, format_bytes(each.used_bytes), load)
    return table


def _moves(view: PlacementView) -> Table:
    table = _table("Moves", "move", "reason", "progress")
    for move in view.moves[: len(placement.running(view)) + ENDED_MOVES_SHOWN]:
        table.add_row(placement.title(move), escape(move.reason), escape(placement.progress(move)))
    return table


def _table(title: str, *columns: str) -> Table:
    return Table(*columns, title=title, title_justify="left")
