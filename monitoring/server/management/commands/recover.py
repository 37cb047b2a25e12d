"""`manage.py recover` rebuilds the cluster from the nodes that are left after its majority is lost for good.

`python -m nodes recover` and `python -m nodes offer` do the work. This command chooses the nodes, tells them how far
the archive reaches, and then makes the data directory forget the lost nodes. It can be killed and repeated at any
point.
"""

import os
import shlex
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import msgspec
from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server.backups import configured, stalls
from monitoring.server.backups.archive import BackupError
from monitoring.server.backups.later import last_access
from monitoring.server.launcher import up
from monitoring.server.management import bulk
from monitoring.server.operations import audit
from nodes.parent_death import die_with_parent
from txstore.config.data_dir import MANAGE, UP, DataDir, private_files, python_path_variables
from txstore.errors import TxnOutcome
from txstore.protocol.ids import node_name
from txstore.protocol.revoked_access import LaterAccess


class Command(BaseCommand):
    """Runs the recovery on the surviving nodes of this data directory, or offers them to that of another host."""

    help = "Rebuild the cluster from the nodes that are left and the archive, after a majority is lost for good."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("nodes", nargs="*", help="the survivors here, such as n2 (default: all that have data)")
        parser.add_argument("--offer", action="store_true", help="let the recovery on another host use this one")
        parser.add_argument("--yes", action="store_true", help="do not ask")
        parser.add_argument("--skip-values", type=int, help="how many values each sequence skips (default: 10000)")
        parser.add_argument("--archive", help="a folder or s3://BUCKET/PREFIX (default: the continuous backups)")
        parser.add_argument(
            "--from", dest="source", choices=("survivors", "archive"), help="take the data only from there"
        )

    def handle(self, *, nodes: list[str], offer: bool, **options: Any) -> None:
        data_dir = DataDir.from_env()
        survivors = _choose(data_dir, nodes)
        up.check_not_running(data_dir)
        # The configuration has the path of the node's data. In a copied directory, that would be the original's.
        for node in survivors:
            configured = Path(tomllib.loads(data_dir.node_config(node).read_text())["data"])
            if configured.resolve() != (data_dir.node_folder(node) / "data").resolve():
                raise CommandError(f"This data directory was moved or copied. Start and stop `{UP}`, and try again.")
        access: dict[str, LaterAccess] = {}
        arguments = ["offer"] if offer else ["recover", *self._choices(options, access)]
        command = [sys.executable, "-m", "nodes", *arguments]
        command += [f"--config={data_dir.node_config(node)}" for node in survivors]
        parent = os.getpid()
        words = ["recover", *map(node_name, survivors)]
        if offer:
            words.append("--offer")
        if options["source"]:
            words.append(f"--from {options['source']}")
        with private_files(), tempfile.NamedTemporaryFile(dir=data_dir.path) as access_file:
            if access:
                Path(access_file.name).write_bytes(msgspec.json.encode(access))
                command.append(f"--archived-access={access_file.name}")
            record = audit.begin_command(" ".join(words))
            environment = os.environ | python_path_variables(os.environ)
            try:
                status = subprocess.call(command, env=environment, preexec_fn=lambda: die_with_parent(parent))
            except KeyboardInterrupt:
                status = bulk.INTERRUPTED
        data_dir.forget_shut_out()
        with private_files():
            if status:
                # The status does not tell a refusal from a failure after the cluster was rebuilt.
                record(TxnOutcome.UNKNOWN, "was refused or stopped, or has failed")
                sys.exit(status)
            record(TxnOutcome.HAPPENED, "the survivors can start")
        self.stdout.write(
            f"Now run `{UP}` on each survivor, restart your applications, and add nodes for the lost ones. Until the"
            " replicas are copied again, there is only one. See docs/how-to/lost-majority.md."
        )

    def _choices(self, options: dict[str, Any], access: dict[str, LaterAccess]) -> list[str]:
        """Returns the options for `python -m nodes recover`. It adds each cluster's last changes to `access`."""
        choices = ["--yes"] if options["yes"] else []
        if options["skip_values"] is not None:
            choices.append(f"--skip-values={options['skip_values']}")
        if options["source"]:
            choices.append(f"--from={options['source']}")
        if options["source"] == "survivors" or not (options["archive"] or configured.location()):
            return choices
        archive = bulk.open_archive(options["archive"])
        try:
            timelines = archive.timelines()
        except OSError as error:
            advice = f"Repair that, or do without it: `{MANAGE} recover --from survivors`"
            raise CommandError(f"The archive cannot be read: {error}. {advice}. Nothing was changed.") from error
        for timeline in timelines:
            try:
                inventory = timeline.inventory()
                if ranges := inventory.ranges():
                    choices.append(f"--archived={timeline.cluster}={ranges[-1].last}")
                    commits = stalls.unarchived_commits(timeline, ranges[-1].last)
                    choices.append(f"--unarchived={timeline.cluster}={commits}")
                    access[timeline.cluster] = last_access(inventory, ranges[-1].last)
            except (BackupError, OSError) as error:  # it may be that of another cluster, with another key
                self.stderr.write(f"Warning: the backups in {timeline} cannot be used: {error}.")
        # The hosts stay, so `admin-password` has the first password, which may have been changed because it leaked.
        restore = [sys.executable, "-m", "txstore", "restore", archive.location, "--keep-password"]
        return [*choices, f"--restore-command={shlex.join(restore)}"]


def _choose(data_dir: DataDir, names: list[str]) -> list[int]:
    """Returns the numbers of the named nodes, or of all that have data here. Raises CommandError otherwise."""
    candidates = {f"n{node}": node for node in data_dir.nodes_with_data()}
    if not candidates:
        raise CommandError(f"{data_dir.path} has no data of a member: restore a backup (docs/how-to/backups.md).")
    if not candidates.keys() >= set(names):
        example = f"{MANAGE} recover {min(candidates)}"
        raise CommandError(f"These nodes have data here: {', '.join(candidates)}. Name survivors, as in `{example}`.")
    return [candidates[name] for name in dict.fromkeys(names or candidates)]
