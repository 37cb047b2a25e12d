"""Runs Django's own test suite on `txstore.backend` (`make django-suite`, or with `MODULES="basic lookup"`).

It downloads the source of the installed Django to `build/`. The modules run in batches, each on clusters of its own.
Each batch leaves the output of Django's `runtests.py` in `build/django-suite/`. Exits with 1 if a test fails.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from tests.support.cluster import ROOT
from tests.support.django_source import fetch

LOGS = ROOT / "build" / "django-suite"
# `runtests.py` leaves out the first three too. The last one tests the sources of Django's manual.
EXCLUDED = {"gis_tests", "import_error_package", "test_runner_apps", "sphinx"}
OPTIONS = ("--settings", "tests.pgwire.django_settings", "--parallel", "1", "--noinput", "-v2")
BATCH = 10


def modules_of(suite: Path) -> list[str]:
    return sorted({each.parent.name for each in suite.glob("*/__init__.py")} - EXCLUDED)


def run(suite: Path, batch: list[str]) -> tuple[Counter[str], list[str]]:
    """Returns how many tests ran, were skipped, are listed exceptions and failed, and a line for each failure."""
    LOGS.mkdir(parents=True, exist_ok=True)
    log = LOGS / f"{batch[0]}.log"
    with log.open("w") as output:
        command = [sys.executable, str(suite / "runtests.py"), *OPTIONS, *batch]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        # Some tests leave a folder `cache` where they run. Elsewhere, the next run would take it for that module.
        done = subprocess.run(command, cwd=suite, env=environment, stdout=output, stderr=subprocess.STDOUT, check=False)
    text = log.read_text(errors="replace")
    failures = sorted(set(re.findall(r"^(?:FAIL|ERROR): \w+ \((\S+)\)", text, re.M)))
    ran = re.findall(r"^Ran (\d+) tests? in", text, re.M)
    skipped = re.findall(r"^(?:OK|FAILED) .*skipped=(\d+)", text, re.M)
    listed = len(re.findall(r"skipped .(?:design|gap): ", text))
    counts = Counter(ran=int(ran[-1]) if ran else 0, listed=listed, failed=len(failures))
    counts["skipped"] = int(skipped[-1]) - listed if skipped else 0
    if done.returncode and not failures:
        counts["broken"], failures = 1, [f"the whole batch, with exit code {done.returncode}"]
    return counts, [f"  FAILED {each} ({log.relative_to(ROOT)})" for each in failures]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.pgwire.django_suite")
    parser.add_argument("modules", nargs="*", help="modules, classes or tests; all by default")
    parser.add_argument("--jobs", type=int, default=2, help="how many batches run at once")
    arguments = parser.parse_args()
    suite, began = fetch(), time.monotonic()
    modules = arguments.modules or modules_of(suite)
    batches = [modules[at : at + BATCH] for at in range(0, len(modules), BATCH)]
    total: Counter[str] = Counter()
    with ThreadPoolExecutor(arguments.jobs) as pool:
        running = {pool.submit(run, suite, batch): batch for batch in batches}
        for number, future in enumerate(as_completed(running), 1):
            (counts, failures), batch = future.result(), running[future]
            total += counts
            progress = f"{time.monotonic() - began:5.0f} s  {number} of {len(batches)}"
            print(f"{progress}  {batch[0]} to {batch[-1]}: {counts['ran']} tests", *failures, sep="\n", flush=True)
    passed = total["ran"] - total["skipped"] - total["listed"] - total["failed"]
    print(f"{passed} tests passed, {total['failed']} failed, {total['listed']} are listed exceptions, ", end="")
    print(f"and Django skipped {total['skipped']}.")
    return int(total["failed"] + total["broken"] > 0)


if __name__ == "__main__":
    sys.exit(main())
