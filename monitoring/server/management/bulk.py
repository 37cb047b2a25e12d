"""Holds what the commands that move rows share: `load`, `unload`, `backup` and `restore`.

They show their progress on the standard error, if it is a terminal.
"""

import signal
import threading
import time
from argparse import ArgumentTypeError
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser

from monitoring.server.backups import configured
from monitoring.server.backups.archive import Archive
from monitoring.server.backups.jobs import DEFAULT_CONCURRENCY, ParallelJobs
from txstore.config.environment import archive_location
from txstore.server.management.bulk import progress_bar
from txstore.wording import counted

INTERRUPTED = 130  # the exit status after Ctrl-C, as in shells
TIMEOUT_S = 60.0  # for each batch or page


@contextmanager
def signals_as_ctrl_c() -> Iterator[None]:
    """Makes SIGTERM and SIGHUP raise KeyboardInterrupt during the block, unless the program handles or ignores them."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL]
    for number in numbers * is_main_thread:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in numbers * is_main_thread:
            signal.signal(number, signal.SIG_DFL)


@contextmanager
def jobs_with_progress(concurrency: int) -> Iterator[ParallelJobs]:
    """Yields a runner of parallel jobs that reports to a progress bar."""
    with progress_bar("beginning") as show:
        yield ParallelJobs(concurrency, lambda step, rows: show(rows, title=step))


def summary(verb: str, rows: int, where: str, start: float) -> str:
    """Returns a command's last line, such as "Loaded 1,000 rows into t in 0.4 s." `start` is a monotonic time."""
    return f"{verb} {counted(rows, 'row')} {where} in {time.monotonic() - start:.1f} s."


def add_backup_arguments(parser: CommandParser) -> None:
    parser.add_argument("archive", nargs="?", help="a folder or s3://BUCKET/PREFIX (default: the continuous backups)")
    parser.add_argument(
        "--jobs", type=positive, default=DEFAULT_CONCURRENCY, help="shards or tables at once (default: %(default)s)"
    )


def chosen_archive(location: str | None) -> str:
    """Returns the place of the named archive, or else that of the continuous backups. Raises CommandError if there is
    no valid one.
    """
    try:
        chosen = archive_location(location) if location else configured.location()
    except ImproperlyConfigured as error:
        raise CommandError(f"{error} Nothing was done.", returncode=2) from error
    if not chosen:
        raise CommandError(f"Name an archive, because {configured.note()}. Nothing was done.", returncode=2)
    return chosen


def open_archive(location: str | None) -> Archive:
    """Opens the `chosen_archive` for reading."""
    return configured.open_for_reading(chosen_archive(location))


def positive(text: str) -> int:
    """Parses an argument that must be a whole number of at least 1."""
    if not text.isdecimal() or not int(text):
        raise ArgumentTypeError(f"{text!r} is not a whole number of at least 1")
    return int(text)
