"""Runs each application's steps on a new PostgreSQL and on a new cluster, and prints a table of the results.

Exits with 1 if an outcome differs, unless the application lists it as known. A run of one side is compared with the
last run of the other, if there is one.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from tests.apps.application import Application, included
from tests.apps.comparison import SIDES, Result, differences, run, saved, server
from tests.support.cluster import ROOT

LOGS = ROOT / "build" / "apps-logs"
HEADER = "| application | step | PostgreSQL | txstore | ratio of times | differences |\n|---|---|---|---|---|---|"


def log_of(app: Application, step: str, side: str) -> Path:
    return LOGS / f"{app.name}-{step}-{side}.log"


def run_steps(app: Application, steps: list[str], side: str, nodes: int) -> None:
    with server(side, app.name, nodes=nodes) as connection:
        for step in steps:
            log = log_of(app, step, side)
            print(f"{log.relative_to(ROOT)}: ", end="", flush=True)
            print(summary(run(app.steps[step], app.variables() | connection, log)), flush=True)


def summary(result: Result | None) -> str:
    if result is None:
        return "not run"
    counts = [f"{len(names):,} {outcome}" for outcome in ("passed", "failed") if (names := result.having(outcome))]
    return ", ".join([*counts, f"{result.seconds:.1f} s"])


def report(steps: list[tuple[Application, str]]) -> bool:
    """Prints the differences and the table, and returns whether a difference is not a known one."""
    rows = []
    lines = []
    has_unknown = False
    for app, step in steps:
        postgres, store = (saved(log_of(app, step, side)) for side in SIDES)
        found = differences(postgres, store)
        for name, description in found.items():
            reason = f" (known: {app.known[name]})" if name in app.known else ""
            lines.append(f"{app.name}, {step}: {name}: {description}{reason}")
            has_unknown |= not reason
        ratio = f"{store.seconds / postgres.seconds:.1f}" if postgres and store else ""
        rows.append(f"| {app.name} | {step} | {summary(postgres)} | {summary(store)} | {ratio} | {len(found)} |")
    print(*lines, "", HEADER, *rows, sep="\n")
    return has_unknown


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.apps", description=__doc__)
    parser.add_argument("apps", nargs="*", default=included(), help=f"{', '.join(included())}, or your own folder")
    parser.add_argument("--side", choices=SIDES, help="run only this side")
    parser.add_argument("--step", action="append", help="run only this step, such as migrate or tests")
    parser.add_argument("--nodes", type=int, default=1, help="the size of the cluster")
    arguments = parser.parse_args()
    try:
        apps = [Application.named(name) for name in arguments.apps]
    except FileNotFoundError as error:
        parser.error(f"{error.filename} does not exist; name such a folder, or one of {', '.join(included())}")
    if unknown := set(arguments.step or ()) - {step for app in apps for step in app.steps}:
        parser.error(f"none of these applications has the step {min(unknown)}")
    ran = []
    for app in apps:
        if steps := [step for step in app.steps if step in (arguments.step or app.steps)]:
            app.install()
            for side in [arguments.side] if arguments.side else SIDES:
                run_steps(app, steps, side, arguments.nodes)
            ran += [(app, step) for step in steps]
    return int(report(ran))


if __name__ == "__main__":
    sys.exit(main())
