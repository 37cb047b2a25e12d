"""Runs the shop on two databases, and prints its figures as JSON. Django can be set up only once in a process, so this
has its own. Its arguments are the two connection strings, the numbers of orders and windows, and a window's seconds."""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import django
from django.conf import settings
from django.db import connections
from psycopg.conninfo import conninfo_to_dict

from benchmarks.shop import role

ENGINE = "django.db.backends.postgresql"
SIDES = ("default", "postgres")
REPORTS = 15


def configure(dsns: list[str]) -> None:
    databases = {
        db: {"ENGINE": ENGINE} | {key.upper().removeprefix("DB"): value for key, value in conninfo_to_dict(dsn).items()}
        for db, dsn in zip(SIDES, dsns, strict=False)  # visit.py has only the first
    }
    auto_field = "django.db.models.BigAutoField"
    settings.configure(
        DATABASES=databases, INSTALLED_APPS=[__package__], TIME_ZONE="UTC", DEFAULT_AUTO_FIELD=auto_field
    )
    django.setup()


def on_both(operation: Callable[..., Any], *arguments: Any) -> list[float]:
    """Returns the seconds of each side. Raises RuntimeError if their results differ."""
    seconds = []
    results = []
    for db in SIDES:
        started = time.monotonic()
        results.append(operation(db, *arguments))
        seconds.append(round(time.monotonic() - started, 4))
    if results[0] != results[1]:
        raise RuntimeError(f"the results of {operation.__name__} differ")
    return seconds


def log_in_as_application(dsns: list[str]) -> None:
    connections.close_all()
    for db, dsn in zip(SIDES, dsns, strict=True):
        role.grant_all_tables(dsn)
        connections[db].settings_dict.update({key.upper(): value for key, value in role.CREDENTIALS.items()})


def main() -> None:
    configure(sys.argv[1:3])
    from benchmarks.shop import clients, operations

    on_both(operations.create_tables)
    seconds = {"bulk_create": on_both(operations.bulk_create, int(sys.argv[3]))}
    connections["postgres"].cursor().execute("ANALYZE")
    log_in_as_application(sys.argv[1:3])
    reports = []
    for _ in range(REPORTS):
        on_both(operations.raise_a_price)
        reports.append(on_both(operations.report))
    seconds["report"] = [statistics.median(side) for side in zip(*reports, strict=True)]
    visitors = [operations.Visitor(db) for db in SIDES]
    windows = int(sys.argv[4])
    window_s = float(sys.argv[5])
    share_s = window_s / len(operations.MIX)
    latency_ms = {each.__name__: clients.median_ms(each, visitors, windows, share_s) for each in operations.MIX}
    rates, failed = clients.run_mix(visitors, windows, window_s)
    found = {"seconds": seconds, "latency_ms": latency_ms, "per_second": {"mix": rates}, "failed": {"mix": failed}}
    print(json.dumps(found))


if __name__ == "__main__":
    main()
