"""Runs Django's own test suite with its own backend, on PostgreSQL and on the store (`make django-suite`).

It downloads the source of the installed Django to `build/`. The modules run in batches, each on new servers, and leave
their output in `build/django-suite/`. Only the tests that pass on PostgreSQL count. Exits with 1 if one of them does
not pass on the store, unless django_exceptions.toml lists it.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
import tomllib
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.apps import comparison
from tests.apps.comparison import COMMAND, POSTGRES, STORE, Result
from tests.support.cluster import ROOT
from tests.support.django_source import fetch

EXCEPTIONS = Path(__file__).with_name("django_exceptions.toml")
LOGS = ROOT / "build" / "django-suite"
# `runtests.py` leaves out the first three too. The last one tests the sources of Django's manual.
EXCLUDED = {"gis_tests", "import_error_package", "test_runner_apps", "sphinx"}
OPTIONS = ("--settings", "tests.e2e.sql.django.django_settings", "--parallel", "1", "--noinput", "-v2")
BATCH = 10


def modules_of(suite: Path) -> list[str]:
    return sorted({each.parent.name for each in suite.glob("*/__init__.py")} - EXCLUDED)


def log_of(batch: list[str], side: str) -> Path:
    return LOGS / f"{batch[0]}-{zlib.crc32(' '.join(batch).encode()):08x}-{side}.log"


def run(suite: Path, batch: list[str], side: str) -> Result:
    command = shlex.join([sys.executable, "-m", "recorded", "runtests", *OPTIONS, *batch])
    path = os.pathsep.join(map(str, (suite, ROOT, ROOT / "tests" / "apps" / "shared")))
    with comparison.server(side, "default", "other") as variables:
        return comparison.run(command, variables | {"PYTHONPATH": path}, log_of(batch, side))


def unlisted_failures(postgres: Result, store: Result) -> list[str]:
    if COMMAND in postgres.having("failed") | store.having("failed"):
        return ["the whole batch"]
    groups = tomllib.loads(EXCEPTIONS.read_text())
    listed = {test for kind in groups.values() for group in kind for test in group["tests"]}
    return sorted(postgres.having("passed") - store.having("passed") - listed)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.sql.django.django_suite")
    parser.add_argument("modules", nargs="*", help="modules, classes or tests; all by default")
    parser.add_argument("--jobs", type=int, default=2, help="how many batches run at once")
    parser.add_argument("--reuse", action="store_true", help="take PostgreSQL's results from the last run of a batch")
    arguments = parser.parse_args()
    suite = fetch()

    def on_both(batch: list[str]) -> tuple[Result, Result]:
        earlier = arguments.reuse and comparison.saved(log_of(batch, POSTGRES))
        return earlier or run(suite, batch, POSTGRES), run(suite, batch, STORE)

    modules = arguments.modules or modules_of(suite)
    batches = [modules[at : at + BATCH] for at in range(0, len(modules), BATCH)]
    expected = passed = unlisted = 0
    with ThreadPoolExecutor(arguments.jobs) as pool:
        for batch, (postgres, store) in zip(batches, pool.map(on_both, batches), strict=True):
            counted = postgres.having("passed")
            failures = unlisted_failures(postgres, store)
            expected += len(counted)
            passed += len(counted & store.having("passed"))
            unlisted += len(failures)
            times = f"{store.seconds:.0f} s, on PostgreSQL in {postgres.seconds:.0f} s"
            lines = [f"  FAILED {each} ({log_of(batch, STORE).relative_to(ROOT)})" for each in failures]
            print(f"{batch[0]} to {batch[-1]}: {len(counted)} tests in {times}", *lines, sep="\n", flush=True)
    print(f"Of the {expected} tests that pass on PostgreSQL, {passed} pass here ({passed / max(1, expected):.2%}).")
    print(f"{unlisted} failures are not listed.")
    return int(unlisted > 0)


if __name__ == "__main__":
    sys.exit(main())
