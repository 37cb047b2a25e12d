"""Compares the store's results of the 22 queries of TPC-H with PostgreSQL's (`make tpch`)."""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from tests.nodes.sql.differential import DatabasePair, database_pair, difference
from tests.nodes.sql.tpc.h_data import Generator

BATCH_ROWS = 2_000
SCHEMA, QUERIES = (
    Path(__file__).with_name(name).read_text(encoding="utf-8").split("\n\n")
    for name in ("h_schema.sql", "h_queries.sql")
)


def load(databases: DatabasePair, scale: float) -> None:
    for sql in SCHEMA:
        databases.run(sql)
    for table, rows in Generator(scale).tables().items():
        types = [type for _, type in databases.theirs.query(f"TABLE {table}").columns]
        arrays = ", ".join(f"${at}::{type.replace('CHARACTER', 'TEXT')}[]" for at, type in enumerate(types, 1))
        for at in range(0, len(rows), BATCH_ROWS):
            columns = list(map(list, zip(*rows[at : at + BATCH_ROWS], strict=True)))
            databases.run(f"INSERT INTO {table} SELECT * FROM unnest({arrays})", columns)
    databases.theirs.query("ANALYZE")


def mismatch(databases: DatabasePair, sql: str) -> str:
    theirs, ours = databases.query(sql)
    is_informative = theirs.rows and None not in theirs.rows[0]
    return difference(theirs, ours, is_ordered=True) if is_informative else f"PostgreSQL finds nothing: {theirs}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=0.01)
    mismatches = []
    with database_pair() as databases:
        load(databases, parser.parse_args().scale)
        for number, sql in enumerate(QUERIES, 1):
            started = time.monotonic()
            mismatches.append(mismatch(databases, sql))
            print(f"query {number}, {time.monotonic() - started:.1f} s: {mismatches[-1] or 'equal'}", flush=True)
    return int(any(mismatches))


if __name__ == "__main__":
    sys.exit(main())
