"""Runs the self-check's workloads on real processes under faults (`make histories`).

In each round, all workloads run while the faults strike in turn: kill -9 of one node or all, SIGSTOP, dropped, delayed
and repeated messages (`proxy.py`), and a clock that is hours off (libfaketime). The product's checker then checks the
clients' history. If it finds an anomaly, or a workload committed nothing, the exit status is 1 and the data is kept.
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

from monitoring.checks.states import HealthState
from monitoring.selfcheck.run import SelfCheckOptions, WorkloadResult, run
from tests.e2e.faults.proxy import NO_FAULTS, MessageFaults, Proxies
from tests.support.clocks import faketime_path
from tests.support.cluster import HOST, LocalCluster, free_ports
from txstore.protocol.credentials import load_credential

LOSSY = MessageFaults(dropped=0.05)
SLOW = MessageFaults(delayed=0.3, delay_s=0.3)
DUPLICATING = MessageFaults(repeated=0.3)
MIXED = MessageFaults(dropped=0.03, repeated=0.1, delayed=0.1, delay_s=1.0)
SKEW_HOURS = (-30, -3, 3, 30)
FAULT_S = 2.0
QUIET_S = 1.0
STOP_S = 3.0


class FaultyCluster(LocalCluster):
    """Nodes reach each other through proxies, and each can have its own clock. Clients connect directly."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self.skew_hours = dict.fromkeys(self.node_ids, 0)
        proxy_ports = {node: _port(address) for node, address in self.addresses.items()}
        node_ports = dict(zip(self.node_ids, free_ports(len(self.node_ids)), strict=True))
        self.addresses = {node: f"{HOST}:{port}" for node, port in node_ports.items()}
        for node, port in node_ports.items():
            config = self.data_dir(node) / "config.toml"
            config.write_text(
                config.read_text().replace(f'listen = "{HOST}:{proxy_ports[node]}"', f'listen = "{HOST}:{port}"')
            )
        self.proxies = Proxies(proxy_ports, node_ports, load_credential(self.directory / "node-secret")())

    def wrapper_of(self, node: int) -> Sequence[str]:
        """`env` execs the node, so the pid stays the same."""
        if not self.skew_hours[node]:
            return self.wrapper
        clock = [
            f"FAKETIME={self.skew_hours[node]:+d}h",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            f"LD_PRELOAD={faketime_path()}",
        ]
        return [*self.wrapper, "env", *clock]


def _port(address: str) -> int:
    return int(address.rpartition(":")[2])


class Nemesis:
    """Causes faults of a few seconds each. After each one, all nodes run and messages flow normally."""

    _seeds = itertools.count()  # each round has other faults

    def __init__(self, cluster: FaultyCluster, report: Callable[[str], None]) -> None:
        self.cluster, self.report, self.rng = cluster, report, Random(next(self._seeds))
        self.faults: dict[str, Callable[[], None]] = {
            "kill -9": self.kill_one,
            "messages dropped": lambda: self.message_faults(LOSSY),
            "SIGSTOP": self.stop_one,
            "messages repeated": lambda: self.message_faults(DUPLICATING),
            "a clock hours off": self.set_clock,
            "kill -9 of all": self.kill_all,
            "messages delayed": lambda: self.message_faults(SLOW),
            "kill -9 with message faults": self.kill_with_message_faults,
        }

    @property
    def cycle_s(self) -> float:
        """Estimates the time that all faults take."""
        return len(self.faults) * (FAULT_S + QUIET_S) + 2

    def inject(self) -> None:
        """Causes each fault once."""
        for name, fault in self.faults.items():
            self.report(name)
            fault()
            time.sleep(QUIET_S)
        self.cluster.proxies.message_faults = NO_FAULTS

    def _random_node(self) -> int:
        return self.rng.choice(self.cluster.node_ids)

    def kill_one(self) -> None:
        self.cluster.kill(self._random_node())
        time.sleep(FAULT_S)

    def kill_all(self) -> None:
        self.cluster.kill(*self.cluster.node_ids)
        time.sleep(FAULT_S)

    def stop_one(self) -> None:
        self.cluster.pause_for(self._random_node(), STOP_S)

    def message_faults(self, message_faults: MessageFaults) -> None:
        self.cluster.proxies.message_faults = message_faults
        time.sleep(FAULT_S)
        self.cluster.proxies.message_faults = NO_FAULTS

    def set_clock(self) -> None:
        """Restarts one node with a wrong clock, and corrects any other node's clock."""
        node = self._random_node()
        for other in self.cluster.node_ids:
            previous = self.cluster.skew_hours[other]
            self.cluster.skew_hours[other] = 0
            if previous and other != node:
                self.cluster.kill(other)
        self.cluster.skew_hours[node] = self.rng.choice(SKEW_HOURS)
        self.report(f"n{node} is {self.cluster.skew_hours[node]:+d} h off")
        self.cluster.kill(node)
        time.sleep(FAULT_S)

    def kill_with_message_faults(self) -> None:
        self.cluster.proxies.message_faults = MIXED
        self.kill_one()


@contextmanager
def faulty_cluster(directory: Path) -> Iterator[FaultyCluster]:
    """Yields a ready cluster. At the end, it asserts that no node exited unexpectedly."""
    cluster = FaultyCluster(directory)
    cluster.proxies.start()
    try:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster
    finally:
        cluster.terminate()
        cluster.proxies.stop()
    assert not cluster.crashes, cluster.crashes


def one_round(cluster: FaultyCluster, clients: int, report: Callable[[str], None]) -> list[WorkloadResult]:
    """Runs the workloads for as long as all faults take."""
    nemesis = Nemesis(cluster, report)
    found: list[WorkloadResult] = []
    begun = threading.Event()
    options = SelfCheckOptions(nemesis.cycle_s, clients)

    def check() -> None:
        with cluster.client(timeout=10.0) as client:
            found.extend(run(client, options, lambda seconds, number: begun.set()))

    thread = threading.Thread(target=check)
    thread.start()
    assert begun.wait(60), "the workloads have begun"
    nemesis.inject()
    thread.join()
    return found


def failures(findings: Sequence[WorkloadResult]) -> list[str]:
    """Returns a message for each workload that is not OK."""
    return [
        "\n".join([f"{each.workload}: {each.state}: {each.message}", *each.anomalies])
        for each in findings
        if each.state != HealthState.OK
    ] or ([] if findings else ["the workloads were not carried out"])


def summary(findings: Sequence[WorkloadResult]) -> str:
    """Counts each workload's transactions by outcome."""
    counts = [f"{each.workload} {each.happened}/{each.did_not_happen}/{each.unknown}" for each in findings]
    return f"happened/did not/unknown: {', '.join(counts)}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--clients", type=int, default=3)
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="histories-"))
    failed = 0
    with faulty_cluster(directory / "cluster") as cluster:
        for number in range(1, arguments.rounds + 1):
            findings = one_round(cluster, arguments.clients, lambda message: print(f"  {message}", flush=True))
            problems = failures(findings)
            failed += bool(problems)
            counts = ", ".join(
                f"{each.workload} {each.happened}/{each.did_not_happen}/{each.unknown}" for each in findings
            )
            message_faults = ", ".join(f"{count} {what}" for what, count in sorted(cluster.proxies.counts.items()))
            print(f"round {number}: {counts} (happened/did not/unknown); messages: {message_faults}", flush=True)
            print("\n".join(problems), end="\n" if problems else "", flush=True)
            cluster.wait_ready(60)
    print(f"{arguments.rounds} rounds, {failed} with anomalies" + (f"; the data is in {directory}" if failed else ""))
    if not failed:
        shutil.rmtree(directory)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
