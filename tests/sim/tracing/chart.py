"""Draws a run as a message chart, with the time on the left, a column per node and an arrow per message.

    │ up   ┆ paused   (blank) down    ──> delivered   ──x lost
    > request   < answer   L leads   l stops leading   s synced   X crashed   ^ started

Heartbeats are only counted. No line is wider than WIDTH.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from tests.sim.env.timeline import SECOND
from tests.sim.tracing.recorder import DOWN, PAUSED, UP, ChartEvent

WIDTH = 160
LAST = 60
COLUMN = 9  # characters between two nodes
SUMMARY_EVERY = 15  # the minimum number of lines between two heartbeat summaries
GAP_S = 0.3  # after a gap of this length, the summary is printed earlier
LEGEND = __doc__.splitlines()[2:4]
_LIFELINES = {UP: "│", PAUSED: "┆", DOWN: " "}


def chart(steps: Iterable[ChartEvent], last: int = 0) -> list[str]:
    """Returns the legend and the `last` lines of the chart, or all lines if `last` is 0."""
    lines = list(_lines(steps))
    if last:
        lines = lines[-last:]
    return [*LEGEND, *lines] if lines else []


def heading(nodes: int) -> str:
    return " " * 12 + "".join(f"n{number}".ljust(COLUMN + 1) for number in range(1, nodes + 1)) + " group"


def _lines(steps: Iterable[ChartEvent]) -> Iterator[str]:
    heartbeats = _Heartbeats()
    shown = 0
    counted_at = 0
    columns = 0
    before = 0
    for step in steps:
        if len(step.node_states) != columns:
            columns = len(step.node_states)
            yield heading(columns)
        if (
            heartbeats
            and not step.is_heartbeat
            and (shown - counted_at >= SUMMARY_EVERY or step.at - before > GAP_S * SECOND)
        ):
            yield heartbeats.line(before)
            counted_at = shown
        if step.is_heartbeat:
            heartbeats.add(step)
            continue
        shown = shown + 1
        before = step.at
        yield _line(step.at, _drawing(step), step.group, _text(step))
    if heartbeats:
        yield heartbeats.line(before)


def _line(at: int, drawing: str, group: str, text: str) -> str:
    line = f"{at / SECOND:10.4f}  {drawing}  {group:4} {text}".rstrip()
    return line if len(line) <= WIDTH else line[: WIDTH - 1] + "…"


def _text(step: ChartEvent) -> str:
    """Puts the marks first, so that truncating the line does not remove them."""
    return f"({', '.join(step.labels)}) {step.text}" if step.labels else step.text


def _drawing(step: ChartEvent) -> str:
    cells = list((" " * COLUMN).join(_LIFELINES[state] for state in step.node_states))
    place = (step.node - 1) * (COLUMN + 1)
    if step.to:
        _draw_arrow(cells, place, (step.to - 1) * (COLUMN + 1), step.is_lost)
    elif step.node and step.sign:
        cells[place] = step.sign
    return "".join(cells)


def _draw_arrow(cells: list[str], begin: int, end: int, lost: bool) -> None:
    forward = 1 if begin < end else -1
    for place in range(begin + forward, end, forward):
        cells[place] = "─" if cells[place] == " " else "┼"
    cells[begin] = "├" if forward > 0 else "┤"
    cells[end - forward] = "x" if lost else ">" if forward > 0 else "<"


class _Heartbeats:
    """Collects the heartbeats since the last summary."""

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self._from: Counter[tuple[int, str]] = Counter()
        self._count = 0
        self._lost = 0
        self._last: ChartEvent | None = None

    def __bool__(self) -> bool:
        return self._count > 0

    def add(self, step: ChartEvent) -> None:
        self._last = step
        self._count += 1
        self._lost += step.is_lost
        if step.text.split()[0] == "Heartbeat":
            self._from[step.node, step.group] += 1

    def line(self, after: int) -> str:
        """Returns the summary, dated no earlier than `after` even if some heartbeats came before that."""
        assert self._last is not None, "there are no heartbeats to summarize"
        leaders: dict[int, list[str]] = {}
        for node, group in sorted(self._from):
            leaders.setdefault(node, []).append(group)
        senders = ", ".join(f"n{node} for {' '.join(groups)}" for node, groups in leaders.items())
        lost = f", {self._lost} lost" if self._lost else ""
        text = f"{self._count} heartbeats and answers{lost}" + (f": {senders}" if senders else "")
        drawing = "".join(char if char != " " else "·" for char in _drawing(ChartEvent(0, self._last.node_states, "")))
        line = _line(max(after, self._last.at), drawing, "", text)
        self._clear()
        return line
