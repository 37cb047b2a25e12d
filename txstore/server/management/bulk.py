"""Shows the progress of a job over many rows on the standard error, if that is a terminal."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn

from txstore.wording import counted


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[..., None]]:
    """Shows a progress bar during the block, and yields the function that updates it.

    That function takes the number of rows so far, their share of the whole (0 to 1) if that is known, and a new title.
    """
    console = Console(stderr=True)
    message = TextColumn("{task.description}: {task.fields[rows]}", markup=False)
    columns = message, BarColumn(), TaskProgressColumn(), TimeElapsedColumn()
    with Progress(
        *columns, console=console, transient=True, redirect_stdout=False, disable=not console.is_terminal
    ) as progress:
        task = progress.add_task(title, total=None, rows=counted(0, "row"))
        yield lambda rows, share=None, title=None: progress.update(
            task, total=share and 1, completed=share, description=title, rows=counted(rows, "row")
        )
