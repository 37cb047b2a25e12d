"""Displays the demo: a live picture on a terminal, or else one line per second, and then the proof."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.panel import Panel
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from monitoring.server.demo.accounts import OnProgress
from monitoring.server.demo.throughput import ThroughputMeter
from monitoring.server.demo.verification import InvariantResult

BARS = "▁▂▃▄▅▆▇█"
MAX_VIOLATIONS_SHOWN = 5


class Screen:
    """Draws on one console. `events` holds (seconds since the start, text), and `killed_s` the time of the kill."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.events: list[tuple[float, str]] = []
        self.killed_s: float | None = None
        self._live: Live | None = None
        # Without a terminal, these count the seconds and the events that have been printed.
        self._lines = 0
        self._events_printed = 0

    def print_line(self, message: str) -> None:
        self.console.print(message, highlight=False)

    def add_event(self, at_s: float, message: str) -> None:
        self.events.append((at_s, escape(message)))

    @contextmanager
    def progress(self) -> Iterator[OnProgress]:
        """Shows a progress bar for each step, and yields the function that updates the bars."""
        columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
        with Progress(*columns, console=self.console) as progress:
            tasks: dict[str, Any] = {}

            def report(message: str, done: int, total: int) -> None:
                if message not in tasks:
                    tasks[message] = progress.add_task(message)
                progress.update(tasks[message], completed=done, total=total)

            yield report

    @contextmanager
    def live(self) -> Iterator[None]:
        """Makes `draw` update a live picture during the block, if the output is a terminal."""
        if not self.console.is_terminal:
            yield
            return
        with Live(console=self.console, refresh_per_second=8, transient=False) as self._live:
            yield

    def draw(self, meter: ThroughputMeter, nodes: list[str], seconds: float) -> None:
        """Shows the current state. `nodes` has lines about the nodes, and `seconds` is the length of the run."""
        if self._live is not None:
            self._live.update(self._render(meter, nodes, seconds))
            return
        for at_s, message in self.events[self._events_printed :]:
            self.print_line(f"{at_s:5.1f} s  {message}")
        self._events_printed = len(self.events)
        # The last second is left out, because it has not ended yet.
        for index in range(self._lines, max(0, len(meter.seconds) - 1)):
            second = meter.seconds[index]
            p50 = second.quantile_ms(0.5)
            p99 = second.quantile_ms(0.99)
            self.print_line(f"{index + 1:5} s  {second.committed:6,} transfers/s  p50 {p50:6.1f} ms  p99 {p99:7.1f} ms")
        self._lines = max(0, len(meter.seconds) - 1)

    def verify(self, invariants: list[InvariantResult]) -> None:
        """Prints whether each invariant holds, with its first violations."""
        for invariant in invariants:
            mark = "[green]✔[/]" if invariant.holds else "[bold red]✘[/]"
            self.print_line(f"  {mark} {escape(invariant.message)}")
            for message in invariant.violations[:MAX_VIOLATIONS_SHOWN]:
                self.print_line(f"      {escape(message)}")
            if (more := len(invariant.violations) - MAX_VIOLATIONS_SHOWN) > 0:
                self.print_line(f"      and {more:,} more")

    def _render(self, meter: ThroughputMeter, nodes: list[str], seconds: float) -> RenderableType:
        """Returns the live picture: the figures of the last complete second, a bar for each second, the nodes and the
        events.
        """
        rates = meter.per_second()
        last = meter.seconds[-2] if len(meter.seconds) > 1 else meter.seconds[-1]
        stats = Table.grid(padding=(0, 3))
        stats.add_row(
            f"[bold]{last.committed:,}[/] transfers/s",
            f"p50 {last.quantile_ms(0.5):.1f} ms",
            f"p99 {last.quantile_ms(0.99):.1f} ms",
            f"{meter.committed:,} committed, {meter.retried:,} of them retried",
            f"{meter.refused.total():,} did not happen, {meter.unknown:,} unknown",
        )
        width = max(10, min(self.console.width - 6, int(seconds) + 1))
        shown = rates[-width:]
        peak = max(shown, default=0) or 1
        chart = "".join(BARS[min(7, rate * 8 // (peak + 1))] if rate else " " for rate in shown)
        # The chart shows only the last seconds. The column is negative if there was no kill, or it has scrolled out.
        kill_column = -1 if self.killed_s is None else int(self.killed_s) - (len(rates) - len(shown))
        arrow = " " * kill_column + "[red]▲ kill -9[/]" if kill_column >= 0 else ""
        events = "\n".join(f"{at_s:5.1f} s  {message}" for at_s, message in self.events[-8:])
        parts: list[RenderableType] = [stats, f"[cyan]{chart}[/] up to {peak:,}/s", arrow, *nodes, events]
        return Panel(Group(*parts), title=f"{len(rates)} of {seconds:.0f} s", title_align="left")
