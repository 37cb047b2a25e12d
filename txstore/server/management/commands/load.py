"""`manage.py load` inserts the rows of a file into a table (docs/how-to/loading.md)."""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack, closing
from typing import IO, Any, get_args
from uuid import UUID, uuid4

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from txstore.client import Cluster
from txstore.client.bulk.batches import BATCH_ROWS
from txstore.client.bulk.layout import FORMATS, TableLayout, describe, show_search_path
from txstore.client.bulk.options import DateOrder, DecimalMark, EmptyRows, JsonStrings, LoadOptions
from txstore.client.loading import batch_key, committed_text
from txstore.errors import KeyReused, StoreError, TxnOutcome
from txstore.protocol.requests import DEFAULT_DATABASE, Request, Statement
from txstore.server import store
from txstore.server.management.bulk import INTERRUPTED, TIMEOUT_S, progress_bar, signals_as_ctrl_c, summary
from txstore.server.management.load_checkpoint import Checkpoint, Position
from txstore.wording import counted

CHOICES = {
    "--date-order": (DateOrder, "how to read a date such as 03/04/2026"),
    "--decimal": (DecimalMark, "the decimal mark; the other one may group thousands"),
    "--empty-rows": (EmptyRows, "whether a row without any value is kept as a row of NULLs"),
    "--json-strings": (JsonStrings, "whether a string for a JSON column is parsed, or kept as a string"),
}


class Command(BaseCommand):
    """Loads one file into a table. After a failure, it says with which arguments the load can continue."""

    help = (
        "Insert the rows of a CSV, JSON lines, Parquet or .xlsx file into a table, in batches that commit one by one."
    )
    requires_system_checks: list[str] = []
    _checkpoint: Checkpoint | None = None

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("table")
        parser.add_argument("file", help="- is the standard input")
        parser.add_argument("--database", default=DEFAULT_DATABASE, help="(default: %(default)s)")
        parser.add_argument("--format", choices=FORMATS, default="", help="unless the file's name ends with it")
        parser.add_argument("--encoding", default="utf-8", help="such as cp1252 or utf-16 (default: %(default)s)")
        for flag, (values, help) in CHOICES.items():
            parser.add_argument(flag, choices=[value for value in get_args(values) if value], default="", help=help)
        parser.add_argument("--null", help="a text that stands for NULL, such as NA")
        parser.add_argument("--sheet", default="", help="the name of a workbook's sheet")
        parser.add_argument("--skip", type=int, default=0, help="leave out this many rows, to continue a load")
        parser.add_argument("--key", type=UUID, help="within an hour, no batch is committed twice under this UUID")
        parser.add_argument("--batch-rows", type=int, default=BATCH_ROWS, help="0 makes all rows one transaction")

    def handle(self, *, table: str, file: str, skip: int, key: UUID | None, **options: Any) -> None:
        self._key = key or uuid4()
        self._committed = skip  # the rows of the file that are in the table, including those of earlier runs
        self._added = 0  # those of them that this run has committed
        self._repeated = 0  # those that it has sent, although an earlier run had committed them
        start = time.monotonic()
        with signals_as_ctrl_c(), ExitStack() as files:
            try:
                source = sys.stdin.buffer if file == "-" else files.enter_context(open(file, "rb"))
                cluster = store.cluster().in_database(options["database"])
                if source.seekable():
                    self._open_checkpoint(files, [cluster.database, table, options["sheet"]], source)
                if self._checkpoint and self._checkpoint.stopped_at and not (key or skip):
                    self._continue_from(self._checkpoint.stopped_at, cluster, table)
                self._load(cluster, table, source, options)
            except (StoreError, OSError) as error:
                raise self._failure(error) from error
            except KeyboardInterrupt:
                message = f"Stopped; {committed_text(self._committed)}, and the next batch may be."
                raise CommandError(f"{message} {self._advice()}", returncode=INTERRUPTED) from None
            self.stdout.write(summary("Loaded", self._added, f"into {table}", start))
            if self._repeated:
                self.stdout.write(f"Left out {counted(self._repeated, 'row')} that this key had committed before.")
            if not self._committed:
                self.stdout.write("The file has no rows.")
            self.stdout.flush()
            if self._checkpoint:
                self._checkpoint.remove()

    def _open_checkpoint(self, files: ExitStack, target: list[str], source: IO[bytes]) -> None:
        try:
            self._checkpoint = files.enter_context(
                closing(Checkpoint(settings.DATA_DIR.path / "loads", target, source))
            )
        except BlockingIOError:
            raise CommandError("Another process is loading this file into this table. Nothing was loaded.") from None
        except OSError as error:
            advice = f"If it is killed, continue it with --key {self._key}"
            self.stderr.write(f"This load cannot record how far it has come: {error}. {advice}", style_func=str)

    def _continue_from(self, stopped_at: Position, cluster: Cluster, table: str) -> None:
        """Takes over the position of a stopped load, unless the table has none of its rows any more."""
        if _is_empty(cluster, table):
            cluster.fence(str(batch_key(stopped_at.key, stopped_at.rows)), TIMEOUT_S)  # its last batch may still run
            if _is_empty(cluster, table):
                return
        done = committed_text(stopped_at.rows)
        if stopped_at.is_expired:
            raise CommandError(
                f"A load of this file was stopped over an hour ago; {done}, and the next batch may be. Check the "
                f"table, and run the command again with --key {uuid4()} and, as --skip, the number of rows that it has."
            )
        self.stdout.write(f"Continuing a load of this file that was stopped; {done}.")
        self._key = stopped_at.key
        self._committed = stopped_at.rows

    def _load(self, cluster: Cluster, table: str, source: IO[bytes], options: dict[str, Any]) -> None:
        size = os.fstat(source.fileno()).st_size if source.seekable() else 0
        reading = LoadOptions(**{name: options[name] for name in LoadOptions.__struct_fields__})
        skip = self._committed
        with progress_bar(table) as show:

            def progress(rows: int) -> None:
                self._committed = rows
                self._added = rows - skip - self._repeated
                if self._checkpoint:
                    self._checkpoint.save(self._key, rows)
                show(rows, source.tell() / size if size else None)

            def on_repeat(rows: int) -> None:
                self._repeated += rows

            progress(skip)
            format = options["format"]
            batch_rows = options["batch_rows"]
            cluster.load(table, source, format, skip, batch_rows, progress, TIMEOUT_S, self._key, on_repeat, reading)

    def _failure(self, error: StoreError | OSError) -> CommandError:
        """Returns the error for the user. The checkpoint stays only if the table may have rows of this load."""
        is_open = isinstance(error, StoreError) and error.info.outcome == TxnOutcome.UNKNOWN
        has_rows = is_open or self._committed > 0
        if self._checkpoint and (isinstance(error, KeyReused) or not (has_rows or self._checkpoint.stopped_at)):
            self._checkpoint.remove()
        return CommandError(
            f"{error}. {self._advice()}" if has_rows and not isinstance(error, KeyReused) else f"{error}."
        )

    def _advice(self) -> str:
        """Tells the user how to continue. The same key keeps a batch from being committed twice."""
        return f"To continue, run the command again with --skip {self._committed} --key {self._key}"


def _is_empty(cluster: Cluster, table: str) -> bool:
    def rows(statement: Statement) -> list[list[Any]]:
        return cluster.submit(Request([statement], round(TIMEOUT_S * 1_000), read_only=True)).results[0].rows

    layout = TableLayout(table, rows(describe(table, rows(show_search_path())[0][0])))
    return not rows(Statement(f"SELECT 1 FROM {layout.sql_name} LIMIT 1"))
