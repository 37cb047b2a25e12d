"""`python -m benchmarks.overload [CLIENTS …]` measures whether goodput stays level as the number of clients grows.

*Goodput* is the rate of successful transactions. pgbench sends them as an ordinary role, without pauses or retries.
Exits with 1 if a client gets an error, or if a rate falls below LEVEL of that with the fewest clients.
"""

from __future__ import annotations

import argparse
import re
import resource
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import psycopg

from benchmarks import processes, sides
from benchmarks.footprint import LauncherProcess
from benchmarks.postgres import BINARIES
from benchmarks.shop import role

LEVEL = 0.7
ROWS = 10_000
SCHEMA = f"""
    CREATE TABLE accounts (id int PRIMARY KEY, n int);
    INSERT INTO accounts SELECT id, 0 FROM generate_series(1, {ROWS}) AS id;
    CREATE TABLE events (id uuid PRIMARY KEY);
    CREATE TABLE audit (id uuid PRIMARY KEY);
    CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NULL; END';
    CREATE TRIGGER log AFTER INSERT ON events FOR EACH ROW EXECUTE FUNCTION log()"""
ADD = "UPDATE accounts SET n = n + 1 WHERE id = :id;"
WORKLOADS = {
    "read": "SELECT n FROM accounts WHERE id = :id;",
    "update": ADD,
    "transaction": f"BEGIN;\n{ADD}\nSELECT n FROM accounts WHERE id = :id;\nCOMMIT;",
    "hot_row": "UPDATE accounts SET n = n + 1 WHERE id = 1;",
    "trigger": "BEGIN;\nINSERT INTO events VALUES (gen_random_uuid());\nCOMMIT;",
    "scan": "SELECT count(DISTINCT md5(id::text)) FROM accounts WHERE id % 10 = :id % 10;",
}
WARM_UP_CLIENTS = 16  # enough to reach every node
_RESULT = re.compile(
    r"failed transactions: (?P<failed>\d+).*average = (?P<latency>[\d.]+).*tps = (?P<rate>[\d.]+)", re.S
)


class Measurement(NamedTuple):
    """`error` is what pgbench has reported, if a client has failed."""

    per_second: float
    latency_ms: float
    peak_mb: float
    error: str


def measure(up: LauncherProcess, dsn: str, script: Path, clients: int, seconds: int) -> Measurement:
    """Runs a script of pgbench, and meanwhile samples the memory of the nodes and their workers."""
    command = [BINARIES / "pgbench", "--no-vacuum", f"--file={script}", "--jobs=2", dsn]
    first = subprocess.run(  # makes the plans
        [*command, f"--client={WARM_UP_CLIENTS}", "--transactions=2"], capture_output=True, text=True
    )
    if first.returncode:
        return Measurement(0.0, 0.0, 0.0, first.stderr[:300])
    report = script.with_suffix(".out")
    nodes = [tree[0] for name, tree in up.processes().items() if re.fullmatch(r"n\d+", name)]
    peak_mb = 0.0
    with report.open("w") as file:
        pgbench = subprocess.Popen(
            [*command, f"--client={clients}", "--time=86400", "--progress=1"], stdout=file, stderr=file
        )
        # pgbench would count the log-ins against its duration. Its reports begin after them, and its alarm ends it.
        while pgbench.poll() is None:
            time.sleep(1)
            if report.read_text().count("progress:") > seconds:
                pgbench.send_signal(signal.SIGALRM)
            peak_mb = max(peak_mb, sum(map(processes.tree_pss_mb, nodes)))
    output = re.sub(r"progress:.*\n", "", report.read_text())
    if (result := _RESULT.search(output)) is None:
        return Measurement(0.0, 0.0, peak_mb, output[-300:])
    error = output[:300] if pgbench.returncode or int(result["failed"]) else ""
    return Measurement(float(result["rate"]), float(result["latency"]), peak_mb, error)


def compare(up: LauncherProcess, dsn: str, script: Path, counts: list[int], seconds: int) -> bool:
    """Prints a line for each number of clients, and returns whether the goodput has stayed level without errors."""
    found = []
    for clients in counts:
        found.append(last := measure(up, dsn, script, clients, seconds))
        figures = f"{last.per_second:10.0f} {last.latency_ms:11.1f} {last.peak_mb:9.0f}"
        print(f"{script.stem:12} {clients:7} {figures} {last.error}", flush=True)
    return all(not each.error and each.per_second >= LEVEL * found[0].per_second for each in found)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overload")
    parser.add_argument("clients", type=int, nargs="*", default=[8, 64, 256, 1_000])
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="must be on a real file system")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with sides.scratch(options.directory) as directory:
        up = LauncherProcess(directory / "store")
        try:
            up.start_up()
            with psycopg.connect(up.admin_dsn(), autocommit=True) as connection:
                connection.execute(SCHEMA)
            dsn = role.grant_all_tables(up.admin_dsn())
            print("workload     clients  per second  latency ms   peak MB")
            verdicts = []
            for name in options.only:
                script = directory / f"{name}.sql"
                script.write_text(f"\\set id random(1, {ROWS})\n{WORKLOADS[name]}\n")
                verdicts.append(compare(up, dsn, script, options.clients, options.seconds))
        finally:
            up.stop()
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
