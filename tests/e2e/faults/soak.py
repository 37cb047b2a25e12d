"""Runs full load for a long time: `python -m tests.e2e.faults.soak --minutes 30` (`make soak MINUTES=30`).

Clients move money as fast as they can, and the nodes' memory and disk use is sampled every few seconds. After each
turn, the clients pause, the bank is checked on one snapshot (`audit.py`), and the ledger is deleted so that user
data does not grow. The run ends with a plot and the slopes. The exit status is 1 after a violation, if a transaction
stays in doubt, or if memory or disk use grows.

Retention times are only a few minutes, so that the run reaches a steady state.
"""

from __future__ import annotations

import argparse
import secrets
import shutil
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.e2e.faults.kill import DRAIN_S, BankTest, Round
from tests.e2e.faults.plot import Series, plot
from tests.support import audit, bank
from tests.support.cluster import LocalCluster

CONSTANTS = {"outcomes_kept_ms": 180_000, "txn_age_max_ms": 60_000, "history_kept_ms": 60_000}
ROUND_S = 20.0
SAMPLE_S = 2.0
MB = 1 << 20
MAX_GROWTH = 1.15  # the last quarter against the second
STEADY_MINUTES = 8.0  # a shorter run does not reach a steady state


@dataclass
class Sample:
    """`at` is seconds since the start, sizes are sums over all nodes, and `rate` is committed transfers per second."""

    at: float
    memory_mb: float
    journal_mb: float
    stores_mb: float
    rate: float = 0.0


def pss_mb(pid: int) -> float:
    """Returns the process's memory, with its share of shared pages."""
    return psutil.Process(pid).memory_full_info().pss / MB


def files_mb(paths: list[Path]) -> float:
    """Returns the disk space of the files that still exist."""
    total = 0
    for path in paths:
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total / MB


class Soak:
    def __init__(self, bank_test: BankTest) -> None:
        self.bank_test = bank_test
        self.begun = time.monotonic()
        self.samples: list[Sample] = []
        self.violations: list[str] = []
        self.transfers = 0

    def sample(self) -> Sample:
        cluster = self.bank_test.cluster
        folders = [cluster.data_dir(node) / "data" for node in cluster.node_ids]
        found = Sample(
            time.monotonic() - self.begun,
            sum(pss_mb(cluster.processes[node].pid) for node in cluster.node_ids),
            files_mb([path for folder in folders for path in folder.glob("segment-*")]),
            files_mb([path for folder in folders for path in (folder / "engines").iterdir()]),
        )
        self.samples.append(found)
        return found

    def run_round(self, number: int, seconds: float) -> None:
        """Runs the load, pauses, checks the bank and clears the ledger."""
        bank_test = self.bank_test
        bank_test.collector.new_round()
        bank_test.collector.violations.clear()
        bank_test.shared.resume()
        end = time.monotonic() + seconds
        samples = []
        while time.monotonic() < end:
            time.sleep(SAMPLE_S)
            samples.append(self.sample())
        result = Round(number, None, [])  # type: ignore[arg-type]
        if not bank_test.shared.pause(DRAIN_S):
            result.violations.append(f"not every client had its answers after {DRAIN_S} s")
        bank_test.wait_resolved(result)
        bank_test.verify(result)
        committed = sum(transfer.outcome == audit.COMMITTED for transfer in result.transfers)
        for each in samples:
            each.rate = committed / seconds
        self.transfers += committed
        self.violations += result.violations + bank_test.collector.violations + bank_test.cluster.crashes
        bank_test.entries -= bank_test.client.execute(bank.CLEAR_LEDGER).row_count
        last = samples[-1]
        print(
            f"{last.at / 60:6.1f} min  {committed / seconds:7.1f}/s  memory {last.memory_mb:7.1f} MB  "
            f"journal {last.journal_mb:7.1f} MB  stores {last.stores_mb:7.1f} MB  {len(self.violations)} violations",
            flush=True,
        )

    # -- the end

    def growth(self, values: list[float]) -> float:
        """Divides the median of the last quarter by that of the second."""
        quarter = max(1, len(values) // 4)
        return statistics.median(values[-quarter:]) / max(1.0, statistics.median(values[quarter : 2 * quarter]))

    def slope_mb_per_hour(self, values: list[float]) -> float:
        """Fits a line to the second half by least squares."""
        half = len(values) // 2
        times = [sample.at / 3600 for sample in self.samples[half:]]
        return statistics.linear_regression(times, values[half:]).slope if len(times) > 1 else 0.0

    def verify(self, minutes: float) -> list[str]:
        """Prints how memory and disk use developed, and returns the violations."""
        violations = list(dict.fromkeys(self.violations))
        columns = {
            "memory of the nodes": [sample.memory_mb for sample in self.samples],
            "journals": [sample.journal_mb for sample in self.samples],
            "stores": [sample.stores_mb for sample in self.samples],
        }
        for name, values in columns.items():
            growth = self.growth(values)
            slope = self.slope_mb_per_hour(values)
            print(f"{name}: at most {max(values):.1f} MB, last quarter / second {growth:.2f}, {slope:+.1f} MB an hour")
            if minutes >= STEADY_MINUTES and growth > MAX_GROWTH:
                violations.append(
                    f"{name} are not flat: {growth:.2f} times as much in the last quarter as in the second"
                )
        return violations


def draw(soak: Soak, path: Path) -> None:
    minutes = [sample.at / 60 for sample in soak.samples]
    series = [
        Series("memory of three nodes, MB", minutes, [sample.memory_mb for sample in soak.samples]),
        Series("journals, MB", minutes, [sample.journal_mb for sample in soak.samples]),
        Series("stores, MB", minutes, [sample.stores_mb for sample in soak.samples]),
        Series("transfers a second", minutes, [sample.rate for sample in soak.samples]),
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(plot("Full load", series, "minutes"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.faults.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=None, help="printed, random by default")
    parser.add_argument("--rate", type=float, default=100_000.0, help="the most transfers a second, over all clients")
    parser.add_argument("--directory", type=Path, default=None, help="where the cluster's data goes")
    parser.add_argument("--plot", type=Path, default=Path("var/soak.svg"))
    options = parser.parse_args()
    directory = options.directory or Path(tempfile.mkdtemp(prefix="txstore-soak-", dir="/var/tmp"))
    seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
    print(f"{options.minutes} minutes, seed {seed}, {CONSTANTS}, data in {directory}", flush=True)
    with BankTest(LocalCluster(directory, constants=CONSTANTS), seed, options.rate) as bank_test:
        soak = Soak(bank_test)
        number = 0
        while time.monotonic() - soak.begun < options.minutes * 60:
            number += 1
            soak.run_round(number, min(ROUND_S, options.minutes * 60))
        violations = soak.verify(options.minutes)
    draw(soak, options.plot)
    print(f"{soak.transfers} transfers committed; plot: {options.plot}")
    for message in violations[:20]:
        print(message)
    if not violations:
        shutil.rmtree(directory, ignore_errors=True)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
