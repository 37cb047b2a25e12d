"""`manage.py reset` deletes the data directory after asking for confirmation."""

import shutil
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server.launcher import up
from txstore.config.data_dir import DataDir, DataDirError


class Command(BaseCommand):
    """Deletes the data directory, unless its cluster is running."""

    help = "Delete the data directory with all its data and its local backups, after asking."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--yes", action="store_true", help="do not ask")

    def handle(self, *, yes: bool, **_: Any) -> None:
        data_dir = DataDir.from_env()
        if not data_dir.exists():
            self.stdout.write(f"There is no data directory at {data_dir.path}.")
            return
        try:
            up.check_not_running(data_dir)
        except DataDirError as error:
            raise CommandError(str(error), returncode=2) from error
        if any(data_dir.backup_keys.glob("*")):
            problem = f"{data_dir.backup_keys} has keys without which your archives in S3 cannot be restored"
            raise CommandError(f"{problem}: first move it elsewhere, or delete it. Nothing was deleted.", returncode=2)
        if not yes and not self._confirm(data_dir):
            raise CommandError("Nothing was deleted.")
        shutil.rmtree(data_dir.path)
        self.stdout.write(f"Deleted {data_dir.path}.")

    def _confirm(self, data_dir: DataDir) -> bool:
        backups = f", and the backups in {data_dir.local_backups.name}" if data_dir.local_backups.exists() else ""
        try:
            return input(f"Delete {data_dir.path} with all its data{backups}? Type yes: ").strip() == "yes"
        except EOFError:
            return False
