"""`manage.py demo` runs a bank on the cluster, kills a node under load, and proves that no money was lost."""

from __future__ import annotations

import fcntl
import sys
import time
from argparse import ArgumentTypeError
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from rich.console import Console

from monitoring.server.demo.runner import DemoOptions, DemoRunner
from monitoring.server.demo.screen import Screen
from txstore.client import Cluster
from txstore.config.data_dir import UP, DataDir, DataDirError
from txstore.errors import StoreError

READY_S = 30.0
INTERRUPTED = 130


class Command(BaseCommand):
    """Runs the demo (monitoring/server/demo/). The exit status is 1 if the proof fails, and 2 if it cannot start."""

    help = (
        "Load a bank into tables of its own (demo_accounts, demo_ledger) of the running cluster, move money, kill one"
        " node with kill -9 and prove on one snapshot that nothing was lost. Exit status 1 if the proof does not hold."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--accounts", type=_integer(2, 1_000_000), default=100_000, help="default 100000")
        parser.add_argument("--seconds", type=_integer(3, 600), default=30, help="how long transfers run; default 30")
        parser.add_argument("--clients", type=_integer(1, 256), default=16, help="threads that move money; default 16")
        parser.add_argument("--no-kill", action="store_true", help="kill no node")
        parser.add_argument("--yes", action="store_true", help="do not ask before a node is killed")

    def handle(self, *, accounts: int, seconds: int, clients: int, no_kill: bool, yes: bool, **_: Any) -> None:
        data_dir = DataDir.from_env()
        screen = Screen(Console(file=sys.stdout))
        try:
            with _demo_lock(data_dir), _connected(data_dir, clients) as cluster:
                kills = not no_kill and (yes or _confirm())
                runner = DemoRunner(data_dir, cluster, screen, DemoOptions(accounts, seconds, clients, kills))
                holds = self._run_demo(runner)
        except KeyboardInterrupt:
            raise CommandError("Stopped. The next run reuses the accounts.", returncode=INTERRUPTED) from None
        if not holds:
            raise CommandError("The proof does not hold.", returncode=1)
        screen.print_line("The proof holds.")

    def _run_demo(self, demo: DemoRunner) -> bool:
        """Runs all stages, and returns whether the proof holds."""
        try:
            demo.load()
        except StoreError as error:
            raise CommandError(f"The bank could not be loaded: {error}", returncode=2) from error
        outcomes = demo.run_transfers()
        try:
            return demo.verify(outcomes)
        except (StoreError, RuntimeError) as error:
            raise CommandError(f"The proof could not be made: {error}", returncode=1) from error


def _integer(low: int, high: int) -> Callable[[str], int]:
    """Returns a type for argparse that accepts whole numbers from `low` to `high`."""

    def read(text: str) -> int:
        if not text.isascii() or not text.isdecimal() or not low <= int(text) <= high:
            raise ArgumentTypeError(f"a whole number from {low} to {high}, not {text!r}")
        return int(text)

    return read


def _confirm() -> bool:
    try:
        answer = input(f"In the middle one node is killed with kill -9; `{UP}` starts it again. Kill it? [Y/n] ")
    except EOFError:
        print("no: there is nobody to ask (--yes kills without asking).")
        return False
    return answer.strip().lower() in ("", "y", "yes")


@contextmanager
def _demo_lock(data_dir: DataDir) -> Iterator[None]:
    """Locks the demo. Raises CommandError if there is no data directory, or if another demo runs on it."""
    if not data_dir.exists():
        raise CommandError(f"There is no cluster at {data_dir.path}: start one with `{UP}`.", returncode=2)
    with (data_dir.path / "demo.lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise CommandError(f"Another demo runs on {data_dir.path}.", returncode=2) from error
        yield


@contextmanager
def _connected(data_dir: DataDir, clients: int) -> Iterator[Cluster]:
    """Yields a client once every group has a leader. Raises CommandError if that takes too long."""
    try:
        addresses = data_dir.node_addresses()
        secret = data_dir.cluster_secret()
        data_dir.topology()  # This only checks that the directory describes a cluster.
    except (OSError, DataDirError) as error:
        raise CommandError(f"{data_dir.path} is not the data directory of a cluster: {error}", returncode=2) from error
    with Cluster.connect(",".join(addresses), secret=secret, max_connections=clients + 8) as cluster:
        deadline = time.monotonic() + READY_S
        while reason := _not_ready_reason(cluster):
            if "no node answers" in reason or time.monotonic() > deadline:
                message = f"No cluster answers for {data_dir.path}: {reason}. Start it with `{UP}`."
                raise CommandError(message, returncode=2)
            time.sleep(0.2)
        yield cluster


def _not_ready_reason(cluster: Cluster) -> str:
    """Returns why the cluster cannot serve yet, or "" if every group has a leader."""
    try:
        status = cluster.status(timeout=3.0)
    except StoreError as error:
        return str(error)
    leaderless = [group["group"] for group in status["groups"] if not group["leader"]]
    return f"{', '.join(leaderless)} without a leader" if leaderless else ""
