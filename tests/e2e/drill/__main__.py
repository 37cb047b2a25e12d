"""Runs the drill, prints its table, and exits with 1 if a fault was reported late or steady load raised an alert."""

from __future__ import annotations

import argparse
import random
import re
import sys
import tempfile
import time
from pathlib import Path

from rich.console import Console
from rich.table import Table

from tests.e2e.drill.faults import FAULTS, DrillFault
from tests.e2e.drill.testbed import DrillTestbed, running
from tests.support.cluster import keep_on_failure

LIMITS_S = {"alert": 15, "baseline": 60}
RECOVERY_S = 360
PAUSE_S = 20
MINUTES = """import json, time
from monitoring.history import store
now = int(time.time()) // 60
print(json.dumps(store.minutes(range(now - {minutes}, now))))"""


def steady(testbed: DrillTestbed, minutes: int) -> bool:
    """Lets the load run, and returns whether no alert has fired."""
    print(f"The load runs for {minutes} minutes without a fault.", flush=True)
    time.sleep(60 * minutes)
    fired = testbed.alerts("firing") + testbed.alerts("resolved")
    print(f"It has raised {len(fired)} alerts.", *(f"{each['since']} {each['words']}" for each in fired), sep="\n  ")
    return not fired


def inject(testbed: DrillTestbed, fault: DrillFault, table: Table) -> bool:
    """Causes a fault, adds its row to the table, and returns whether it was reported in time and with its cause."""
    existing = testbed.anomalies()
    reports = dict[tuple[str, str], float]()
    diagnosis = ""
    with fault.cause(testbed) as pattern:
        began = time.monotonic()
        while not diagnosis and time.monotonic() - began < LIMITS_S["baseline"]:
            time.sleep(0.25)
            alerts = testbed.alerts("firing")
            anomalies = testbed.anomalies()
            seconds = time.monotonic() - began
            for id in anomalies.keys() - existing.keys():
                if anomalies[id].startswith(fault.series):
                    reports.setdefault(("baseline", anomalies[id]), seconds)
            for alert in alerts:
                reports.setdefault(("alert", alert["check"]), seconds)
                if re.search(pattern, testbed.admin.get(f"/admin/alerts/{alert['id']}/")):
                    diagnosis = f"yes, after {seconds:.1f} s: {alert['words']}"
    is_in_time = any(seconds <= LIMITS_S[kind] for (kind, _), seconds in reports.items())
    first = next(((" ".join(by), f"{seconds:.1f} s") for by, seconds in reports.items()), ("nothing", "-"))
    table.add_row(fault.title, *first, "yes" if is_in_time else "NO", diagnosis or "no")
    return is_in_time


def wait_until_healthy(testbed: DrillTestbed) -> None:
    deadline = time.monotonic() + RECOVERY_S
    while problems := testbed.problems():
        assert time.monotonic() < deadline, f"the cluster is not healthy after {RECOVERY_S} s: {problems}"
        time.sleep(0.5)


def drill(directory: Path, options: argparse.Namespace) -> int:
    table = Table("fault", "reported first by", "after", "in time", "the page names the cause")
    with running(directory) as testbed:
        passed = [steady(testbed, options.steady)]
        if options.record:
            options.record.write_text(testbed.web.manage("shell", "-v0", "-c", MINUTES.format(minutes=options.steady)))
        try:
            for name in options.only:
                wait_until_healthy(testbed)
                print(f"Next fault: {FAULTS[name].title}", flush=True)
                passed.append(inject(testbed, FAULTS[name], table))
                time.sleep(PAUSE_S + random.uniform(0, 5))  # Faults must not keep step with the checks.
            wait_until_healthy(testbed)
        finally:
            Console(width=140).print(table)
    return 0 if all(passed) else 1


def main() -> int:
    parser = argparse.ArgumentParser(prog="make drill", description=__doc__)
    parser.add_argument("--steady", type=int, default=2, metavar="MINUTES", help="of load before the first fault")
    parser.add_argument("--record", type=Path, metavar="FILE", help="gets the history of these minutes as JSON")
    parser.add_argument("--only", nargs="*", choices=FAULTS, default=list(FAULTS), help="the faults; may be none")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="txstore-drill-"))
    return keep_on_failure(directory, lambda: drill(directory, options))


if __name__ == "__main__":
    sys.exit(main())
