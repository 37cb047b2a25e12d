"""Migrates and fills an application once on PostgreSQL, keeps the dump and its files in build/dumps/, and loads it."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from benchmarks import sides
from benchmarks.postgres import BINARIES
from tests.apps.application import Application
from tests.support.cluster import ROOT

DUMPS = ROOT / "build" / "dumps"
_SHARED = Path(__file__).parent / "shared"


def environment(app: Application, dsn: str, files: Path) -> dict[str, str]:
    """Returns the variables of an application that uses this database, and keeps its files in `files`."""
    variables = app.variables()
    variables["PYTHONPATH"] += f"{os.pathsep}{_SHARED}"
    variables |= {f"PG{key.upper()}": str(value) for key, value in conninfo_to_dict(dsn).items()}
    variables["PGDATABASE"] = variables.pop("PGDBNAME")
    # The order of a set must be the same on both sides.
    variables |= {"DATA_DIR": str(files), "PYTHONHASHSEED": "0"}
    return {**os.environ, **variables}


def prepared(app: Application, rows: int, directory: Path) -> Path:
    """Returns a folder with `dump.sql`, `schema.sql` and `files`. It is made anew if the application has changed."""
    app.install()
    dump = DUMPS.resolve() / f"{app.name}-{rows}-{_digest(app)}"
    if dump.exists():
        return dump
    print(f"Generating {rows:,} rows for {app.name}", flush=True)
    unfinished = directory / "dump"
    files = unfinished / "files"
    files.mkdir(parents=True)
    with sides.postgres(directory / "generating") as server:
        dsn = sides.create_database(server, "generated")
        for command in (*app.steps.values(), f"python -m driver {rows}"):
            variables = environment(app, dsn, files)
            subprocess.run(["sh", "-ec", command], cwd=directory, env=variables, stdout=subprocess.DEVNULL, check=True)
        for name, options in (("dump.sql", []), ("schema.sql", ["--schema-only"])):
            subprocess.run([BINARIES / "pg_dump", "--no-owner", *options, "--file", unfinished / name, dsn], check=True)
    dump.parent.mkdir(parents=True, exist_ok=True)
    return Path(shutil.move(unfinished, dump))


def _digest(app: Application) -> str:
    sources = sorted(path for path in app.folder.rglob("*") if path.suffix in (".py", ".toml", ".txt"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in sources if path.name != "flows.py")).hexdigest()[:12]


def load(dump: Path, dsn: str) -> None:
    command = [BINARIES / "psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", "--file", dump / "dump.sql", dsn]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
