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

from tests.e2e.drill.faults import FAULTS, Fault
from tests.e2e.drill.site import Site, running
from tests.support.cluster import kept_if_failed
from tests.support.containers import wait_until

LIMITS_S = {"alert": 15, "baseline": 60}
RECOVERY_S, REST_S = 360, 20
MINUTES = """import json, time
from monitoring.history import store
now = int(time.time()) // 60
print(json.dumps(store.minutes(range(now - {minutes}, now))))"""


def steady(site: Site, minutes: int) -> bool:
    """Lets the load run, and returns whether no alert has fired."""
    print(f"The load runs for {minutes} minutes without a fault.", flush=True)
    time.sleep(60 * minutes)
    fired = site.alerts("firing") + site.alerts("resolved")
    print(f"It has raised {len(fired)} alerts.", *(f"{each['since']} {each['words']}" for each in fired), sep="\n  ")
    return not fired


def strike(site: Site, fault: Fault, table: Table) -> bool:
    """Causes a fault, adds its row to the table, and returns whether it was reported in time and with its cause."""
    known, reports, named = site.anomalies(), dict[tuple[str, str], float](), ""
    with fault.cause(site) as pattern:
        began = time.monotonic()
        while not named and time.monotonic() - began < LIMITS_S["baseline"]:
            time.sleep(0.25)
            alerts, anomalies, seconds = site.alerts("firing"), site.anomalies(), time.monotonic() - began
            for id in anomalies.keys() - known.keys():
                if anomalies[id].startswith(fault.series):
                    reports.setdefault(("baseline", anomalies[id]), seconds)
            for alert in alerts:
                reports.setdefault(("alert", alert["check"]), seconds)
                if re.search(pattern, site.admin.get(f"/admin/alerts/{alert['id']}/")):
                    named = f"yes, after {seconds:.1f} s: {alert['words']}"
    is_in_time = any(seconds <= LIMITS_S[kind] for (kind, _), seconds in reports.items())
    first = next(((" ".join(by), f"{seconds:.1f} s") for by, seconds in reports.items()), ("nothing", "-"))
    table.add_row(fault.title, *first, "yes" if is_in_time else "NO", named or "no")
    return is_in_time


def drill(directory: Path, options: argparse.Namespace) -> int:
    table = Table("fault", "reported first by", "after", "in time", "the page names the cause")
    with running(directory) as site:
        passed = [steady(site, options.steady)]
        if options.record:
            options.record.write_text(site.web.manage("shell", "-v0", "-c", MINUTES.format(minutes=options.steady)))
        try:
            for name in options.only:
                wait_until("the cluster is healthy", site.problems, RECOVERY_S)
                print(f"Next fault: {FAULTS[name].title}", flush=True)
                passed.append(strike(site, FAULTS[name], table))
                time.sleep(REST_S + random.uniform(0, 5))  # Faults must not keep step with the checks.
            wait_until("the cluster is healthy", site.problems, RECOVERY_S)
        finally:
            Console(width=140).print(table)
    return 0 if all(passed) else 1


def main() -> int:
    parser = argparse.ArgumentParser(prog="make drill", description=__doc__)
    parser.add_argument("--steady", type=int, default=2, metavar="MINUTES", help="of load before the first fault")
    parser.add_argument("--record", type=Path, metavar="FILE", help="gets the history of these minutes as JSON")
    parser.add_argument("--only", nargs="*", choices=FAULTS, default=list(FAULTS), help="the faults; may be none")
    options, directory = parser.parse_args(), Path(tempfile.mkdtemp(prefix="txstore-drill-"))
    return kept_if_failed(directory, lambda: drill(directory, options))


if __name__ == "__main__":
    sys.exit(main())
