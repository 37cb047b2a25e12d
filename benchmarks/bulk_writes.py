"""Measures how long short writers stall beside bulk writes to other rows of their table, on txstore and on PostgreSQL.

The bulk writes are a backfill, a DELETE of half the rows, CREATE INDEX, and an UPDATE that is cancelled. The writers
insert new rows, and update and delete rows of their own. A *stall* is the time that one of their statements takes.
"""

from __future__ import annotations

import argparse
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

from benchmarks import sides

ROWS = 1_000_000
WRITERS = 2
OWN_ROWS = 100  # of each writer; their ids are negative, and those of the bulk writes positive
PAUSE_S = 0.02  # between a writer's statements
AFTER_S = 3.0  # the writers go on after a bulk write, to meet its cleaning up
LOADED_ROWS = 50_000  # in one statement

Connection = psycopg.Connection[Any]


def load(rows: int, dsn: str) -> None:
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("SET statement_timeout = 0")
        connection.execute("CREATE TABLE items (id bigint PRIMARY KEY, n int NOT NULL, filled int)")
        connection.execute("CREATE INDEX ON items (n)")
        for first in range(-WRITERS * OWN_ROWS, rows + 1, LOADED_ROWS):
            last = min(rows, first + LOADED_ROWS - 1)
            connection.execute(f"INSERT INTO items SELECT g, g FROM generate_series({first}, {last}) AS g")


def write(dsn: str, number: int, new_ids: Iterator[int], is_over: threading.Event) -> float:
    """Runs the statements of one writer until `is_over`, and returns the seconds of the slowest one."""
    longest_s = 0.0
    with psycopg.connect(dsn, autocommit=True) as connection:
        for turn in itertools.count():
            new_id = next(new_ids)
            for sql, key in (
                ("INSERT INTO items VALUES (%s, 0)", new_id),
                ("UPDATE items SET n = n - 1 WHERE id = %s", -1 - number * OWN_ROWS - turn % OWN_ROWS),
                ("DELETE FROM items WHERE id = %s", new_id),
            ):
                started = time.monotonic()
                if connection.execute(sql, [key]).rowcount != 1:
                    raise RuntimeError(f"a writer has missed its row {key}: {sql}")
                longest_s = max(longest_s, time.monotonic() - started)
                time.sleep(PAUSE_S)
            if is_over.is_set():
                break
    return longest_s


def change(connection: Connection, sql: str, expected_rows: int) -> None:
    if (count := connection.execute(sql).rowcount) != expected_rows:
        raise RuntimeError(f"{count} rows instead of {expected_rows}: {sql}")


def cancel_update(connection: Connection, after_s: float) -> None:
    """Cancels an UPDATE after `after_s`, and rolls it back even if it has ended before."""
    timer = threading.Timer(after_s, connection.cancel)
    connection.execute("BEGIN")
    timer.start()
    with suppress(psycopg.errors.QueryCanceled):
        connection.execute("UPDATE items SET n = n + 1 WHERE id > 0")
    timer.cancel()
    timer.join()
    connection.execute("ROLLBACK")


def beside_writers(side: sides.Side, new_ids: Iterator[int], work: Callable[[], object]) -> dict[str, float]:
    """Returns the `seconds` that `work` takes, and the writers' longest `stall_s`."""
    is_over = threading.Event()
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write, side.dsn, number, new_ids, is_over) for number in range(WRITERS)]
        try:
            started = time.monotonic()
            work()
            seconds = time.monotonic() - started
            time.sleep(AFTER_S)
        finally:
            is_over.set()
        return {"seconds": round(seconds, 2), "stall_s": round(max(writer.result() for writer in writers), 3)}


def measure_side(side: sides.Side, rows: int) -> dict[str, dict[str, float]]:
    run = partial(beside_writers, side, itertools.count(-1 - WRITERS * OWN_ROWS, -1))
    half = rows // 2
    with psycopg.connect(side.owner_dsn, autocommit=True) as owner:
        owner.execute("SET statement_timeout = 0")
        figures = {"nothing": run(lambda: None)}
        figures["backfill"] = run(partial(change, owner, "UPDATE items SET filled = n WHERE id > 0", rows))
        # Without CONCURRENTLY, PostgreSQL blocks the writers too.
        figures["create index"] = run(partial(owner.execute, "CREATE INDEX CONCURRENTLY ON items (filled)"))
        figures["cancelled update"] = run(partial(cancel_update, owner, figures["backfill"]["seconds"] / 2))
        figures["delete of half"] = run(partial(change, owner, f"DELETE FROM items WHERE id > {half}", rows - half))
        kept = owner.execute("SELECT count(*) FROM items WHERE id > 0 AND n = id AND filled = id").fetchall()
    if kept != [(half,)]:
        raise RuntimeError(f"{side.name} has {kept} of the {half} rows that it should have")
    return figures


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the figures of each side and bulk write, and `stall_s`, the longest stall of txstore's writers."""
    with sides.running(directory, options, "bulk-writes", partial(load, options.bulk_rows)) as running:
        ours, theirs = (measure_side(side, options.bulk_rows) for side in running.members)
    print(f"{options.bulk_rows:,} rows; seconds of the bulk write / of the longest stall beside it")
    print(f"{'':18}{sides.NAMES[0]:>20}{sides.NAMES[1]:>20}")
    for name in ours:
        cells = [f"{each[name]['seconds']:.1f} / {each[name]['stall_s']:.3f}" for each in (ours, theirs)]
        print(f"{name:18}{cells[0]:>20}{cells[1]:>20}", flush=True)
    return {"txstore": ours, "postgres": theirs, "stall_s": max(each["stall_s"] for each in ours.values())}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--bulk-rows", type=int, default=ROWS, help="the rows of the table of bulk-writes")
