"""Runs a command against the store or against PostgreSQL, and compares the outcomes of its tests."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import psycopg

from nodes.postgres.server.installation import installation
from tests.support.cluster import HOST, free_ports
from tests.support.processes import die_with_parent
from tests.support.reference import reference
from tests.support.sql_server import serve_sql

SIDES = POSTGRES, STORE = "postgres", "txstore"
COMMAND = "the command"  # the name of the outcome that says whether the command got to its end


class Result(msgspec.Struct):
    """`outcomes` has "passed", "failed" or "skipped" for each test, or any other text that must be the same."""

    seconds: float
    outcomes: dict[str, str]

    def having(self, outcome: str) -> set[str]:
        return {name for name, found in self.outcomes.items() if found == outcome}


@contextmanager
def server(side: str, *databases: str, nodes: int = 1) -> Iterator[dict[str, str]]:
    """Starts a server with these empty databases, and yields the variables with which libpq reaches the first."""
    with _started(side, nodes) as variables:
        for name in databases:
            subprocess.run([installation() / "createdb", name], env=os.environ | variables, check=True)
        yield variables | {"PGDATABASE": databases[0]}


@contextmanager
def _started(side: str, nodes: int) -> Iterator[dict[str, str]]:
    """Both sides use TCP, sync their commits, and sort text by its code points."""
    if side == STORE:
        topology = {"nodes": nodes, "replicas": min(nodes, 3), "shards": 2 * nodes}
        with tempfile.TemporaryDirectory() as folder, serve_sql(Path(folder, "cluster"), **topology) as started:
            yield {name: value for name, value in started.environment().items() if name.startswith("PG")}
    else:
        (port,) = free_ports(1)
        settings = (f"listen_addresses={HOST}", f"port={port}", "fsync=on")
        with reference(*settings, locale="C.UTF-8") as address:
            with psycopg.connect(f"{address} port={port}") as connection:
                # Nobody reads the log, and an ordinary role could not switch it off for itself.
                connection.execute("ALTER ROLE ALL SET log_min_messages = panic")
            yield {"PGHOST": HOST, "PGPORT": str(port), "PGUSER": "postgres"}


def run(command: str, variables: dict[str, str], log: Path) -> Result:
    """Runs a shell command in an empty folder. It may append lines of a name, a tab and an outcome to $OUTCOMES.
    Its output goes to `log`, and the result is saved beside that."""
    log.parent.mkdir(parents=True, exist_ok=True)
    log.with_suffix(".json").unlink(missing_ok=True)
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        report = Path(folder, "outcomes")
        began = time.monotonic()
        report.touch()
        environment = {**os.environ, **variables, "OUTCOMES": str(report), "PYTHONUNBUFFERED": "1"}
        shell = [*die_with_parent(), "sh", "-ec", command]
        code = subprocess.call(shell, cwd=folder, env=environment, stdout=output, stderr=output)
        outcomes = dict(line.split("\t", 1) for line in report.read_text().splitlines())
    result = Result(time.monotonic() - began, {**outcomes, COMMAND: "failed" if code else "ended"})
    log.with_suffix(".json").write_bytes(msgspec.json.encode(result))
    return result


def saved(log: Path) -> Result | None:
    """Returns the result of the last run that wrote this log."""
    path = log.with_suffix(".json")
    return msgspec.json.decode(path.read_bytes(), type=Result) if path.exists() else None


def differences(postgres: Result | None, store: Result | None) -> dict[str, str]:
    """Describes each test whose outcomes differ. A command that fails on both sides has shown nothing, so it counts
    too. With only one side, all its failures count."""
    if postgres is None or store is None:
        only = postgres or store
        return dict.fromkeys(sorted(only.having("failed")), "failed") if only else {}
    found = {}
    for name in postgres.outcomes | store.outcomes:
        expected, actual = (each.outcomes.get(name, "did not run") for each in (postgres, store))
        if expected != actual or (name, actual) == (COMMAND, "failed"):
            found[name] = f"{actual} on txstore, {expected} on PostgreSQL"
    return found
