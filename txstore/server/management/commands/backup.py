"""`manage.py backup` saves one snapshot of the running store (docs/how-to/backups.md)."""

import time
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.errors import StoreError
from txstore.server import store
from txstore.server.backups.archive import BackupError
from txstore.server.backups.dump import back_up
from txstore.server.management import bulk


class Command(BaseCommand):
    help = "Add a backup of the schema and all rows, as of one snapshot, to a folder."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        bulk.add_backup_arguments(parser, "the folder of backups")
        parser.add_argument("--keep", type=bulk.positive, default=0, help="then delete all but this many backups")

    def handle(self, *, folder: Path | None, jobs: int, keep: int, **_: Any) -> None:
        start = time.monotonic()
        try:
            with bulk.jobs_with_progress(jobs) as runner:
                backup, manifest = back_up(store.cluster(), bulk.folder_of(folder), runner, keep)
        except (BackupError, StoreError, OSError) as error:
            raise CommandError(f"The backup has failed: {error}") from error
        except KeyboardInterrupt:
            raise CommandError("Stopped; no backup was made.", returncode=bulk.INTERRUPTED) from None
        self.stdout.write(
            bulk.summary("Saved", manifest.row_count, f"of {len(manifest.tables)} tables to {backup}", start)
        )
