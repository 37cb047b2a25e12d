"""`python -m nodes serve` runs one node until SIGTERM. `python -m nodes check` tests whether that node is serving.
`python -m nodes recover` rebuilds the cluster from a stopped node (docs/how-to/lost-majority.md).

All read `--config FILE`, or else the environment. `check` contacts the node at its address in [nodes] and prints one
line. It exits with 0 if the node is part of a bootstrapped cluster, with 2 for a wrong configuration, and else with 1.

`python -m nodes install-postgres` installs the PostgreSQL that a node needs (docs/how-to/install.md).
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from nodes import compiled
from nodes.runtime.config import Config, ConfigError, from_environment, load
from txstore.protocol.credentials import CredentialRole
from txstore.version import VERSION

CHECK_S = 3.0  # a node has this long to report its status


def main() -> int:
    """Runs the command, and returns the exit status. A wrong configuration gives 2."""
    parser = argparse.ArgumentParser(prog="python -m nodes", description="A node of txstore.")
    parser.add_argument("--version", action="version", version=f"txstore {VERSION}")
    commands = parser.add_subparsers(dest="command", required=True)
    for name, summary in (
        ("serve", "run one node in the foreground"),
        ("check", "ask a running node whether it serves"),
        ("recover", "rebuild the cluster from this stopped node, after a majority is lost for good"),
    ):
        command = commands.add_parser(name, help=summary)
        command.add_argument("--config", type=Path, help="the node's config.toml (default: the environment)")
    commands.choices["serve"].add_argument("--pid-file", type=Path, help="write the process id to this file")
    recovery = commands.choices["recover"]
    recovery.add_argument("--yes", action="store_true", help="do not ask")
    recovery.add_argument("--skip-values", type=int, default=10_000, help="how many values each sequence skips")
    installer = commands.add_parser("install-postgres", help="install a node's PostgreSQL, and check that it starts")
    installer.add_argument("--download", type=Path, metavar="FOLDER", help="only save its packages, for use offline")
    arguments = parser.parse_args()
    if arguments.command == "install-postgres":
        return install_postgres(arguments.download)
    if arguments.command == "recover" and arguments.skip_values < 0:
        parser.error("--skip-values must not be negative")
    try:
        config = load(arguments.config) if arguments.config else from_environment(os.environ)
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    if arguments.command == "check":
        return check(config)
    if arguments.command == "recover":
        return recover(config, not arguments.yes, arguments.skip_values)
    with pid_file_written(arguments.pid_file) if arguments.pid_file else nullcontext():
        return serve(config)


def install_postgres(download_folder: Path | None) -> int:
    """Installs PostgreSQL and checks that it starts, or only saves its packages in `download_folder`.

    Returns the exit status. It prints nothing if PostgreSQL was there and works.
    """
    from nodes.postgres.server import installation
    from nodes.postgres.server.process import PostgresServer

    os.umask(0o022)  # other users run what root installs
    try:
        if download_folder:
            archives = installation.BUILD.download(download_folder)
            print(f"Saved {len(archives)} packages in {download_folder}")
        else:
            installation.install(partial(print, flush=True))
            os.umask(0o077)
            PostgresServer().check()
    except OSError as error:
        print(f"PostgreSQL is not available: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130  # the shell's status for an interrupt
    return 0


@contextmanager
def pid_file_written(pid_file: Path) -> Iterator[None]:
    """Writes the pid file, and removes it afterwards unless another process has overwritten it."""
    content = f"{os.getpid()}\n"
    pid_file.write_text(content)
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            if pid_file.read_text() == content:
                pid_file.unlink()


def serve(config: Config) -> int:
    """Runs the node and returns the exit status."""
    from nodes.network import listener
    from nodes.runtime import node

    logging.basicConfig(level=logging.INFO, stream=sys.stderr, format="%(asctime)s %(levelname)s %(message)s")
    code = "compiled" if compiled.is_running() else "interpreted"
    logging.info("n%d runs %s code of txstore %s", config.node, code, VERSION)
    listener.raise_descriptor_limit()
    return node.serve(config)


def status_at(config: Config, address: tuple[str, int]) -> dict[str, Any]:
    """Returns the status of the node at `address`, asked as a client with the secret from `config`."""
    from txstore.client import Cluster
    from txstore.protocol.credentials import FILES

    host, port = address
    secret = config.secrets / FILES[CredentialRole.CLIENT]
    with Cluster.connect(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", secret=secret) as cluster:
        return cluster.status(wide=False, timeout=CHECK_S)


def recover(config: Config, asks: bool, skipped_values: int) -> int:
    """Rebuilds the cluster from this stopped node, and returns the exit status. If it `asks`, the operator must
    confirm. Each sequence skips `skipped_values`.
    """
    from nodes.recovery.command import Recovery

    return Recovery(config, partial(status_at, config), asks, skipped_values).run()


def check(config: Config) -> int:
    """Asks the node for its status, prints one line, and returns the exit status.

    A health check may run this every few seconds. So the commands in this file import the node's large modules only
    when they need them.
    """
    from txstore.errors import StoreError

    try:
        status = status_at(config, config.nodes.get(config.node, config.advertise))
    except (StoreError, OSError, ValueError) as error:
        print(f"n{config.node} does not serve: {error}")
        return 1
    led_groups = sum(group["leader"] == config.node for group in status["groups"])
    print(f"n{status['node']} {'leads' if status['ready'] else 'waits to be founded with'} {led_groups} groups")
    return 0 if status["ready"] and status["node"] == config.node else 1


if __name__ == "__main__":
    sys.exit(main())
