"""Computes and formats the figures of the shapes."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from benchmarks.report import MEAN_TARGET, WORST_TARGET
from benchmarks.shapes.connections import Answer
from benchmarks.shapes.statements import Shape

COMMIT_TARGET = 0.6  # the ratio to the time of 0.5.0, for the shapes that the embedded PostgreSQL evaluates
SLOWEST_LISTED = 15


@dataclass
class Timing:
    """The result of one shape through one interface.

    `ms` has the median time of each side: this checkout, PostgreSQL, and perhaps an earlier commit. A side that has
    given a wrong answer has None there, and an entry in `problems`. `evaluators` counts the checkout's statements.
    `first_ms` has each side's first execution, which includes its planning.
    """

    shape: str
    interface: str
    ms: list[float | None]
    evaluators: dict[str, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    first_ms: list[float | None] = field(default_factory=list)

    def ratio(self, side: int = 1) -> float | None:
        """Returns the checkout's time over that of another side."""
        ours, theirs = (self.ms[0], self.ms[side]) if side < len(self.ms) else (None, None)
        return ours / theirs if ours and theirs else None


def problem(shape: Shape, answer: Answer, expected: Answer) -> str:
    """Says what is wrong with a side's answer, if anything. `expected` is PostgreSQL's."""
    if answer.error and not (shape.sqlstate and answer.sqlstate == shape.sqlstate):
        return f"failed with {answer.sqlstate} {answer.error}"
    if shape.sqlstate and not answer.error:
        return f"did not fail with {shape.sqlstate}"
    if answer.content != expected.content:
        return f"answered {answer.content[1]!s:.300} instead of {expected.content[1]!s:.300}"
    return ""


def mean_and_worst(timings: list[Timing], side: int = 1) -> dict[str, float]:
    """Returns the geometric `mean` and the `worst` of the ratios to a side, or nothing if there is no ratio."""
    ratios = [ratio for timing in timings if (ratio := timing.ratio(side))]
    return {"mean": round(statistics.geometric_mean(ratios), 2), "worst": round(max(ratios), 2)} if ratios else {}


def heading(title: str, commit: str | None) -> str:
    titles = [title, "evaluator", "txstore, ms", "PostgreSQL, ms", "ratio"]
    return _heading([*titles, f"{commit}, ms", "ratio"] if commit else titles)


def line(timing: Timing, title: str) -> str:
    evaluators = ", ".join(name if count == 1 else f"{count} {name}" for name, count in timing.evaluators.items())
    cells = [title, evaluators, _number(timing.ms[0])]
    for side in range(1, len(timing.ms)):
        cells += [_number(timing.ms[side]), _number(timing.ratio(side))]
    return _row(cells)


def report(timings: list[Timing], commit: str | None) -> str:
    """Lists the slowest shapes, and the mean and worst ratios beside their targets."""
    slowest = sorted(timings, key=lambda timing: -(timing.ratio() or 0))[:SLOWEST_LISTED]
    lines = [
        heading("the slowest", commit),
        *(line(timing, f"{timing.shape}, {timing.interface}") for timing in slowest),
    ]
    groups: dict[str, list[Timing]] = {}
    for timing in timings:
        groups.setdefault(timing.interface, []).append(timing)
    groups["all"] = timings
    groups["with the evaluator postgres"] = [timing for timing in timings if "postgres" in timing.evaluators]
    # The later interfaces may find the plans of the first one.
    groups["first executions"] = [replace(timing, ms=timing.first_ms) for timing in groups[timings[0].interface]]
    peers = ["PostgreSQL", commit] if commit else ["PostgreSQL"]
    lines.append(
        _heading(["ratios", *(f"to {peer}: {name}" for peer in peers for name in ("geometric mean", "worst"))])
    )
    for title, group in groups.items():
        ratios = [mean_and_worst(group, side) for side in range(1, len(peers) + 1)]
        lines.append(_row([title, *(_number(figures.get(name)) for figures in ratios for name in ("mean", "worst"))]))
    lines.append(f"\nThe targets are {MEAN_TARGET:g} x PostgreSQL's time in the mean, and {WORST_TARGET:g} x at worst.")
    if commit:
        lines.append(f"With the evaluator postgres, the target is {COMMIT_TARGET:g} x the time of 0.5.0.")
    return "\n".join(lines)


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def _heading(titles: list[str]) -> str:
    return f"\n{_row(titles)}\n{_row('---' for _ in titles)}"


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"
