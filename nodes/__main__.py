"""`python -m nodes serve` runs one node until SIGTERM. `python -m nodes check` tests whether that node is serving.
`python -m nodes recover` rebuilds the cluster from stopped nodes, and `python -m nodes offer` lets the recovery on
another host use those of this one (docs/how-to/lost-majority.md).

All read `--config FILE`, or else the environment. The last two take that option once for each node.
`check` contacts the node at its address in [nodes] and prints one line. It exits with 0 if the node is part of a
bootstrapped cluster, with 2 for a wrong configuration, and else with 1.

`python -m nodes install-postgres` installs the PostgreSQL that a node needs (docs/how-to/install.md).
"""

from __future__ import annotations

import argparse
import gc
import logging
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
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
        ("recover", "rebuild the cluster on this stopped node, after a majority is lost for good"),
        ("offer", "let the recovery on another host use this stopped node"),
    ):
        command = commands.add_parser(name, help=summary)
        command.add_argument(
            "--config", type=Path, action="append", help="the node's config.toml (default: the environment)"
        )
    commands.choices["serve"].add_argument("--pid-file", type=Path, help="write the process id to this file")
    commands.choices["serve"].add_argument(
        "--alone", nargs=2, metavar=("FOLDER", "PORT"), help="for `recover`: run on this data, only at this local port"
    )
    recovery = commands.choices["recover"]
    recovery.add_argument("--yes", action="store_true", help="do not ask")
    recovery.add_argument("--skip-values", type=int, default=10_000, help="how many values each sequence skips")
    recovery.add_argument("--from", dest="source", choices=("survivors", "archive"), help="take the data from there")
    recovery.add_argument(
        "--archived", action="append", default=[], metavar="CLUSTER=TS", help="the end of a cluster's archive"
    )
    recovery.add_argument(
        "--unarchived", action="append", default=[], metavar="CLUSTER=N", help="the commits counted after that end"
    )
    recovery.add_argument("--archived-access", type=Path, metavar="FILE", help="the last changes of access in there")
    recovery.add_argument("--restore-command", default="", help="restores the archive; `txstore recover` sets these")
    installer = commands.add_parser("install-postgres", help="install a node's PostgreSQL, and check that it starts")
    installer.add_argument("--download", type=Path, metavar="FOLDER", help="only save its packages, for use offline")
    arguments = parser.parse_args()
    if arguments.command == "install-postgres":
        return install_postgres(arguments.download)
    if arguments.command == "recover" and arguments.skip_values < 0:
        parser.error("--skip-values must not be negative")
    try:
        configs = list(map(load, arguments.config)) if arguments.config else [from_environment(os.environ)]
    except ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    if arguments.command == "check":
        return check(configs[0])
    if arguments.command in ("recover", "offer"):
        return recover(configs, arguments)
    config = configs[0]
    if arguments.alone:
        folder, port = arguments.alone
        config = replace(config, data=Path(folder), listen=("127.0.0.1", int(port)), metrics=None, is_alone=True)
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
    gc.disable()  # the imports and the recovery create only long-lived objects; the node enables it once it runs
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


def recover(configs: list[Config], arguments: argparse.Namespace) -> int:
    """Runs the command `recover` or `offer` for these stopped nodes, and returns the exit status."""
    import msgspec

    from nodes.recovery.command import Options, Recovery, Source, offer
    from txstore.protocol.revoked_access import LaterAccess

    if arguments.command == "offer":
        return offer(configs)
    config_option = [f"--config={arguments.config[0]}"] if arguments.config else []
    access = arguments.archived_access.read_bytes() if arguments.archived_access else b"{}"
    options = Options(
        asks=not arguments.yes,
        skipped_values=arguments.skip_values,
        source=Source(arguments.source or Source.BEST),
        archived={cluster: int(ts) for cluster, ts in (pair.split("=") for pair in arguments.archived)},
        unarchived={cluster: int(commits) for cluster, commits in (pair.split("=") for pair in arguments.unarchived)},
        archived_access=msgspec.json.decode(access, type=dict[str, LaterAccess]),
        restore_command=shlex.split(arguments.restore_command),
        serve_command=[sys.executable, "-m", "nodes", "serve", *config_option],
    )
    return Recovery(configs, partial(status_at, configs[0]), options).run()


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
