"""Compares txstore with PostgreSQL. It begins with real applications, the shapes of their statements, a Django shop and
pgbench (`applications/`, `shapes/`, `shop/`), which run only once.

Then it compares cross-shard transfers with psycopg's two-phase commit over two PostgreSQL servers. It uses the Python
client, REST and the SQL server, and also measures idle cost and startup time.

In each round, every subject starts in a new directory, is loaded, and is measured with each number of clients. Subjects
with a target then run side by side with their baseline (`pairs.py`), each with its best number of clients. The command
prints a table and the targets of `report.py`, writes a JSON file, and exits with 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from benchmarks import (
    against,
    applications,
    atomic,
    bulk_writes,
    contended,
    drivers,
    footprint,
    growth,
    large_tables,
    loadgen,
    loading,
    machine,
    pairs,
    postgres,
    queries,
    report,
    rest,
    shapes,
    shop,
    sides,
    startup,
    store,
)

ROWS = 100_000
BALANCE = 1_000
OUR_CLIENTS = (1, 16, 64, 128)
PG_CLIENTS = (8, 16, 32, 64)
FIXED_CLIENTS = (16,)


class Subject(Protocol):
    """A subject is a system under test: txstore or a baseline."""

    name: str
    is_durable: bool

    def start(self) -> None: ...
    def load(self, rows: int, balance: int) -> None: ...
    def total(self) -> int: ...
    def facts(self) -> dict[str, Any]: ...
    def counters(self) -> dict[str, int]: ...
    def pids(self) -> list[int]: ...
    def arguments(self) -> dict[str, Any]: ...
    def stop(self) -> None: ...


SUBJECTS: dict[str, tuple[Callable[[Path, bool], Subject], tuple[int, ...]]] = {
    "txstore-1": (lambda directory, multiplexed: store.ClusterSubject(directory, 1, multiplexed), OUR_CLIENTS),
    "txstore-3": (lambda directory, multiplexed: store.ClusterSubject(directory, 3, multiplexed), OUR_CLIENTS),
    report.PG_2PC: (lambda directory, _: postgres.TwoPhaseSubject(directory), PG_CLIENTS),
    "rest-txstore": (lambda directory, _: rest.RestSubject(directory), FIXED_CLIENTS),
    report.PG_REST: (
        lambda directory, _: rest.RestBaseline(directory, postgres.TwoPhaseSubject(directory / "servers")),
        FIXED_CLIENTS,
    ),
    "rest-nothing": (lambda directory, _: rest.RestBaseline(directory, None), FIXED_CLIENTS),
    "interactive-1": (lambda directory, _: store.ClusterSubject(directory, 1, False, "interactive"), FIXED_CLIENTS),
    "contended-1": (lambda directory, _: store.ClusterSubject(directory, 1, False, "contended"), FIXED_CLIENTS),
    "contended-3": (lambda directory, _: store.ClusterSubject(directory, 3, False, "contended"), FIXED_CLIENTS),
    report.PG_HOT: (lambda directory, _: contended.PostgresSubject(directory), FIXED_CLIENTS),
    "atomic-3": (lambda directory, _: atomic.AtomicSubject(directory), (1, *FIXED_CLIENTS)),
    report.PG_ATOMIC: (lambda directory, _: atomic.PgAtomic(directory), (1, *FIXED_CLIENTS)),
    "reads-3": (lambda directory, _: queries.ReadSubject(directory), (1, 16, 64)),
    report.PG_READS: (lambda directory, _: queries.PgReads(directory), (1, 2, 16)),
    "sql-transfers": (lambda directory, _: drivers.PgwireSubject(directory, drivers.TRANSFERS), FIXED_CLIENTS),
    "standby-transfers": (lambda directory, _: drivers.StandbySubject(directory, drivers.TRANSFERS), FIXED_CLIENTS),
    "sql-reads": (lambda directory, _: drivers.PgwireSubject(directory, drivers.READS), FIXED_CLIENTS),
    "standby-reads": (lambda directory, _: drivers.StandbySubject(directory, drivers.READS), FIXED_CLIENTS),
}
# These measurements return named figures instead of a rate.
METRICS: dict[str, Callable[[Path, argparse.Namespace], dict[str, Any]]] = {
    "shop": shop.measure,
    "nodes": startup.measure,
    "up": footprint.measure,
    "loading": loading.measure,
    "growth": growth.measure,
    "large-tables": large_tables.measure,
    "connections": drivers.measure,
}
# These do too, but they run only once, and print their own tables.
WORKLOADS: dict[str, Callable[[Path, argparse.Namespace], dict[str, Any]]] = {
    **{name: partial(applications.measure, name) for name in applications.NAMES},
    "shapes": shapes.measure,
    "bulk-writes": bulk_writes.measure,
}
NAMES = [*WORKLOADS, *SUBJECTS, *METRICS]
# The key says whether the subject's nodes are compiled. Peers have None.
BUILD_NOTES = {
    True: ", by compiled nodes",
    False: ", by interpreted nodes: `make compiled` makes them faster",
    None: "",
}


class BenchmarkRun:
    """Runs all rounds and collects `points`, `pairs`, `metrics`, and facts about the `running` processes."""

    def __init__(self, directory: Path, options: argparse.Namespace) -> None:
        self.directory = directory
        self.options = options
        self.points: list[dict[str, Any]] = []
        self.pairs: list[dict[str, Any]] = []
        self.metrics: list[dict[str, Any]] = []
        self.running: dict[str, dict[str, Any]] = {}

    def run_rounds(self) -> None:
        if self.options.against:
            rounds = against.compare(self.directory, self.options)
            self.metrics = [{"subject": f"against {self.options.against}"} | figures for figures in rounds]
            return
        for name in WORKLOADS:
            if name in self.options.only:
                self._read_metrics(1, name)
        if "shop" in self.options.only:
            print(shop.tables(self._read_metrics(1, "shop")), flush=True)
        only = [name for name in self.options.only if name not in (*WORKLOADS, "shop")]
        for round_no in range(1, self.options.rounds + 1):
            for name in only:
                if name in SUBJECTS:
                    self._measure(round_no, name)
                else:
                    print(f"round {round_no} {name}: {self._read_metrics(round_no, name)}", flush=True)
            for target in report.RATIO_TARGETS if self.options.pairs else ():
                if target.subject in only and target.baseline in only:
                    self._compare(round_no, target.subject, target.baseline)

    def _read_metrics(self, round_no: int, name: str) -> dict[str, Any]:
        with self._directory(f"{name}-{round_no}") as directory:
            metrics = (WORKLOADS | METRICS)[name](directory, self.options)
        self.metrics.append({"round": round_no, "subject": name} | metrics)
        return metrics

    def _measure(self, round_no: int, name: str) -> None:
        """Measures one subject with each number of clients."""
        with self._loaded(name, f"{name}-{round_no}") as subject:
            for count in self.options.clients or SUBJECTS[name][1]:
                self._measure_point(round_no, subject, count)

    def _compare(self, round_no: int, name: str, baseline: str) -> None:
        """Measures both side by side, each with its best number of clients so far."""
        rates = report.medians(self.points)
        clients = report.best(rates[name])[0], report.best(rates[baseline])[0]
        with (
            self._loaded(name, f"{name}-beside-{round_no}") as ours,
            self._loaded(baseline, f"{baseline}-{round_no}") as theirs,
        ):
            sides = pairs.Side(ours, clients[0]), pairs.Side(theirs, clients[1])
            found = pairs.measure(sides, self.options.rows, self.options.pairs, self.options.window)
        labels = {"round": round_no, "subject": name, "peer": baseline, "clients": clients}
        for pair in found:
            self.pairs.append(
                labels
                | {"per_second": [side.per_second for side in pair], "windows": [side._asdict() for side in pair]}
            )
        value, error = report.ratio([(one.per_second, other.per_second) for one, other in found])
        resting = [f"{statistics.fmean(pair[side].resting for pair in found):.1%}" for side in (1, 0)]
        failures = [side.failures for pair in found for side in pair if side.failures]
        print(
            f"round {round_no} {name} beside {baseline}: {value:.2f} x, standard error {error:.2f}; at rest they take"
            f" {resting[0]} and {resting[1]} of the processors  {failures or ''}",
            flush=True,
        )

    @contextmanager
    def _directory(self, name: str) -> Iterator[Path]:
        yield self.directory / name
        shutil.rmtree(self.directory / name, ignore_errors=True)

    @contextmanager
    def _loaded(self, name: str, label: str) -> Iterator[Subject]:
        """Starts and loads the subject in an empty directory. Checks at the end that no money is missing."""
        with self._directory(label) as directory:
            subject = SUBJECTS[name][0](directory, self.options.multiplexed)
            try:
                subject.start()
                started = time.monotonic()
                subject.load(self.options.rows, BALANCE)
                seconds = time.monotonic() - started
                self.running[name] = subject.facts()
                code = BUILD_NOTES[self.running[name].get("compiled")]
                print(f"{label}: loaded in {seconds:.1f} s{code}", flush=True)
                before = subject.counters()["fsyncs"]
                yield subject
                _syncs_since(before, subject)
                if subject.is_durable and subject.total() != self.options.rows * BALANCE:
                    raise RuntimeError(f"{name}: the total {subject.total()} differs from the money that was loaded")
            finally:
                subject.stop()

    def _measure_point(self, round_no: int, subject: Subject, count: int) -> None:
        before = subject.counters()["fsyncs"]
        point = loadgen.measure(subject.arguments(), count, self.options.rows, self.options.seconds)
        syncs = _syncs_since(before, subject)
        self.points.append(
            {"round": round_no, "subject": subject.name, "per_second": round(point.per_second, 1), "fsyncs": syncs}
            | point._asdict()
        )
        print(
            f"round {round_no} {subject.name} {count:>3} clients: {point.per_second:8.1f}/s  p50 {point.p50_ms} ms  "
            f"p99 {point.p99_ms} ms  client cores {point.client_cpu}  fsyncs {syncs}"
            f"{f'  most attempts {point.most_attempts}' if point.most_attempts else ''}  {point.failures or ''}",
            flush=True,
        )


def _syncs_since(before: int, subject: Subject) -> int:
    """Raises RuntimeError if there was no sync, because the rate of non-durable commits is meaningless."""
    syncs = subject.counters()["fsyncs"] - before
    if subject.is_durable and not syncs:
        raise RuntimeError(f"{subject.name} transferred without an fsync: its commits are not durable")
    return syncs


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of one point, after a second of warm-up")
    parser.add_argument(
        "--pairs", type=int, default=6, help="pairs of windows per round; 0 skips the comparison with peers"
    )
    parser.add_argument("--window", type=float, default=3.0, help="seconds of one window")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument("--only", nargs="+", choices=NAMES, default=NAMES)
    parser.add_argument("--against", metavar="COMMIT", help="compare only the shop and pgbench, with this commit")
    parser.add_argument("--clients", type=int, nargs="+", help="numbers of clients, instead of each subject's defaults")
    parser.add_argument("--idle-seconds", type=float, default=60.0, help="idle time before memory is measured")
    parser.add_argument("--cpu-seconds", type=float, default=30.0, help="duration of the idle CPU measurement")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="must be on a real file system")
    parser.add_argument("--json", type=Path, default=Path("build/bench.json"))
    parser.add_argument("--multiplexed", action="store_true", help="our clients share connections")
    parser.add_argument("--assert", dest="enforce", action=argparse.BooleanOptionalAction, default=True)
    shapes.add_options(parser)
    bulk_writes.add_options(parser)
    # The applications and the shapes have commands of their own, in which these are options.
    parser.set_defaults(commit=None, keep=None, peer_only=False, checks_rows=True, tours=applications.TOURS, flows="")
    return parser.parse_args()


def main() -> int:
    options = parse()
    with sides.scratch(options.directory) as directory:
        run = BenchmarkRun(directory, options)
        result: dict[str, Any] = {"at": datetime.now(UTC).isoformat(), "machine": machine.describe(directory)}
        run.run_rounds()
    rates = report.medians(run.points)
    verdicts = report.verdicts(run.pairs, run.metrics)
    result |= {
        "rows": options.rows, "seconds": options.seconds, "rounds": options.rounds, "window": options.window,
        "multiplexed": options.multiplexed,
        "running": run.running,
        "points": run.points, "pairs": run.pairs, "figures": run.metrics, "medians": rates, "verdicts": verdicts,
    }  # fmt: skip
    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps(result, indent=2) + "\n")
    print(f"\n{report.table(run.points, rates)}\n" if rates else "")
    for verdict in verdicts:
        print(f"{'met' if verdict['met'] else 'MISSED':6}  {verdict['words']}")
    print(f"written: {options.json}")
    return 1 if options.enforce and not all(verdict["met"] for verdict in verdicts) else 0


if __name__ == "__main__":
    sys.exit(main())
