"""`manage.py load` inserts the rows of a file into a table (docs/how-to/loading.md)."""

from __future__ import annotations

import os
import sys
import time
from typing import IO, Any
from uuid import UUID, uuid4

from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.client.bulk.batches import BATCH_ROWS
from txstore.client.bulk.layout import FORMATS
from txstore.client.loading import committed_text
from txstore.errors import KeyReused, StoreError
from txstore.protocol.requests import DEFAULT_DATABASE
from txstore.server import store
from txstore.server.management.bulk import INTERRUPTED, TIMEOUT_S, progress_bar, summary
from txstore.wording import counted


class Command(BaseCommand):
    """Loads one file into a table. After a failure, it says with which arguments the load can continue."""

    help = "Insert the rows of a CSV, JSON lines or Parquet file into a table, in batches that commit one by one."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("table")
        parser.add_argument("file", help="- is the standard input")
        parser.add_argument("--database", default=DEFAULT_DATABASE, help="(default: %(default)s)")
        parser.add_argument("--format", choices=FORMATS, default="", help="unless the file's name ends with it")
        parser.add_argument("--skip", type=int, default=0, help="leave out this many rows, to continue a load")
        parser.add_argument("--key", type=UUID, help="within an hour, no batch is committed twice under this UUID")
        parser.add_argument("--batch-rows", type=int, default=BATCH_ROWS, help="0 makes all rows one transaction")

    def handle(self, *, table: str, file: str, skip: int, key: UUID | None, **options: Any) -> None:
        self._committed = skip  # the rows of the file that are in the table, including those of earlier runs
        self._repeated = 0  # those of them after `skip` that an earlier run has committed
        key = key or uuid4()
        start = time.monotonic()
        try:
            with sys.stdin.buffer if file == "-" else open(file, "rb") as source:
                self._load(table, source, key, options)
        except KeyReused as error:
            raise CommandError(f"{error}.") from error
        except (StoreError, OSError) as error:
            raise CommandError(f"{error}. {self._advice(key)}") from error
        except KeyboardInterrupt:
            message = f"Stopped; {committed_text(self._committed)}, and the next batch may be."
            raise CommandError(f"{message} {self._advice(key)}", returncode=INTERRUPTED) from None
        self.stdout.write(summary("Loaded", self._committed - skip - self._repeated, f"into {table}", start))
        if self._repeated:
            self.stdout.write(f"Left out {counted(self._repeated, 'row')} that this key had committed before.")

    def _load(self, table: str, source: IO[bytes], key: UUID, options: dict[str, Any]) -> None:
        size = os.fstat(source.fileno()).st_size if source.seekable() else 0
        with progress_bar(table) as show:

            def progress(rows: int) -> None:
                self._committed = rows
                show(rows, source.tell() / size if size else None)

            def on_repeat(rows: int) -> None:
                self._repeated += rows

            skip = self._committed
            batch_rows = options["batch_rows"]
            cluster = store.cluster().in_database(options["database"])
            cluster.load(table, source, options["format"], skip, batch_rows, progress, TIMEOUT_S, key, on_repeat)

    def _advice(self, key: UUID) -> str:
        """Tells the user how to continue. With the same `key`, a batch whose outcome is unknown is not
        committed twice."""
        return f"To continue, run the command again with --skip {self._committed} --key {key}"
