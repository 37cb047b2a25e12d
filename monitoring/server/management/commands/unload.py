"""`manage.py unload` writes tables to files, all as of one snapshot (docs/how-to/loading.md)."""

import sys
import time
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from monitoring.server import store
from monitoring.server.management.bulk import INTERRUPTED, TIMEOUT_S, signals_as_ctrl_c, summary
from txstore.client.bulk.layout import FORMATS
from txstore.errors import StoreError
from txstore.protocol.requests import DEFAULT_DATABASE
from txstore.server.management.bulk import progress_bar


class Command(BaseCommand):
    """Writes each table to its file, one after the other."""

    help = "Write tables or views to CSV, JSON lines, Parquet or .xlsx files, all as of one snapshot."
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("pairs", nargs="+", metavar="TABLE FILE", help="the file - is the standard output")
        parser.add_argument("--database", default=DEFAULT_DATABASE, help="(default: %(default)s)")
        parser.add_argument("--format", choices=FORMATS, default="", help="unless each file's name ends with it")
        parser.add_argument("--as-of", default="", help="a timestamp, a time with its offset, or an age: --as-of=-5m")
        parser.add_argument("--shard", default="", help="only the rows on this shard, such as s1")

    def handle(self, *, pairs: list[str], format: str, as_of: str | int, shard: str, database: str, **_: Any) -> None:
        if len(pairs) % 2:
            raise CommandError("Name a file after each table. Nothing was written.", returncode=2)
        for table, file in zip(pairs[::2], pairs[1::2], strict=True):
            target = sys.stdout.buffer if file == "-" else file
            start = time.monotonic()
            try:
                with signals_as_ctrl_c(), progress_bar(table) as show:
                    cluster = store.cluster().in_database(database)
                    # The first table's snapshot becomes `as_of`, so all the others are read from it too.
                    rows, as_of = cluster.unload(table, target, format, show, TIMEOUT_S, as_of, shard)
            except (StoreError, OSError) as error:
                raise CommandError(f"{table} was not unloaded: {error}") from error
            except KeyboardInterrupt:
                raise CommandError(f"Stopped; {table} was not unloaded.", returncode=INTERRUPTED) from None
            message = summary("Unloaded", rows, f"of {table} as of {as_of}", start)
            # If rows go to the standard output, the summary must not mix with them.
            (self.stderr if "-" in pairs else self.stdout).write(message, style_func=str)
