"""Moves money while disks, clocks, credentials and connections fail (`make chaos`).

Faults strike one at a time while the clients of `kill.py` work, and no operator intervenes. Once a fault's cause is
gone, the test measures the recovery: every shard must accept writes, every replica must catch up, and no node may
refuse writes. After damage, each shard's replicas must also have compared all rows. Then the clients pause and the bank
is checked. After a violation, the exit status is 1 and the data is kept.

It needs root, because it mounts and fills a small file system.
"""

from __future__ import annotations

import argparse
import secrets
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from nodes.storage.sqlite.connection import PAGE_BYTES
from tests.e2e.faults.histories import FaultyCluster
from tests.e2e.faults.kill import BankTest, Round
from tests.support.clocks import ClockedCluster
from tests.support.cluster import NotReady, keep_on_failure
from tests.support.small_disk import filled, mounted
from txstore.config.data_dir import DataDir
from txstore.errors import StoreError

FAULT_S = 6.0
MAX_RECOVERY_S = 60.0  # a slower recovery is a violation
DISK = "1500m"
CONSTANTS = {"segment_bytes": 1_000_000, "compact_bytes": 1_000_000}


class ChaosCluster(ClockedCluster, FaultyCluster):
    """Its clocks can be set, its connections can be cut, and its clients reread the secret when it changes."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, constants=CONSTANTS)
        self.secret = DataDir(directory).cluster_secret_file


def flip_bits(file: Path) -> None:
    """Flips one bit in every page, even if the file is in use."""
    with file.open("r+b") as opened:
        for at in range(PAGE_BYTES // 2, file.stat().st_size, PAGE_BYTES):
            opened.seek(at)
            (byte,) = opened.read(1)
            opened.seek(at)
            opened.write(bytes([byte ^ 4]))


class ChaosTest(BankTest):
    """Each fault hits one node or all. It returns the affected nodes once its cause is gone."""

    def __init__(self, cluster: ChaosCluster, disk: Path, seed: int, rate: float) -> None:
        super().__init__(cluster, seed, rate)
        self.cluster: ChaosCluster = cluster
        self.recovery_s: dict[str, list[float]] = {}
        self._disk = disk
        self._hours = 0
        self.faults: dict[str, Callable[[int], list[int]]] = {
            "changed bytes": self.corrupt_stores,
            "missing segment": self.hide_segment,
            "full disk": self.fill_disk,
            "one clock jumps": lambda node: self.set_clocks([node]),
            "credentials replaced": self.rotate_credentials,
            "cut off": self.partition,
            "all clocks jump": lambda _: self.set_clocks(self.cluster.node_ids),
        }

    def corrupt_stores(self, node: int) -> list[int]:
        """Kills the node and damages its shards' stores. A running node would read little from the disk."""
        self.cluster.kill(node)
        for file in (self.cluster.data_dir(node) / "data" / "engines").glob("s*.db"):
            flip_bits(file)
        return [node]

    def hide_segment(self, node: int) -> list[int]:
        """Hides the newest journal segment, without which the node must refuse to run."""
        self.cluster.kill(node)
        newest = max((self.cluster.data_dir(node) / "data").glob("segment-*"))
        hidden = newest.rename(self.cluster.data_dir(node) / newest.name)
        time.sleep(FAULT_S)
        hidden.rename(newest)
        return [node]

    def fill_disk(self, _: int) -> list[int]:
        with filled(self._disk):
            time.sleep(FAULT_S)
        return self.cluster.node_ids

    def set_clocks(self, nodes: list[int]) -> list[int]:
        """Sets the clocks ahead and back in turn, further each time."""
        self._hours = -self._hours + (1 if self._hours <= 0 else -1)
        self.cluster.set_clocks(self._hours, *nodes)
        return nodes

    def rotate_credentials(self, _: int) -> list[int]:
        self.cluster.manage("renew-certificates")
        return self.cluster.node_ids

    def partition(self, node: int) -> list[int]:
        """Cuts the node off from the others. Clients can still reach it."""
        self.cluster.proxies.isolated = node
        time.sleep(FAULT_S)
        self.cluster.proxies.isolated = 0
        return [node]

    # -- one round
    def _inject(self, number: int, fault: str) -> tuple[Round, float]:
        nodes = self.faults[fault](self.rng.choice(self.cluster.node_ids))
        ended = time.monotonic()
        result = Round(number, fault, nodes)
        reason = self._wait_until_healthy(ended, is_damaged=fault == "changed bytes")
        if reason:
            result.violations.append(f"not well {MAX_RECOVERY_S} s after the fault: {reason}")
        self.recovery_s.setdefault(fault, []).append(time.monotonic() - ended)
        if fault == "missing segment":
            self.cluster.ignore_failed_starts(nodes[0])
        return result, time.monotonic()

    def _wait_until_healthy(self, since: float, is_damaged: bool) -> str:
        """Waits for the recovery. Returns "", or the problem that remains at the deadline."""
        try:
            self.cluster.wait_ready(MAX_RECOVERY_S, caught_up=True)
        except NotReady as error:
            return str(error)
        reason = "?"
        while reason and time.monotonic() < since + MAX_RECOVERY_S:
            time.sleep(0.1)
            reason = self._health_problem(since, is_damaged)
        return reason

    def _health_problem(self, since: float, is_damaged: bool) -> str:
        if self.collector.shards_recovery_s(since, self.cluster.shards) is None:
            return "a shard takes no writes"
        try:
            status = self.client.status(timeout=2)
        except StoreError as error:
            return str(error)
        ago_ms = (time.monotonic() - since) * 1_000
        for node in status["nodes"]:
            if not node["up"] or node["refusal"]:
                return f"{node['name']}: {node['error'] or node['refusal']}"
        for group in status["groups"]:
            if any(replica["stopped"] for replica in group["replicas"]):
                return f"a replica of {group['group']} is stopped"
            if is_damaged and group["kind"] == "shard" and not _is_verified(group, ago_ms):
                return f"the replicas of {group['group']} have not compared all rows"
        return ""


def _is_verified(group: dict[str, Any], within_ms: float) -> bool:
    ago_ms = group["whole_compared_ago_ms"]
    return ago_ms is not None and ago_ms < within_ms


@contextmanager
def chaos_test(directory: Path, seed: int, rate: float) -> Iterator[ChaosTest]:
    """Yields a chaos test for a cluster on a small disk."""
    directory.mkdir(parents=True, exist_ok=True)
    with mounted(directory / "disk", DISK) as disk:
        cluster = ChaosCluster(disk / "cluster")
        cluster.proxies.start()
        try:
            with ChaosTest(cluster, disk, seed, rate) as chaos:
                yield chaos
        finally:
            cluster.proxies.stop()
            shutil.copytree(disk / "cluster", directory / "cluster", ignore_dangling_symlinks=True)


def run(directory: Path, minutes: float, seed: int, rate: float) -> int:
    """Causes each fault at least once, prints a line for each and a summary, and returns the exit status."""
    print(f"{minutes:g} minutes, seed {seed}, data in {directory}\n{Round.HEADER}   healed", flush=True)
    violations = 0
    number = 0
    begun = time.monotonic()
    with chaos_test(directory, seed, rate) as chaos:
        while number < len(chaos.faults) or time.monotonic() < begun + minutes * 60:
            fault = list(chaos.faults)[number % len(chaos.faults)]
            number += 1
            result = chaos.round(number, fault)
            violations += len(result.violations)
            print(f"{result.line()}  {chaos.recovery_s[fault][-1]:6.1f} s", flush=True)
            print("".join(f"       {message}\n" for message in result.violations[:20]), end="", flush=True)
    for fault, times in chaos.recovery_s.items():
        print(f"{fault:21} {len(times)} times, healed in {statistics.median(times):.1f} s, at most {max(times):.1f} s")
    print(f"{violations} violations")
    return int(violations > 0)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.faults.chaos", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="selects the affected nodes; random by default")
    parser.add_argument("--rate", type=float, default=60.0, help="transfers a second, over all clients")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="txstore-chaos-"))
    seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
    return keep_on_failure(directory, lambda: run(directory, options.minutes, seed, options.rate))


if __name__ == "__main__":
    sys.exit(main())
