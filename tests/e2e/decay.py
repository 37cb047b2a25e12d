"""Money moves while disks, clocks, credentials and connections fail: `python -m tests.e2e.decay --minutes 10`, or
`make decay`.

One fault after the other strikes while the clients of `kill.py` work. Nobody helps: a fault ends when its cause has
gone, or at once, like a changed byte. Then the time is taken until all is well: every shard takes writes, every replica
has caught up, no node refuses writes, and after damage the replicas of each shard have compared all their rows. The
clients come to rest, and the bank is judged. Exit status 1 on any violation; the data of a failed run is kept.

As root: one file system of its own is filled.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

from nodes.errors import StoreError
from nodes.wire.credentials import CLIENT, NODE, OPERATOR
from tests.e2e.clocks import ClockedCluster
from tests.e2e.cluster import NotReady, kept_if_failed
from tests.e2e.histories import FaultyCluster
from tests.e2e.kill import Conductor, Round
from tests.e2e.small_disk import filled, mounted
from txstore.config.home import Home

FAULT_S = 6.0
HEALS_S = 60.0  # more is a violation
OVERLAP_S = 4
DISK = "1500m"
CONSTANTS = {"segment_bytes": 1_000_000, "compact_bytes": 1_000_000}
PAGE_BYTES = 4_096


class DecayingCluster(ClockedCluster, FaultyCluster):
    """Clocks that can be set, connections that can be cut, and clients that read the secret again when it changes."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, constants=CONSTANTS)
        self.secret = Home(directory).cluster_secret_file


def change_bytes(file: Path) -> None:
    """One bit of every page, whether somebody uses the file or not."""
    with file.open("r+b") as opened:
        for at in range(PAGE_BYTES // 2, file.stat().st_size, PAGE_BYTES):
            opened.seek(at)
            (byte,) = opened.read(1)
            opened.seek(at)
            opened.write(bytes([byte ^ 4]))


class Decay(Conductor):
    """Each fault strikes a node, or all, and returns when its cause has gone: (whom it struck, when that was)."""

    def __init__(self, cluster: DecayingCluster, disk: Path, seed: int, rate: float) -> None:
        super().__init__(cluster, seed, rate)
        self.cluster: DecayingCluster = cluster
        self.healed_s: dict[str, list[float]] = {}
        self._disk, self._hours = disk, 0
        self.faults: dict[str, Callable[[int], list[int]]] = {
            "changed bytes": self.change_stores,
            "missing segment": self.hide_segment,
            "full disk": self.fill_disk,
            "one clock jumps": lambda node: self.set_clocks([node]),
            "credentials replaced": self.replace_credentials,
            "cut off": self.cut_off,
            "all clocks jump": lambda _: self.set_clocks(self.cluster.numbers),
        }

    def change_stores(self, node: int) -> list[int]:
        """The stores of its shards; then it is killed, for a running node reads little from the disk."""
        self._kill(node)
        for file in (self.cluster.home(node) / "data" / "engines").glob("s*.db"):
            change_bytes(file)
        return [node]

    def hide_segment(self, node: int) -> list[int]:
        """Of its journal, the newest. It must not run without it."""
        self._kill(node)
        newest = max((self.cluster.home(node) / "data").glob("segment-*"))
        hidden = newest.rename(self.cluster.home(node) / newest.name)
        time.sleep(FAULT_S)
        hidden.rename(newest)
        return [node]

    def fill_disk(self, _: int) -> list[int]:
        with filled(self._disk):
            time.sleep(FAULT_S)
        return self.cluster.numbers

    def set_clocks(self, nodes: list[int]) -> list[int]:
        """Ahead and back in turn, further each time."""
        self._hours = -self._hours + (1 if self._hours <= 0 else -1)
        self.cluster.set_clocks(self._hours, *nodes)
        return nodes

    def replace_credentials(self, _: int) -> list[int]:
        commands = [self.cluster.rotate(role, OVERLAP_S) for role in (NODE, CLIENT, OPERATOR)]
        assert [command.wait(60) for command in commands] == [0, 0, 0]
        return self.cluster.numbers

    def cut_off(self, node: int) -> list[int]:
        """Clients still reach it."""
        self.cluster.proxies.cut_off = node
        time.sleep(FAULT_S)
        self.cluster.proxies.cut_off = 0
        return [node]

    def _kill(self, node: int) -> None:
        """Dead when this returns; it is started again a second later."""
        process = self.cluster.processes[node]
        self.cluster.kill(node)
        process.wait()

    # -- one round
    def _strike(self, number: int, fault: str) -> tuple[Round, float]:
        nodes = self.faults[fault](self.rng.choice(self.cluster.numbers))
        ended = time.monotonic()
        seen = Round(number, fault, nodes)
        why = self._until_well(ended, is_damaged=fault == "changed bytes")
        if why:
            seen.violations.append(f"not well {HEALS_S} s after the fault: {why}")
        self.healed_s.setdefault(fault, []).append(time.monotonic() - ended)
        if fault == "missing segment":
            self.cluster.forget_refused_starts(nodes[0])
        return seen, time.monotonic()

    def _until_well(self, since: float, is_damaged: bool) -> str:
        """What is still wrong when the time is over, or ""."""
        try:
            self.cluster.wait_ready(HEALS_S, caught_up=True)
        except NotReady as error:
            return str(error)
        why = "?"
        while why and time.monotonic() < since + HEALS_S:
            time.sleep(0.1)
            why = self._ailing(since, is_damaged)
        return why

    def _ailing(self, since: float, is_damaged: bool) -> str:
        if self.collector.shards_back_s(since, self.cluster.shards) is None:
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
            if is_damaged and group["kind"] == "shard" and not _is_compared(group, ago_ms):
                return f"the replicas of {group['group']} have not compared all rows"
        return ""


def _is_compared(group: dict[str, Any], within_ms: float) -> bool:
    ago_ms = group["whole_compared_ago_ms"]
    return ago_ms is not None and ago_ms < within_ms


@contextmanager
def decaying(directory: Path, seed: int, rate: float) -> Iterator[Decay]:
    """A cluster on a small disk, with its clients at work."""
    directory.mkdir(parents=True, exist_ok=True)
    with mounted(directory / "disk", DISK) as disk:
        cluster = DecayingCluster(disk / "home")
        cluster.proxies.start()
        try:
            with Decay(cluster, disk, seed, rate) as decay:
                yield decay
        finally:
            cluster.proxies.stop()
            shutil.copytree(disk / "home", directory / "home", ignore_dangling_symlinks=True)


def run(directory: Path, minutes: float, seed: int, rate: float) -> int:
    """The exit status; prints a line per fault and a summary. Each fault strikes once at least."""
    print(f"{minutes:g} minutes, seed {seed}, data in {directory}\n{Round.HEADER}   healed", flush=True)
    violations, number, begun = 0, 0, time.monotonic()
    with decaying(directory, seed, rate) as decay:
        while number < len(decay.faults) or time.monotonic() < begun + minutes * 60:
            fault = list(decay.faults)[number % len(decay.faults)]
            number += 1
            seen = decay.round(number, fault)
            violations += len(seen.violations)
            print(f"{seen.line()}  {decay.healed_s[fault][-1]:6.1f} s", flush=True)
            print("".join(f"       {words}\n" for words in seen.violations[:20]), end="", flush=True)
    for fault, times in decay.healed_s.items():
        print(f"{fault:21} {len(times)} times, healed in {statistics.median(times):.1f} s, at most {max(times):.1f} s")
    print(f"{violations} violations")
    return int(violations > 0)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.decay", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="of whom a fault strikes; printed, random by default")
    parser.add_argument("--rate", type=float, default=60.0, help="transfers a second, over all clients")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="txstore-decay-"))
    seed = options.seed if options.seed is not None else Random().randrange(1_000_000)
    return kept_if_failed(directory, lambda: run(directory, options.minutes, seed, options.rate))


if __name__ == "__main__":
    sys.exit(main())
