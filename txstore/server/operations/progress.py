"""Waits until a node has joined or left, and shows the progress. The cluster continues if the wait is interrupted."""

import time
from argparse import ArgumentParser
from collections.abc import Callable

from django.core.management.base import CommandError
from rich.console import Console

from txstore.errors import StoreError
from txstore.server import store
from txstore.server.config.data_dir import MANAGE
from txstore.server.operations.members import ClusterStatus

COMMAND_TIMEOUT_S, STATUS_TIMEOUT_S, POLL_INTERVAL_S = 10.0, 3.0, 0.5
INTERRUPTED = 130
CONTINUES_HINT = f"The cluster continues by itself; `{MANAGE} cluster members` shows the progress."


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("--no-wait", action="store_true", help="return once the cluster has recorded the command")
    parser.add_argument("--timeout", type=float, default=600.0, help="seconds to wait until it is done (600)")


def wait(console: Console, pending: Callable[[ClusterStatus], str], timeout: float) -> None:
    """Waits until `pending` returns "". Raises CommandError after `timeout` seconds or at Ctrl-C."""
    deadline, previous = time.monotonic() + timeout, ""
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


def _poll(pending: Callable[[ClusterStatus], str]) -> str:
    try:
        return pending(store.cluster().status(wide=True, timeout=STATUS_TIMEOUT_S))
    except StoreError as error:
        return str(error)
