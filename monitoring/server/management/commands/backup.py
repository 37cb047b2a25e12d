"""`manage.py backup` saves one snapshot of the running store (docs/how-to/backups.md)."""

import time
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server import store
from monitoring.server.backups import configured
from monitoring.server.backups.archive import BackupError, time_text
from monitoring.server.backups.dump import back_up
from monitoring.server.management import bulk
from txstore.errors import StoreError


class Command(BaseCommand):
    """Adds one full backup to an archive."""

    help = "Add a full backup of the schema and all rows, as of one snapshot, to an archive."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        bulk.add_backup_arguments(parser)
        parser.add_argument("--keep", type=bulk.positive, default=0, help="then delete what is older than this many")

    def handle(self, *, archive: str | None, jobs: int, keep: int, **_: Any) -> None:
        start = time.monotonic()
        try:
            opened = configured.open_for_writing(bulk.chosen_archive(archive))
            if warning := configured.key_warning(opened.location) if archive else configured.note():
                self.stderr.write(f"Warning: {warning}.")
            if quota := configured.quota(opened.location):
                settings.DATA_DIR.require_owner()  # or else the archiver could not read and delete the files
                opened.admit = quota.admit_backup
            with bulk.jobs_with_progress(jobs) as runner:
                ts, rows = back_up(store.cluster(), opened, runner, keep)
        except (BackupError, StoreError, OSError) as error:
            raise CommandError(f"The backup has failed: {error}") from error
        except KeyboardInterrupt:
            raise CommandError("Stopped; no backup was made.", returncode=bulk.INTERRUPTED) from None
        self.stdout.write(bulk.summary("Saved", rows, f"as of {time_text(ts)} to {opened.location}", start))
