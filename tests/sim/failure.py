"""Explains a failing run with its violation, its replay command, its remaining events and a chart of its last steps.

A violation found at the end of a run concerns a much earlier event. If its message names requests or transactions, the
chart ends shortly after the last step that mentions one of them.
"""

from __future__ import annotations

import re

from tests.sim.report import Report
from tests.sim.shrink import MAX_RUNS, shrink
from tests.sim.simulation import simulate
from tests.sim.tracing import formatting
from tests.sim.tracing.chart import LAST, WIDTH, chart
from tests.sim.tracing.recorder import ChartEvent, Recorder

CONTEXT_STEPS = 20  # steps shown after the last one that the violation names
_REQUEST = re.compile(r"operation (\d+)")


def explain(report: Report, max_runs: int = MAX_RUNS) -> str:
    """Replays a failing run and returns the explanation. The run is shrunk first unless `max_runs` is 0."""
    lines = [f"FAILED {report.violation}", f"  replay: {report.command}"]
    small, runs = shrink(report, max_runs) if max_runs else (report, 0)
    recorder = Recorder()
    small = simulate(small.seed, small.requested_profile, small.without, recorder)
    if max_runs:
        sizes = f"{len(report.events)} events to {len(small.events)}"
        lines += [f"  shrunk: {sizes} in {runs} runs, profile {small.profile}", f"  replay: {small.command}"]
    if small.without:
        lines += [f"  {event}"[:WIDTH] for event in sorted(small.events, key=lambda event: event.due)]
    lines += ["", *chart(cut_at(recorder.steps, small.violation), LAST)]
    return "\n".join([*lines, " " * 12 + formatting.with_short_ids(small.violation)])


def cut_at(steps: list[ChartEvent], violation: str) -> list[ChartEvent]:
    """Returns the steps up to the last one that concerns the violation, and CONTEXT_STEPS more."""
    names = [f"request {number} gets" for number in _REQUEST.findall(violation)]
    names += [match[0] for match in re.finditer(r"\bn\d+\.\d+\.\d+\b", formatting.with_short_ids(violation))]
    for end in range(len(steps), 0, -1):
        if any(name in steps[end - 1].text for name in names):
            return steps[: end + CONTEXT_STEPS]
    return steps
