"""Measures searches and reports over a large table through the SQL server, as ratios to PostgreSQL with a standby."""

from __future__ import annotations

import argparse
import statistics
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg

from benchmarks.drivers import side_by_side

SCHEMA = """CREATE TABLE customers (id int PRIMARY KEY, country int);
    CREATE TABLE orders (id int PRIMARY KEY, customer int, total numeric, note text, data jsonb)"""
QUERIES = {
    "search": "SELECT id FROM orders WHERE note ILIKE '%X{n}X%' LIMIT 20",
    "json": "SELECT count(*) FROM orders WHERE data @> '{{\"ref\": {n}}}'",
    "join": "SELECT country, sum(total + {n}) FROM orders JOIN customers c ON c.id = customer GROUP BY 1 ORDER BY 1",
    "last page": "SELECT id FROM orders ORDER BY id OFFSET {last} LIMIT 5",
    "distinct": "SELECT count(DISTINCT note) FROM orders",
    "median": "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY id) FROM orders",
    "window": "SELECT max(r) FROM (SELECT rank() OVER (PARTITION BY customer ORDER BY data) r FROM orders) ranked",
    "gaps": "SELECT count(*) FROM orders a WHERE NOT EXISTS (SELECT FROM orders b WHERE b.id = a.id + 1)",
}
REPEATS = 5


def load(connection: psycopg.Connection[Any], rows: int) -> float:
    """Returns the seconds that COPY takes for the orders."""
    connection.execute(SCHEMA)
    connection.execute("INSERT INTO customers SELECT n, mod(n, 2) FROM generate_series(0, 99) n")
    lines = "".join(f'{n}\t{n % 100}\t2\tx{n}x\t{{"ref": {n}, "text": "{n:0480}"}}\n' for n in range(1, rows + 1))
    started = time.monotonic()
    with connection.cursor().copy("COPY orders FROM STDIN") as copy:
        copy.write(lines)
    return time.monotonic() - started


def timed(connections: list[psycopg.Connection[Any]], sql: str, number: int) -> list[float]:
    """Changes a row, and returns the seconds that each side then takes for the query."""
    seconds = []
    results = []
    for each in connections:
        each.execute("UPDATE orders SET total = total + 1 WHERE id = %s", [number])
        started = time.monotonic()
        results.append(each.execute(sql).fetchall())
        seconds.append(time.monotonic() - started)
    if results[0] != results[1]:
        raise RuntimeError(f"the answers differ: {sql}")
    return seconds


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the time of each query's `first` run over that of PostgreSQL's COPY, and the median time of its
    `repeated` runs over PostgreSQL's. `first_ratio` and `repeated_ratio` are the largest ones. `copy_ratio` compares
    the loads."""
    with side_by_side(directory) as dsns, ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(each, autocommit=True)) for each in dsns]
        our_copy_s, copy_s = (load(each, options.rows) for each in connections)
        connections[1].execute("VACUUM ANALYZE")
        first_run, *runs = (
            {name: timed(connections, sql.format(n=n, last=options.rows - n), n) for name, sql in QUERIES.items()}
            for n in range(1, REPEATS + 2)
        )
    first = {name: round(ours / copy_s, 1) for name, (ours, _) in first_run.items()}
    repeated = {name: round(statistics.median(run[name][0] / run[name][1] for run in runs), 1) for name in QUERIES}
    largest = {"first_ratio": max(first.values()), "repeated_ratio": max(repeated.values())}
    return {"first": first, "repeated": repeated, **largest, "copy_ratio": round(our_copy_s / copy_s, 1)}
