"""Lays out the timings of a transaction (nodes/recorders/waterfall.py) as a waterfall, with pure functions.

Each row is a statement, and its bar begins with the client's pause before it. A text that ran FOLDED_FROM times or more
has a single row. Its bar then has the sums of all runs, on a line that reaches from the first run to the last.
"""

from enum import StrEnum
from typing import Any

from msgspec.structs import replace

from monitoring.pages import charts
from txstore.protocol.requests import StatementTiming, TimingKind, TxnSummary

FOLDED_FROM = 3


class Part(StrEnum):
    """A part names what a transaction spends time on. The values select CSS classes."""

    IDLE = "wait"
    PLANNING = "planning"
    LOCKS = "lock"
    EXECUTING = "run"
    ONE_SHOT = "one-shot"
    COMMIT = "decide"
    OTHER = "other"


PART_LABELS = {
    Part.IDLE: "client idle",
    Part.PLANNING: "planning",
    Part.LOCKS: "waiting for locks",
    Part.EXECUTING: "reading and executing",
    Part.ONE_SHOT: "executing and committing in one request",
    Part.COMMIT: "commit",
    Part.OTHER: "other work of the session",
}
_WORK = {TimingKind.ONE_SHOT: Part.ONE_SHOT, TimingKind.COMMIT: Part.COMMIT}
_TITLES = {
    TimingKind.COMMIT: "COMMIT",
    TimingKind.REMAINING: "statements with other texts",
    TimingKind.IDLE: "no further statement",
}


def waterfall(transaction: TxnSummary | None) -> dict[str, Any]:
    """Returns the rows, the axis and the total of each part, or {} if the gateway has no timings."""
    if transaction is None or not transaction.timings:
        return {}
    timings = _folded(transaction.timings)
    start_us = min(transaction.begun_us, *[timing.begun_us - idle_us for timing, idle_us in timings])
    total_us = max(1, max(transaction.ended_us, *[_end_of(timing) for timing, _ in timings]) - start_us)
    totals = dict.fromkeys(Part, 0)
    for timing, _ in timings:
        for part, duration_us in _parts(timing).items():
            totals[part] += duration_us
    totals[Part.OTHER] = total_us - sum(totals.values())
    return {
        "rows": [_row(timing, timing.begun_us - idle_us, start_us, total_us) for timing, idle_us in timings],
        "ticks": charts.ticks(total_us),
        "totals": [
            _described(part, duration_us) | {"share": f"{100 * duration_us / total_us:.0f}"}
            for part, duration_us in totals.items()
            if duration_us > 0
        ],
    }


def _folded(timings: list[StatementTiming]) -> list[tuple[StatementTiming, int]]:
    """Returns a timing for each row, with the client's pause before its first run, as far as that is known."""
    runs: dict[tuple[TimingKind, str], int] = {}
    for timing in timings:
        runs[timing.kind, timing.sql] = runs.get((timing.kind, timing.sql), 0) + timing.count
    rows: list[tuple[StatementTiming, int]] = []
    loops: dict[tuple[TimingKind, str], StatementTiming] = {}
    previous_us = 0  # when the timing before this one began
    for timing in timings:
        key = timing.kind, timing.sql
        if key in loops and timing.ended_us:
            loops[key].add(timing)
        else:
            # A node may have added up several pauses already. Their mean then stands for the first.
            first_idle_us = min(timing.idle_us // timing.count, max(0, timing.begun_us - previous_us))
            rows.append((replace(timing), first_idle_us))
            if runs[key] >= FOLDED_FROM:
                loops[key] = rows[-1][0]
        previous_us = timing.begun_us
    return rows


def _end_of(timing: StatementTiming) -> int:
    return timing.ended_us or timing.begun_us + timing.busy_us


def _parts(timing: StatementTiming) -> dict[Part, int]:
    """Divides the time of a timing among the parts, in the order in which they are drawn."""
    planning_us = max(0, min(timing.planning_us, timing.busy_us))
    lock_us = max(0, min(timing.lock_us, timing.busy_us - planning_us))
    return {
        Part.IDLE: timing.idle_us,
        Part.PLANNING: planning_us,
        Part.LOCKS: lock_us,
        _WORK.get(timing.kind, Part.EXECUTING): timing.busy_us - planning_us - lock_us,
    }


def _described(part: Part, duration_us: int) -> dict[str, str]:
    return {"part": part, "label": PART_LABELS[part], "duration": charts.format_duration(duration_us)}


def _row(timing: StatementTiming, from_us: int, start_us: int, total_us: int) -> dict[str, Any]:
    """Returns a row whose bar begins at `from_us`, on an axis that begins at `start_us`."""
    spans = []
    left_us = from_us - start_us
    for part, duration_us in _parts(timing).items():
        if duration_us > 0:
            place = {"left": charts.percent(left_us, total_us), "width": charts.percent(duration_us, total_us)}
            spans.append(_described(part, duration_us) | place)
            left_us += duration_us
    return {
        "title": _TITLES.get(timing.kind, ""),
        "sql": timing.sql,
        "count": timing.count,
        "is_running": not timing.ended_us,
        "duration": "" if timing.kind == TimingKind.IDLE else charts.format_duration(timing.busy_us),
        "left": charts.percent(from_us - start_us, total_us),
        "width": charts.percent(_end_of(timing) - from_us, total_us),
        "spans": spans,
    }
