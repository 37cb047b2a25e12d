"""Runs files of PostgreSQL's regression and isolation suites (`make sql-suites`), and prints the counts.

Each refusal and each difference goes to a log in `build/sql-suites/`. Exits with 1 if differences.toml lacks one.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import sys
import tempfile
import textwrap
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from nodes.workers.priority import KEEP_PRIORITY
from tests.nodes.sql import reloading
from tests.nodes.sql.suites import isolation, regression, source
from tests.nodes.sql.suites.sessions import DIFFERENT, EQUAL, Database, Outcome
from tests.support import programs
from tests.support.cluster import ROOT
from tests.support.reference import reference
from tests.support.sql_server import SqlServer, serve_sql

KNOWN_DIFFERENCES = Path(__file__).with_name("differences.toml")
LOGS = ROOT / "build" / "sql-suites"


def tally(name: str, outcomes: Iterator[Outcome]) -> Counter[str]:
    """A difference is known by its file and a hash of its statement, because lines move between releases."""
    groups = tomllib.loads(KNOWN_DIFFERENCES.read_text())
    reasons = {id: f"differs: {reason}" for reason, files in groups.items() for id in files.get(name, "").split()}
    counts = Counter[str]()
    started = time.monotonic()
    with (LOGS / f"{name}.log").open("w", buffering=1) as log:
        for verdict, subject, detail in outcomes:
            id = hashlib.sha256(subject.encode()).hexdigest()[:6]
            counts[found := reasons.get(id, verdict) if verdict == DIFFERENT else verdict] += 1
            if detail and verdict != EQUAL:
                print(f"{id} {found}", textwrap.indent(f"{subject}\n=> {detail}", "    "), sep="\n", file=log)
    print(f"{name}, {time.monotonic() - started:.0f} s: {dict(counts)}", flush=True)
    return counts


def _reloaded(server: SqlServer, shadow: Database) -> Iterator[Outcome]:
    """The subject has the whole fault, so that a known one does not hide another."""
    for step, fault in reloading.find_faults(server, shadow.address).items():
        yield Outcome(DIFFERENT, fault, step)


def _like_the_store(address: str) -> Database:
    with psycopg.connect(address, autocommit=True) as connection:
        connection.execute("CREATE DATABASE txstore")
    return Database(f"{address} dbname=txstore")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.nodes.sql.suites", description=__doc__)
    parser.add_argument("names", nargs="*", default=source.REGRESSION + source.ISOLATION, help="such as join or nowait")
    parser.add_argument("--source", type=Path, help="src/test of PostgreSQL's source code, instead of Debian's package")
    parser.add_argument("--permutations", type=int, default=6, help="how many to run of each isolation file")
    arguments = parser.parse_args()
    folder = arguments.source or source.fetch()
    statements = Counter[str]()
    permutations = Counter[str]()
    programs.put_on_path()
    LOGS.mkdir(parents=True, exist_ok=True)
    os.environ[KEEP_PRIORITY] = "1"  # otherwise long statements time out on a busy host
    shape = {"nodes": 1, "replicas": 1, "shards": 2, "constants": {"history_kept_ms": 60_000}}
    with (
        reference() as shadow,
        reference() as control,
        serve_sql(Path(tempfile.mkdtemp(prefix="txstore-suites-")), **shape) as server,
        server.cluster.client() as client,
    ):
        databases = Database(make_conninfo(**server.options()), client), _like_the_store(shadow)
        untouched = _like_the_store(control)
        for name in arguments.names:
            if (spec := folder / "isolation" / "specs" / f"{name}.spec").exists():
                permutations += tally(name, isolation.run(spec, *databases, arguments.permutations))
            else:
                outcomes = regression.run(folder / "regress", name, *databases, untouched)
                statements += tally(name, chain(outcomes, _reloaded(server, shadow=databases[1])))
        for title, counts in (("regression statements", statements), ("isolation permutations", permutations)):
            print(f"\n{counts.total():7,} {title}", *(f"{n:7,}   {each}" for each, n in counts.most_common()), sep="\n")
    print(f"\n{LOGS.relative_to(ROOT)} has each refusal and each difference.")
    return int(DIFFERENT in statements + permutations)


if __name__ == "__main__":
    sys.exit(main())
