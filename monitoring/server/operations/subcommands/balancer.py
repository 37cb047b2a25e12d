"""Show or change the balancer's settings, or pause it. Examples: `balancer --replicas 5`, `balancer --pause`."""

import getpass
from argparse import ArgumentParser
from typing import Any

from rich.console import Console
from rich.table import Table

from monitoring.server import store
from monitoring.server.models import Via
from monitoring.server.operations import audit, placement


def add_arguments(parser: ArgumentParser) -> None:
    switch = parser.add_mutually_exclusive_group()
    explanation = "Finish the running moves, and then follow only the orders of operators."
    switch.add_argument("--pause", dest="is_paused", action="store_const", const=True, help=explanation)
    switch.add_argument("--resume", dest="is_paused", action="store_const", const=False, help="End a pause.")
    for name, explanation in placement.SETTINGS.items():
        parser.add_argument(_option(name), type=int, metavar="N", help=explanation)
    parser.add_argument("--timeout", type=float, default=10.0, help="seconds to wait for an answer (10)")


def run(console: Console, timeout: float, **options: Any) -> None:
    if changes := {name: options[name] for name in ("is_paused", *placement.SETTINGS) if options[name] is not None}:
        view = audit.configure_balancer(changes, getpass.getuser(), Via.COMMAND, timeout)
    else:
        view = store.cluster().placement(timeout)
    table = Table("setting", "value", "meaning")
    for name, explanation in placement.SETTINGS.items():
        table.add_row(_option(name), str(getattr(view.settings, name)), explanation)
    console.print(table, placement.summary(view))


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"
