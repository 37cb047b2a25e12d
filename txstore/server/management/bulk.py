"""Holds what the commands that move rows share. They show their progress on the standard error, if it is a terminal."""

import time
from argparse import ArgumentTypeError
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from django.conf import settings
from django.core.management.base import CommandError, CommandParser
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

from txstore.server.backups.jobs import DEFAULT_CONCURRENCY, ParallelJobs

INTERRUPTED = 130
TIMEOUT_S = 60.0  # for each batch or page


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[..., None]]:
    """Yields a function that takes the number of rows so far, their share of the whole if that is known, and a new
    title."""
    console, message = Console(stderr=True), TextColumn("{task.description}: {task.fields[rows]:,} rows", markup=False)
    columns = message, BarColumn(), TaskProgressColumn(), TimeElapsedColumn()
    with Progress(
        *columns, console=console, transient=True, redirect_stdout=False, disable=not console.is_terminal
    ) as progress:
        task = progress.add_task(title, total=None, rows=0)
        yield lambda rows, share=None, title=None: progress.update(
            task, total=share and 1, completed=share, description=title, rows=rows
        )


@contextmanager
def jobs_with_progress(concurrency: int) -> Iterator[ParallelJobs]:
    with progress_bar("beginning") as show:
        yield ParallelJobs(concurrency, lambda step, rows: show(rows, title=step))


def summary(verb: str, rows: int, where: str, start: float) -> str:
    return f"{verb} {rows:,} rows {where} in {time.monotonic() - start:.1f} s."


def add_backup_arguments(parser: CommandParser, folder: str) -> None:
    parser.add_argument("folder", nargs="?", type=Path, help=f"{folder} (default: TXSTORE_BACKUPS)")
    parser.add_argument(
        "--jobs", type=positive, default=DEFAULT_CONCURRENCY, help="tables at once (default: %(default)s)"
    )


def folder_of(folder: Path | None) -> Path:
    found: Path | None = folder or settings.BACKUPS
    if found is None:
        raise CommandError("Name a folder, or set TXSTORE_BACKUPS. Nothing was done.", returncode=2)
    return found


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise ArgumentTypeError(f"{text!r} is not a whole number of at least 1")
    return int(text)
