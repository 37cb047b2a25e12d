"""`manage.py load` inserts the rows of a file into a table (docs/how-to/loading.md)."""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from typing import IO, Any, get_args
from uuid import UUID, uuid4

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from msgspec.structs import asdict

from monitoring.server import store
from monitoring.server.management.bulk import INTERRUPTED, TIMEOUT_S, signals_as_ctrl_c, summary
from monitoring.server.management.load_checkpoint import Checkpoint, Position
from txstore.client import Cluster
from txstore.client.blocking import table_layout
from txstore.client.bulk.batches import BATCH_ROWS
from txstore.client.bulk.layout import FORMATS
from txstore.client.bulk.options import DateOrder, DecimalMark, EmptyRows, JsonStrings, LoadOptions
from txstore.client.loading import batch_key, committed_text, is_row_error
from txstore.errors import KeyReused, NotFound, StoreError, TxnOutcome
from txstore.protocol import ids
from txstore.protocol.requests import DEFAULT_DATABASE, TxnState
from txstore.server.management.bulk import progress_bar
from txstore.wording import counted

# By default the store keeps an idempotency key for an hour. The rest of that is left for the retries of a batch.
MAX_PAUSE = timedelta(minutes=55)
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
    _continued: Position | None = None  # where the earlier run has stopped, if this one continues it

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
        self._options = LoadOptions(**{name: options[name] for name in LoadOptions.__struct_fields__})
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
                stopped_at = self._checkpoint.stopped_at if self._checkpoint else None
                is_same_load = stopped_at and key in (None, stopped_at.key) and skip <= stopped_at.rows
                if stopped_at and is_same_load and (key or not _is_undone(stopped_at, cluster, table)):
                    self._continue_from(stopped_at)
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

    def _continue_from(self, stopped_at: Position) -> None:
        """Takes over the position of a stopped load. Raises CommandError if that has read the file in another way."""
        done = committed_text(stopped_at.rows)
        changed = [name for name, old in asdict(stopped_at.options).items() if old != getattr(self._options, name)]
        if changed and self._committed < stopped_at.rows:
            raise CommandError(
                f"A load of this file was stopped, and its --{changed[0].replace('_', '-')} was different; {done}. "
                f"Give the same options, or --skip {stopped_at.rows} to use the new ones for the rest. To start anew, "
                "delete its rows and give a new UUID as --key."
            )
        self.stdout.write(f"Continuing a load of this file that was stopped; {done}.")
        self._key = stopped_at.key
        self._committed = stopped_at.rows
        self._continued = stopped_at

    def _load(self, cluster: Cluster, table: str, source: IO[bytes], options: dict[str, Any]) -> None:
        skip = self._committed
        total = 0
        repeated_at: datetime | None = None  # when an earlier run has committed the last batch

        def on_read(rows: int) -> None:
            nonlocal total
            total = rows
            if self._continued:  # this is checked only now, because reading may take minutes
                _refuse_expired(self._continued, cluster)
            self._save(datetime.now(UTC))

        def on_repeat(rows: int) -> None:
            nonlocal repeated_at
            self._repeated += rows
            status = cluster.txn_status(str(batch_key(self._key, self._committed)), TIMEOUT_S)
            repeated_at = ids.time_at(status.commit_ts)  # that run may have sent the next batch, too

        def progress(rows: int) -> None:
            nonlocal repeated_at
            self._committed = rows
            self._added = rows - skip - self._repeated
            self._save(repeated_at or datetime.now(UTC))
            repeated_at = None
            show(rows, rows / total)

        with progress_bar(table) as show:
            cluster.load(
                table,
                source,
                options["format"],
                skip,
                options["batch_rows"],
                progress,
                TIMEOUT_S,
                self._key,
                on_repeat,
                self._options,
                on_read,
            )

    def _save(self, sent_since: datetime | None) -> None:
        if self._checkpoint:
            self._checkpoint.save(Position(self._key, self._options, self._committed, sent_since))

    def _failure(self, error: StoreError | OSError) -> CommandError:
        """Returns the error for the user. The checkpoint stays only if the table may have rows of this load."""
        is_open = isinstance(error, StoreError) and error.info.outcome == TxnOutcome.UNKNOWN
        has_rows = is_open or self._committed > 0
        if self._checkpoint and (isinstance(error, KeyReused) or not (has_rows or self._checkpoint.stopped_at)):
            self._checkpoint.remove()
        elif self._added and isinstance(error, StoreError) and is_row_error(error):
            self._save(sent_since=None)
        return CommandError(
            f"{error}. {self._advice()}" if has_rows and not isinstance(error, KeyReused) else f"{error}."
        )

    def _advice(self) -> str:
        """Tells the user how to continue. The same key keeps a batch from being committed twice."""
        return f"To continue, run the command again with --skip {self._committed} --key {self._key}"


def _is_undone(stopped_at: Position, cluster: Cluster, table: str) -> bool:
    """Returns whether the table is empty, and the last batch of the stopped load can no longer change that."""
    any_row = f"SELECT 1 FROM {table_layout(cluster, table, TIMEOUT_S).sql_name} LIMIT 1"
    if cluster.query(any_row, timeout=TIMEOUT_S):
        return False
    cluster.fence(str(batch_key(stopped_at.key, stopped_at.rows)), TIMEOUT_S)
    return not cluster.query(any_row, timeout=TIMEOUT_S)


def _refuse_expired(stopped_at: Position, cluster: Cluster) -> None:
    """Raises CommandError if the store may have forgotten that it has committed the batch after this position."""
    if stopped_at.sent_since is None:
        return
    is_expired = datetime.now(UTC) - stopped_at.sent_since > MAX_PAUSE
    with suppress(NotFound):  # the batch is not committed
        status = cluster.txn_status(str(batch_key(stopped_at.key, stopped_at.rows)), TIMEOUT_S, stopped_at.sent_since)
        is_expired |= status.state == TxnState.EXPIRED
    if is_expired:
        raise CommandError(
            f"The store may have forgotten whether the next batch after these {stopped_at.rows} rows was committed. "
            f"Check the table, and run the command again with --key {uuid4()} and, as --skip, the number of the "
            "file's rows that it has."
        )
