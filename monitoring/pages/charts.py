"""Computes the numbers and positions of charts, with pure functions and without markup.

Positions are percentages of the width. They are strings, so that templates print them unchanged.
"""

import itertools
from enum import StrEnum
from typing import Any

from txstore.protocol.ids import node_name
from txstore.protocol.requests import TraceStep

RATE_SECONDS = 10
SHOWN_SECONDS = 120
TICKS = 4  # the labels on the time axis of a timeline


class Phase(StrEnum):
    """The activity of a lane between two steps. Each phase has its own colour in the timeline."""

    RUN = "run"
    LOCK = "lock"
    LOG = "log"
    WAIT = "wait"
    DECIDE = "decide"


PHASES = {
    Phase.RUN: "runs the statements",
    Phase.LOCK: "waits for a lock",
    Phase.LOG: "waits for its log",
    Phase.WAIT: "waits for the decision",
    Phase.DECIDE: "waits for the commit group",
}
# The phase that begins with each step of a trace (nodes/core/trace_events.py). Nothing is drawn after other steps.
_PHASE_FROM = {
    "begun": Phase.RUN,
    "sent": Phase.RUN,
    "voted": Phase.RUN,
    "decision asked": Phase.DECIDE,
    "arrived": Phase.RUN,
    "waits for a lock": Phase.LOCK,
    "evaluated": Phase.LOG,
    "prepared": Phase.WAIT,
    "unprepared": Phase.RUN,
    "in doubt": Phase.WAIT,
}
# A shard takes these steps when it applies an entry of its log. Before any other, it has only waited for the gateway.
_LOGGED_STEPS = ("prepared", "unprepared", "committed", "aborted", "ended")


def columns(per_second: list[list[int]]) -> list[list[int]]:
    """Returns the lists [seconds, committed, read, aborted] for the last SHOWN_SECONDS, without gaps.

    `per_second` comes from the status, and has [second, committed, aborted, read] for each second, oldest first.
    """
    if not per_second:
        return [[], [], [], []]
    by_second = {entry[0]: entry[1:] for entry in per_second}
    last = per_second[-1][0]
    seconds = list(range(max(per_second[0][0], last - SHOWN_SECONDS + 1), last + 1))
    rows = [by_second.get(second, [0, 0, 0]) for second in seconds]
    return [seconds, [row[0] for row in rows], [row[2] for row in rows], [row[1] for row in rows]]


def rates(per_second: list[list[int]]) -> tuple[float, float, float]:
    """Returns the average commits, reads and aborts per second over the last RATE_SECONDS."""
    _, *counted = columns(per_second)
    committed, read, aborted = (sum(counts[-RATE_SECONDS:]) / RATE_SECONDS for counts in counted)
    return committed, read, aborted


def format_duration(us: int) -> str:
    """Formats a duration like `380 µs`, `4.2 ms`, `1.3 s` or `4 min`."""
    if us < 1_000:
        return f"{us} µs"
    if us < 100_000:
        return f"{us / 1_000:.1f} ms"
    if us < 1_000_000:
        return f"{us / 1_000:.0f} ms"
    return format_age(us // 1_000) if us >= 60_000_000 else f"{us / 1_000_000:.1f} s"


def format_age(ms: int) -> str:
    """Formats an age like `0.4 s`, `14 s`, `3 min`, `5 h` or `2 days`."""
    seconds = max(0, ms) / 1_000
    if seconds < 2:
        return f"{seconds:.1f} s"
    # A unit is used from two of it on, so 90 minutes stay "90 min". `least` and `length` are in seconds.
    for least, unit, length in ((172_800, "days", 86_400), (7_200, "h", 3_600), (120, "min", 60)):
        if seconds >= least:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.0f} s"


def format_bytes(size: int) -> str:
    """Formats a size like `64 KiB`, `512 MiB` or `14.2 GiB`."""
    if size < 1 << 20:
        return f"{size >> 10} KiB"
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.0f} MiB"


def node_label(node: int) -> str:
    """Returns the name of the node that took a step, or "" for the node 0, which marks a client program's step."""
    return node_name(node) if node else ""


def timeline(steps: list[TraceStep], commit_us: int | None = None) -> dict[str, Any]:
    """Returns lanes with their points and spans on a common axis, or {} if there are no steps.

    A lane is the gateway, a group on a node, or a program's database. Lanes are ordered by their first step. A decision
    is drawn only where it was first applied, because nothing waits for the commit group's other replicas.

    `commit_us` is how long the commit of an interactive transaction took. Its shards log nothing before that, so they
    cannot have waited longer for their logs. It is a duration, because each lane has the clock of its own node.
    """
    steps = _without_followers(steps)
    if not steps:
        return {}
    start_us = min(step.at_us for step in steps)
    total_us = max(1, max(step.at_us for step in steps) - start_us)
    lanes: dict[tuple[int, str], list[TraceStep]] = {}
    for step in sorted(steps, key=lambda step: step.at_us):
        lanes.setdefault((step.node, step.group), []).append(step)
    drawn = [
        _lane(node, group, lane_steps, start_us, total_us, commit_us) for (node, group), lane_steps in lanes.items()
    ]
    used = {span["phase"] for lane in drawn for span in lane["spans"]}
    return {
        "lanes": drawn,
        "ticks": ticks(total_us),
        "phases": [{"phase": phase, "message": message} for phase, message in PHASES.items() if phase in used],
        "total": format_duration(total_us),
    }


def ticks(total_us: int) -> list[dict[str, str]]:
    """Returns the labels of a time axis."""
    return [
        {"left": percent(tick, TICKS - 1), "text": format_duration(total_us * tick // (TICKS - 1))}
        for tick in range(TICKS)
    ]


def _without_followers(steps: list[TraceStep]) -> list[TraceStep]:
    """Leaves out the step "decision applied" of every replica but the first."""
    applied = [step for step in steps if step.step == "decision applied"]
    first = min(applied, key=lambda step: step.at_us, default=None)
    return [step for step in steps if step.step != "decision applied" or step is first]


def _lane(
    node: int, group: str, steps: list[TraceStep], start_us: int, total_us: int, commit_us: int | None
) -> dict[str, Any]:
    """Returns a point for each of the lane's steps, and a span for each phase between two of them."""
    spans = []
    for step, following in itertools.pairwise(steps):
        phase = _PHASE_FROM.get(step.step)
        from_us = step.at_us
        if phase == Phase.LOG and commit_us is not None:
            from_us = max(from_us, following.at_us - commit_us)
        was_idle = phase == Phase.LOG and (following.step not in _LOGGED_STEPS or commit_us == 0)
        # Until it first sends a step, the gateway of an interactive transaction may have waited for its client.
        may_be_idle = step.step == "begun" and commit_us is not None
        if phase is not None and not was_idle and not may_be_idle:
            left = from_us - start_us
            width = following.at_us - from_us
            message = f"{PHASES[phase]}: {format_duration(width)}"
            spans.append(
                {
                    "phase": phase,
                    "left": percent(left, total_us),
                    "width": percent(width, total_us),
                    "message": message,
                }
            )
    points = [
        {
            "left": percent(step.at_us - start_us, total_us),
            "message": f"{step.step}, at {format_duration(step.at_us - start_us)}",
        }
        for step in steps
    ]
    name = group or "gateway"
    return {"name": name, "node": node_label(node), "points": points, "spans": spans}


def percent(part: int, whole: int) -> str:
    return f"{100 * part / whole:.2f}"
