"""`manage.py restore` restores a backup, or proves in a temporary cluster that it can be (docs/how-to/backups.md)."""

import time
from pathlib import Path
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.errors import StoreError
from txstore.server import store
from txstore.server.backups import archive, restore
from txstore.server.backups.archive import BackupError
from txstore.server.management.bulk import INTERRUPTED, add_backup_arguments, folder_of, jobs_with_progress, summary


class Command(BaseCommand):
    help = "Restore a backup into the running cluster, which must not have its tables, and compare all rows."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        add_backup_arguments(parser, "a backup, or a folder whose newest backup is taken")
        parser.add_argument("--drill", action="store_true", help="restore into a temporary cluster instead")

    def handle(self, *, folder: Path | None, jobs: int, drill: bool, **_: Any) -> None:
        start = time.monotonic()
        try:
            backup = archive.find_backup(folder_of(folder), must_be_unambiguous=not drill)
            with jobs_with_progress(jobs) as runner:
                done = restore.drill(backup, runner) if drill else restore.restore(store.cluster(), backup, runner)
        except (BackupError, ImproperlyConfigured, StoreError, OSError) as error:
            raise CommandError(f"The {'drill' if drill else 'restore'} has failed: {error}.") from error
        except KeyboardInterrupt:
            message = "Stopped." if drill else "Stopped; the cluster may have a part of the backup."
            raise CommandError(message, returncode=INTERRUPTED) from None
        where = f"of {len(done.tables)} tables from {backup}{' in a temporary cluster' if drill else ''}"
        self.stdout.write(summary("Restored and compared", done.row_count, where, start))
