"""Shows the progress of `load` and `unload` on the standard error, if that is a terminal."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

INTERRUPTED = 130
TIMEOUT_S = 60.0  # for each batch or page


@contextmanager
def display(table: str) -> Iterator[Callable[..., None]]:
    """Yields a function that takes the number of rows so far, and their share of the whole if that is known."""
    console, words = Console(stderr=True), TextColumn("{task.description}: {task.fields[rows]:,} rows", markup=False)
    columns = words, BarColumn(), TaskProgressColumn(), TimeElapsedColumn()
    with Progress(
        *columns, console=console, transient=True, redirect_stdout=False, disable=not console.is_terminal
    ) as progress:
        task = progress.add_task(table, total=None, rows=0)
        yield lambda rows, share=None: progress.update(task, total=share and 1, completed=share, rows=rows)


def summary(verb: str, rows: int, where: str, begun: float) -> str:
    return f"{verb} {rows:,} rows {where} in {time.monotonic() - begun:.1f} s."
