"""Moves money while nodes are killed: `python -m tests.e2e.faults.kill --rounds N` (`make kill N=100`).

In each round, one fault strikes (`node_faults.py`) and the recovery is timed. The clients then pause, and the bank is
checked on one snapshot (`tests/support/audit.py`). After a violation, the exit status is 1 and the data is kept.

`transfer` is the time from a kill -9 until a transfer that began after it is acknowledged. `shards` is the same for a
write on the slowest shard. Its limits apply in `main`, but not to the three rounds in the test suite.
"""

from __future__ import annotations

import argparse
import multiprocessing
import secrets
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from monitoring.server.launcher.up import NODE_RESTART_S
from tests.e2e.faults import clients, node_faults
from tests.e2e.faults.observer import IN_DOUBT_MAX_MS, Collector, Observer
from tests.e2e.faults.shared_state import SharedState
from tests.support import audit, bank
from tests.support.cluster import STAYS_DOWN_S, LocalCluster, NotReady, keep_on_failure
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import StoreError, Unavailable
from txstore.protocol.requests import Reply

PYTHON_CLIENTS = 4
REST_CLIENTS = 3
WORST_S = 3.0
MEDIAN_S = 1.5
DRAIN_S = clients.RESOLVE_S + 15
QUIET_S = 1.0
COOLDOWN_S = 0.7


@dataclass
class Round:
    """Holds the results of one round. Only kills have recovery times."""

    number: int
    fault: node_faults.Fault | str
    nodes: list[int]
    transfer_recovery_s: float | None = None
    shards_recovery_s: float | None = None
    in_doubt_ms: int = 0
    transfers: list[audit.Transfer] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)

    HEADER = (
        f"{'round':>5}  {'fault':24} {'nodes':8} {'committed':>9} {'refused':>7} {'unknown':>7} {'of these':>17} "
        f"{'transfer':>8} {'shards':>7} {'in doubt':>8}"
    )

    def line(self) -> str:
        def count(response: str, status: str = "") -> int:
            return sum(
                transfer.outcome == response and status in ("", transfer.final_status) for transfer in self.transfers
            )

        def seconds(value: float | None) -> str:
            return f"{value:.2f} s" if value is not None else "-"

        statuses = "/".join(
            str(count(audit.UNKNOWN, status)) for status in (audit.COMMITTED, audit.ABORTED, audit.NO_TXN_ID)
        )
        nodes = ",".join(f"n{node}" for node in self.nodes)
        verdict = "" if not self.violations else f"  {len(self.violations)} VIOLATIONS"
        return (
            f"{self.number:>5}  {self.fault!s:24} {nodes:8} {count(audit.COMMITTED):>9} {count(audit.REFUSED):>7} "
            f"{count(audit.UNKNOWN):>7} {statuses:>17} {seconds(self.transfer_recovery_s):>8} "
            f"{seconds(self.shards_recovery_s):>7} {self.in_doubt_ms:>5} ms{verdict}"
        )


class BankTest:
    """Starts a cluster and two client processes, and plays rounds on them."""

    def __init__(self, cluster: LocalCluster, seed: int, rate: float) -> None:
        self.rng = Random(seed)
        self.stack = ExitStack()
        self.cluster = cluster
        self.web = WebServer(self.cluster)
        context = multiprocessing.get_context("spawn")
        shards = self.cluster.shards
        workers = PYTHON_CLIENTS + REST_CLIENTS + shards + len(self.cluster.node_ids)
        self.shared = SharedState(context, PYTHON_CLIENTS + REST_CLIENTS, workers, shards)
        self.collector, self.observer = Collector(self.shared), Observer(self.cluster, self.shared)
        self.injector = node_faults.NodeFaultInjector(self.cluster, self.shared, self.rng, self.observer.leader)
        client_groups = self._client_groups(seed, rate / (PYTHON_CLIENTS + REST_CLIENTS))
        self.processes = [
            context.Process(target=clients.run, args=(client_group, self.shared), daemon=True)
            for client_group in client_groups
        ]
        self.balances: dict[int, int] = {}
        self.entries = 0
        self.read_from = {client: client * bank.IDS_PER_CLIENT for client in range(PYTHON_CLIENTS + REST_CLIENTS)}

    def _client_groups(self, seed: int, rate: float) -> list[clients.ClientGroup]:
        python_clients = list(range(PYTHON_CLIENTS))
        rest_clients = list(range(PYTHON_CLIENTS, PYTHON_CLIENTS + REST_CLIENTS))
        cluster = self.cluster
        common = (cluster.addresses, cluster.secret, cluster.shards, seed, rate)
        first = clients.ClientGroup(
            *common, 0, python_clients=python_clients, probes=list(range(1, cluster.shards + 1))
        )
        second = clients.ClientGroup(*common, first.workers, rest_clients=rest_clients, readers=cluster.node_ids)
        second.web, second.token = self.web.address, self.web.token
        return [first, second]

    def __enter__(self) -> BankTest:
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self) -> None:
        self.stack.callback(self.cluster.terminate)
        self.cluster.start_all()
        self.cluster.wait_ready()
        self.stack.callback(self.web.stop)
        self.web.start()
        self.client: Cluster = self.stack.enter_context(self.cluster.client(timeout=10.0))
        bank.create(self.client, self.cluster.shards)
        self.balances = dict.fromkeys(range(1, bank.ACCOUNTS + 1), bank.START_BALANCE)
        self.collector.start()
        self.observer.start()
        for process in self.processes:
            process.start()
        self.stack.callback(self.shared.stop_and_join, self.processes)

    def __exit__(self, *_: object) -> None:
        self.shared.end()
        self.stack.close()

    # -- one round
    def round(self, number: int, fault: node_faults.Fault) -> Round:
        begun = time.monotonic()
        self.collector.new_round()
        self.collector.violations.clear()
        self.shared.resume()
        time.sleep(QUIET_S)
        self.shared.fast_probing.value = 1
        try:
            result, majority_at = self._inject(number, fault)
            time.sleep(COOLDOWN_S)
        finally:
            self.shared.fast_probing.value = 0
            drained = self.shared.pause(DRAIN_S)
        if not drained:
            result.violations.append(f"not every client had its answers after {DRAIN_S} s")
        self.wait_resolved(result)
        result.in_doubt_ms, too_old = self.observer.in_doubt(begun, majority_at)
        result.violations += too_old
        self.verify(result)
        result.violations += self.collector.violations + self.cluster.crashes
        return result

    def _inject(self, number: int, fault: node_faults.Fault) -> tuple[Round, float]:
        """Returns the round, and the time from which a majority was continuously available."""
        nodes = self.injector.targets(fault.target)
        result = Round(number, fault, nodes)
        if fault.action == node_faults.KILL:
            self.cluster.restart_s = NODE_RESTART_S if fault.target == node_faults.ALL else STAYS_DOWN_S
            injected_at = self.injector.kill(nodes)
            self._time_recovery(result, injected_at)
        else:
            reads = self.injector.stop(nodes)
            time.sleep(node_faults.STOP_S)
            self.injector.resume(nodes, reads)
        try:
            self.cluster.wait_ready(30, caught_up=True)
        except NotReady as error:
            result.violations.append(str(error))
        return result, time.monotonic() if fault.target == node_faults.ALL else 0.0

    def _time_recovery(self, result: Round, injected_at: float) -> None:
        deadline = injected_at + 20
        while time.monotonic() < deadline and (result.shards_recovery_s is None or result.transfer_recovery_s is None):
            time.sleep(0.02)
            result.transfer_recovery_s = self.collector.transfer_recovery_s(injected_at)
            result.shards_recovery_s = self.collector.shards_recovery_s(injected_at, self.cluster.shards)
        if result.shards_recovery_s is None or result.transfer_recovery_s is None:
            result.violations.append("service was not back 20 s after the kill")

    def wait_resolved(self, result: Round) -> None:
        """Checks that no transaction stays in doubt while the cluster is healthy and the clients pause."""
        deadline = time.monotonic() + IN_DOUBT_MAX_MS / 1000
        count = -1
        while count and time.monotonic() < deadline:
            time.sleep(0.1)
            try:
                count = self.client.status(timeout=2)["in_doubt"]["count"]
            except StoreError:
                count = -1
        if count:
            result.violations.append(f"{count} in doubt, {IN_DOUBT_MAX_MS} ms after the clients came to rest")

    def verify(self, round_result: Round) -> None:
        """Checks the accounts, the new ledger entries and the ledger's size on one snapshot."""
        self.collector.catch_up()
        round_result.transfers = self.collector.transfers
        parts = [(bank.READ_LEDGER, [low, (client + 1) * bank.IDS_PER_CLIENT])
                 for client, low in self.read_from.items()]  # fmt: skip
        reply = self._read((bank.READ_ACCOUNTS, []), (bank.READ_SIZE, []), (bank.READ_COUNTERS, []), *parts)
        after = {row[0]: row[1] for row in reply.results[0].rows}
        entries = [audit.Entry(*row) for result in reply.results[3:] for row in result.rows]
        round_result.violations += audit.verify(self.balances, after, entries, round_result.transfers)
        self.entries += len(entries)
        if reply.results[1].rows[0][0] != self.entries:
            round_result.violations.append(
                f"the ledger has {reply.results[1].rows[0][0]} entries, {self.entries} were read"
            )
        self._verify_counters(round_result, {row[0]: row[1] for row in reply.results[2].rows})
        self.balances = after
        for transfer in round_result.transfers:
            client = transfer.number // bank.IDS_PER_CLIENT
            self.read_from[client] = max(self.read_from[client], transfer.number + 1)

    def _verify_counters(self, result: Round, values: dict[int, int]) -> None:
        for shard, row in bank.counter_ids(self.cluster.shards).items():
            minimum, maximum = self.collector.counter_bounds(shard)
            if not minimum <= values.get(row, -1) <= maximum:
                result.violations.append(
                    f"s{shard}'s counter is {values.get(row)}, its probe knows of {minimum} to {maximum}"
                )

    def _read(self, *queries: tuple[str, list[int]]) -> Reply:
        for _ in range(5):
            try:
                return self.client.submit(bank.read_request(*queries))
            except Unavailable:
                time.sleep(0.5)
        return self.client.submit(bank.read_request(*queries))


def run_rounds(directory: Path, rounds: int, seed: int, rate: float) -> Iterator[Round]:
    """Plays the rounds on one cluster, and yields each after checking it."""
    with BankTest(LocalCluster(directory), seed, rate) as bank_test:
        for number in range(1, rounds + 1):
            yield bank_test.round(number, node_faults.FAULT_CYCLE[(number - 1) % len(node_faults.FAULT_CYCLE)])
        print(f"seen: {dict(sorted(bank_test.collector.counts.items()))}")


def summary(rounds: list[Round]) -> tuple[str, list[str]]:
    """Returns a summary of all rounds, and the missed limits."""
    times = [result.shards_recovery_s for result in rounds if result.shards_recovery_s is not None]
    if not times:
        return "no kill -9 in these rounds", []
    median = statistics.median(times)
    worst = max(times)
    transfer = statistics.median(
        [result.transfer_recovery_s or 0 for result in rounds if result.shards_recovery_s is not None]
    )
    message = (
        f"service back after {len(times)} kill -9: every shard median {median:.2f} s, worst {worst:.2f} s; "
        f"any transfer median {transfer:.2f} s; oldest in doubt {max(result.in_doubt_ms for result in rounds)} ms"
    )
    missed = [f"the worst return took {worst:.2f} s, at most {WORST_S} s is allowed"] if worst > WORST_S else []
    if median > MEDIAN_S:
        missed.append(f"the median return took {median:.2f} s, at most {MEDIAN_S} s is allowed")
    return message, missed


def run(directory: Path, rounds: int, seed: int, rate: float, enforce_limits: bool) -> int:
    """Prints each round and a summary, and returns the exit status."""
    print(f"{rounds} rounds, seed {seed}, data in {directory}\n{Round.HEADER}", flush=True)
    results = []
    for result in run_rounds(directory, rounds, seed, rate):
        results.append(result)
        print(result.line(), flush=True)
        for message in result.violations[:20]:
            print(f"       {message}", flush=True)
    message, missed = summary(results)
    violations = sum(len(result.violations) for result in results)
    print(f"{message}\n{violations} violations")
    for miss in missed:
        print(f"limit missed: {miss}" if enforce_limits else f"(not enforced here) {miss}")
    return 1 if violations or (enforce_limits and missed) else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.faults.kill", description=__doc__)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seed", type=int, default=None, help="selects targets and amounts; random by default")
    parser.add_argument("--rate", type=float, default=60.0, help="transfers a second, over all clients")
    parser.add_argument("--directory", type=Path, default=None, help="where the cluster's data goes; a new one in /tmp")
    options = parser.parse_args()
    directory = options.directory or Path(tempfile.mkdtemp(prefix="txstore-kill-"))
    seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
    return keep_on_failure(directory, lambda: run(directory, options.rounds, seed, options.rate, enforce_limits=True))


if __name__ == "__main__":
    sys.exit(main())
