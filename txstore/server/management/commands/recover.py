"""`manage.py recover` rebuilds the cluster from one node after its majority is lost for good.

`python -m nodes recover` does the work. This command chooses the node, and then makes the data directory forget the
others. It can be killed and repeated at any point.
"""

import os
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.server.config.data_dir import MANAGE, UP, DataDir, private_files, python_path_variables
from txstore.server.launcher import up


class Command(BaseCommand):
    """Runs the recovery on the surviving node, and then keeps only that node in the data directory."""

    help = "Rebuild the cluster from the node in this data directory, after a majority is lost for good."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("node", nargs="?", help="the survivor, such as n2, if several nodes have data here")
        parser.add_argument("--yes", action="store_true", help="do not ask")
        parser.add_argument("--skip-values", type=int, help="how many values each sequence skips (default: 10000)")

    def handle(self, *, node: str | None, yes: bool, skip_values: int | None, **_: Any) -> None:
        data_dir = DataDir.from_env()
        survivor = _choose(data_dir, node)
        up.check_not_running(data_dir)
        # The configuration has the path of the node's data. In a copied directory, that would be the original's.
        configured = Path(tomllib.loads(data_dir.node_config(survivor).read_text())["data"])
        if configured.resolve() != (data_dir.node_folder(survivor) / "data").resolve():
            raise CommandError(f"This data directory was moved or copied. Start and stop `{UP}` once, and try again.")
        command = [sys.executable, "-m", "nodes", "recover", "--config", str(data_dir.node_config(survivor))]
        command += ["--yes"] if yes else []
        command += [] if skip_values is None else [f"--skip-values={skip_values}"]
        with private_files():
            if status := subprocess.call(command, env=os.environ | python_path_variables(os.environ)):
                sys.exit(status)
        data_dir.keep_only(survivor)
        self.stdout.write(
            f"Now run `{UP}`, restart your applications, and add two nodes: until then there is only one replica."
            " See docs/how-to/lost-majority.md."
        )


def _choose(data_dir: DataDir, name: str | None) -> int:
    """Returns the number of the node `name`, or of the only node that has data here. Raises CommandError otherwise."""
    candidates = {f"n{node}": node for node in data_dir.nodes_with_data()}
    if not candidates:
        raise CommandError(f"{data_dir.path} has no data of a member: restore a backup (docs/how-to/backups.md).")
    if name is None and len(candidates) == 1:
        (name,) = candidates
    if name not in candidates:
        example = f"{MANAGE} recover {min(candidates)}"
        raise CommandError(
            f"These nodes have data here: {', '.join(candidates)}. Name the survivor, as in `{example}`."
        )
    return candidates[name]
