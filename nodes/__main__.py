"""`python -m nodes serve`: one node, until SIGTERM. `python -m nodes check`: does the node of this configuration serve?

Both take the configuration from `--config FILE`, or without it from the environment. `check` asks the node at the
address that others find it at, prints one line and ends with 0 if it takes part in a founded cluster, else with 1.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from nodes import compiled
from nodes.runtime.config import Config, ConfigError, from_environment, load
from nodes.version import VERSION

CHECK_S = 3.0
NICENESS = 3  # of a node: beside others that want the same processor it gets half as much as they


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m nodes", description="A node of txstore.")
    parser.add_argument("--version", action="version", version=f"txstore {VERSION}")
    commands = parser.add_subparsers(dest="command", required=True)
    for name, words in (("serve", "run one node in the foreground"), ("check", "ask a running node whether it serves")):
        command = commands.add_parser(name, help=words)
        command.add_argument("--config", type=Path, help="the node's config.toml (default: the environment)")
    commands.choices["serve"].add_argument("--pid-file", type=Path, help="to hold this process's id while it runs")
    arguments = parser.parse_args()
    try:
        config = load(arguments.config) if arguments.config else from_environment(os.environ)
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    if arguments.command == "check":
        return check(config)
    with named_in(arguments.pid_file) if arguments.pid_file else nullcontext():
        return serve(config)


@contextmanager
def named_in(pid_file: Path) -> Iterator[None]:
    """The file has this process's id meanwhile, unless another process has written its own."""
    own = f"{os.getpid()}\n"
    pid_file.write_text(own)
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            if pid_file.read_text() == own:
                pid_file.unlink()


def serve(config: Config) -> int:
    """Run the node; the exit status."""
    from nodes.network import listener
    from nodes.runtime import process

    logging.basicConfig(level=logging.INFO, stream=sys.stderr, format="%(asctime)s %(levelname)s %(message)s")
    code = "compiled" if compiled.is_running() else "interpreted"
    logging.info("n%d runs %s code of txstore %s", config.node, code, VERSION)
    _interrupt_nobody()
    listener.allow_most_descriptors()
    return process.serve(config)


def _interrupt_nobody() -> None:
    """On a busy machine: when something comes for this node, whoever has the processor goes on; what comes meanwhile is
    carried out in one turn, with one sync. And a web server, whose threads wait for one lock, goes a little before.
    Measured on two processors with three nodes, a web server and 16 clients: a transfer takes 8 % less of the nodes'
    CPU, and 4 % more of them are done with NICENESS; through the native client as many."""
    with suppress(OSError):  # a container may forbid this, and the next
        os.nice(NICENESS)
    if hasattr(os, "SCHED_BATCH"):
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def check(config: Config) -> int:
    """Ask the node, without loading what a node is made of: this is run every few seconds."""
    from nodes.client import Cluster
    from nodes.errors import StoreError
    from nodes.wire.credentials import CLIENT

    host, port = config.nodes[config.node]
    secret = config.secrets()[CLIENT]
    try:
        with Cluster.connect(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", secret=secret) as cluster:
            status = cluster.status(wide=False, timeout=CHECK_S)
    except StoreError as error:
        print(f"n{config.node} does not serve: {error}")
        return 1
    led = sum(group["leader"] == config.node for group in status["groups"])
    print(f"n{status['node']} {'leads' if status['ready'] else 'waits to be founded with'} {led} groups")
    return 0 if status["ready"] and status["node"] == config.node else 1


if __name__ == "__main__":
    sys.exit(main())
