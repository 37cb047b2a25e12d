"""Waits for a change of nodes or shards, and shows the progress. The cluster continues if the wait is interrupted."""

import time
from argparse import ArgumentParser
from collections.abc import Callable

from django.core.management.base import CommandError
from rich.console import Console

from monitoring.server import store
from monitoring.server.operations import placement
from monitoring.server.operations.members import ClusterStatus
from txstore.config.data_dir import MANAGE
from txstore.errors import StoreError
from txstore.protocol.placement import GroupMoveState, GroupPlacement, PlacementView

COMMAND_TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.5
INTERRUPTED = 130
CONTINUES_HINT = f"The cluster continues by itself; `{MANAGE} cluster placement` shows the progress."


def add_arguments(parser: ArgumentParser) -> None:
    """Adds the options of every subcommand that waits."""
    parser.add_argument("--no-wait", action="store_true", help="return once the cluster has recorded the command")
    parser.add_argument("--timeout", type=float, default=600.0, help="seconds to wait until it is done (600)")


def wait(console: Console, pending: Callable[[ClusterStatus], str], timeout: float) -> None:
    """Polls the cluster's status until `pending` returns "". Until then, its result says what is missing, and is shown.

    Raises CommandError after `timeout` seconds or at Ctrl-C.
    """
    _wait(console, lambda: pending(store.cluster().status(wide=True, timeout=STATUS_TIMEOUT_S)), timeout)


def wait_for_placement(console: Console, pending: Callable[[PlacementView], str], timeout: float) -> None:
    """Works like `wait`, but polls the balancer's view."""
    _wait(console, lambda: pending(store.cluster().placement(STATUS_TIMEOUT_S)), timeout)


def wait_for_group(
    console: Console, name: str, is_done: Callable[[GroupPlacement | None], bool], timeout: float
) -> None:
    """Waits for the order that was just given for the group `name`. Raises CommandError if the order is cancelled.

    `is_done` gets the group, or None once it is deleted. It judges by the group and not by the move, because the view
    keeps only a few moves that have ended.
    """

    def pending(view: PlacementView) -> str:
        if is_done(next((group for group in view.groups if group.group == name), None)):
            return ""
        # The view lists running moves first, and then the newest, so this is the group's latest move.
        move = next((move for move in view.moves if move.group == name), None)
        message = f"{placement.title(move)}: {placement.progress(move)}" if move else f"waiting for {name}"
        if move and move.state == GroupMoveState.CANCELLED:
            raise CommandError(message)
        return message

    wait_for_placement(console, pending, timeout)


def _wait(console: Console, pending: Callable[[], str], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    previous = ""
    try:
        with console.status("waiting for the cluster") as line:
            while message := _poll(pending):
                if message != previous:
                    line.update(message)
                    if not console.is_terminal:
                        console.print(message, soft_wrap=True)
                previous = message
                if time.monotonic() >= deadline:
                    raise CommandError(f"Not done after {timeout:g} s: {message}. {CONTINUES_HINT}")
                time.sleep(POLL_INTERVAL_S)
    except KeyboardInterrupt:
        raise CommandError(f"No longer waiting. {CONTINUES_HINT}", returncode=INTERRUPTED) from None


def _poll(pending: Callable[[], str]) -> str:
    """Returns what is still missing. An error of the store is only shown, and the wait goes on."""
    try:
        return pending()
    except StoreError as error:
        return str(error)
