"""Compares the store's results of the 22 queries of TPC-H with PostgreSQL's (`make tpch`)."""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from tests.sql.both import Both, both, difference
from tests.sql.tpc.h_data import Generator

ROWS_AT_ONCE = 2_000
SCHEMA, QUERIES = (
    Path(__file__).with_name(name).read_text(encoding="utf-8").split("\n\n")
    for name in ("h_schema.sql", "h_queries.sql")
)


def load(sides: Both, scale: float) -> None:
    for sql in SCHEMA:
        sides.run(sql)
    for table, rows in Generator(scale).tables().items():
        types = [type for _, type in sides.theirs.ask(f"TABLE {table}").columns]
        arrays = ", ".join(f"${at}::{type.replace('CHARACTER', 'TEXT')}[]" for at, type in enumerate(types, 1))
        for at in range(0, len(rows), ROWS_AT_ONCE):
            columns = list(map(list, zip(*rows[at : at + ROWS_AT_ONCE], strict=True)))
            sides.run(f"INSERT INTO {table} SELECT * FROM unnest({arrays})", columns)
    sides.theirs.ask("ANALYZE")


def complaint(sides: Both, sql: str) -> str:
    theirs, ours = sides.ask(sql)
    is_telling = theirs.rows and None not in theirs.rows[0]
    return difference(theirs, ours, is_ordered=True) if is_telling else f"PostgreSQL finds nothing: {theirs}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=0.01)
    complaints = []
    with both() as sides:
        load(sides, parser.parse_args().scale)
        for number, sql in enumerate(QUERIES, 1):
            begun = time.monotonic()
            complaints.append(complaint(sides, sql))
            print(f"query {number}, {time.monotonic() - begun:.1f} s: {complaints[-1] or 'equal'}", flush=True)
    return int(any(complaints))


if __name__ == "__main__":
    sys.exit(main())
