"""Computes and formats the figures of an application's tours. Each pair has txstore's value and then PostgreSQL's."""

from __future__ import annotations

import statistics
from collections import Counter
from dataclasses import dataclass, field

EVALUATORS = ("shards", "gateway", "postgres")
PLAN_MISSES = "plan misses"


@dataclass
class FlowFigures:
    """The results of one flow.

    `seconds` has a pair for each tour. `statements` is the number that Django has sent in the second tour, and `counts`
    are txstore's counters of that tour, by evaluator and for PLAN_MISSES. `problems` are errors and differences.
    """

    name: str
    seconds: list[tuple[float, float]] = field(default_factory=list)
    statements: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)

    @property
    def first(self) -> tuple[float, float]:
        return self.seconds[0]

    @property
    def repeated(self) -> tuple[float, float]:
        ours, theirs = zip(*self.seconds[1:], strict=True)
        return statistics.median(ours), statistics.median(theirs)


def summary(flows: list[FlowFigures]) -> dict[str, float]:
    """Returns the median and worst ratios of the flows without a problem, and `plan_hits` in percent if it is known."""
    figures: dict[str, float] = {"failed": sum(bool(flow.problems) for flow in flows)}
    if sound := [flow for flow in flows if not flow.problems]:
        for name, pairs in (("first", [flow.first for flow in sound]), ("repeated", [flow.repeated for flow in sound])):
            ratios = [ours / theirs for ours, theirs in pairs]
            figures[f"{name}_median"] = round(statistics.median(ratios), 2)
            figures[f"{name}_worst"] = round(max(ratios), 2)
    if statements := sum(flow.counts[evaluator] for flow in flows for evaluator in EVALUATORS):
        figures["plan_hits"] = round(100 * (1 - sum(flow.counts[PLAN_MISSES] for flow in flows) / statements), 2)
    return figures


def report(name: str, flows: list[FlowFigures]) -> str:
    """Formats a Markdown table, the summary, and the first problem of each flow."""
    figures = summary(flows)
    counters = (*EVALUATORS, PLAN_MISSES) if "plan_hits" in figures else ()
    titles = [name, "first, ms", "ratio", "repeated, ms", "ratio", "statements", *counters]
    rows = [titles, ["---"] * len(titles)]
    for flow in flows:
        title = f"{flow.name} (FAILED)" if flow.problems else flow.name
        counts = [flow.statements, *(flow.counts[counter] for counter in counters)]
        rows.append([title, *_times(*flow.first), *_times(*flow.repeated), *map(str, counts)])
    lines = ["", *(f"| {' | '.join(row)} |" for row in rows), ""]
    for kind in ("first", "repeated"):
        if f"{kind}_median" in figures:
            median, worst = figures[f"{kind}_median"], figures[f"{kind}_worst"]
            lines.append(f"A {kind} flow takes {median} x PostgreSQL's time at the median, and at worst {worst} x.")
    if counters:
        lines.append(f"In the second tour, {figures['plan_hits']} % of the statements found their plan.")
    lines.append(f"Of {len(flows)} flows, {figures['failed']} failed or had different responses.")
    return "\n".join([*lines, *(f"\n{flow.name}, {flow.problems[0]}" for flow in flows if flow.problems)])


def _times(ours: float, theirs: float) -> tuple[str, str]:
    return f"{ours * 1000:.0f} / {theirs * 1000:.0f}", f"{ours / theirs:.1f}"
