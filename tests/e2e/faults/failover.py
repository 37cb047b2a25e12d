"""Measures failover time: `python -m tests.e2e.faults.failover --rounds 50 --minutes 10` (`make failover`).

Under load, each round removes a node, alternately with kill -9 and SIGSTOP. It times the first acknowledged writes that
began after that, through the remaining nodes. `shard` writes a row on a shard that the node led. `transfer` writes that
shard and another, and is decided by a coordinator group that the node led. Two more figures have no limit: the slowest
of three clients that use all nodes, with keys (`keyed`) and without (`unkeyed`). The node then returns, catches up and
regains its groups, and every row is compared with the writers' results. After the rounds, full load without faults
should cause no election.

The nodes' traces split the slower write into three parts. `election` lasts until all groups that it needs serve again.
`recovery` lasts until its gateway replies, and is spent waiting for the lost node's locks. `client` lasts until the
reply arrives. The exit status is 1 if a limit is missed or a row is wrong.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import secrets
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

from nodes.core.trace_events import TraceEvent
from tests.e2e.faults import elections, failover_clients
from tests.e2e.faults.failover_clients import (
    KEYED,
    PROBES,
    SHARD,
    TRANSFER,
    UNKEYED,
    FailoverState,
    FailoverTarget,
    Write,
    WriteCollector,
    WriterGroup,
)
from tests.e2e.faults.failover_report import (
    KILL,
    MAX_DOWNTIME_S,
    STOP,
    FailoverRound,
    SteadyState,
    missed_limits,
    summary,
)
from tests.e2e.faults.kill import DRAIN_S
from tests.support import bank
from tests.support.cluster import LocalCluster, NotReady, keep_on_failure
from txstore.client import Cluster
from txstore.errors import StoreError

LOAD_CLIENTS = 16
UNLIMITED_RATE = 1_000_000.0
QUIET_S = 1.0
TIMEOUT_S = 60.0
REBALANCE_S = 20.0
SAMPLE_S = 0.5
REPORT_EVERY_S = 60.0


class Failover:
    """Runs one cluster, with the load and the probes in two separate processes."""

    def __init__(self, directory: Path, seed: int, rate: float) -> None:
        self.rng = Random(seed)
        self.rate = rate
        self.stack = ExitStack()
        self.cluster = LocalCluster(directory, restart_s=None)
        self.rows = failover_clients.rows_of(self.cluster.shards)
        probes = sum(PROBES.values())
        context = multiprocessing.get_context("spawn")
        self.shared = FailoverState(context, LOAD_CLIENTS + probes, self.cluster.shards)
        self.collector = WriteCollector(self.shared)
        common = (self.cluster.addresses, self.cluster.secret, self.cluster.shards, seed, 0.0)
        writer_groups = [
            WriterGroup(*common, 0, load=LOAD_CLIENTS, rows=self.rows),
            WriterGroup(*common, LOAD_CLIENTS, probing=True, rows=self.rows),
        ]
        self.processes = [
            context.Process(target=failover_clients.run, args=(writer_group, self.shared), daemon=True)
            for writer_group in writer_groups
        ]

    def __enter__(self) -> Failover:
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.shared.end()
        self.stack.close()

    def _start(self) -> None:
        self.stack.callback(self.cluster.terminate)
        self.cluster.start_all()
        self.cluster.wait_ready()
        self.client: Cluster = self.stack.enter_context(self.cluster.client(timeout=10.0))
        failover_clients.create(self.client, self.rows)
        elections.rebalance(self.cluster, REBALANCE_S, TIMEOUT_S)
        self.collector.start()
        for process in self.processes:
            process.start()
        self.stack.callback(self.shared.stop_and_join, self.processes)

    # -- one round

    def round(self, number: int) -> FailoverRound:
        """Removes a node, times the recovery, brings the node back and checks the rows."""
        action = KILL if number % 2 else STOP
        result = FailoverRound(number, action, self._target(number))
        self.shared.target = result.target
        self.shared.rate.value = self.rate / LOAD_CLIENTS
        self._resume_clients()
        time.sleep(QUIET_S + self.rng.random() / 2)
        self.shared.fast_probing.value = 1
        try:
            self._fail_node(result)
        finally:
            self.shared.fast_probing.value = 0
        self._restore_node(result)
        result.violations += self._pause_and_verify()
        return result

    def _target(self, number: int) -> FailoverTarget:
        """Picks the nodes in turn, so that six rounds cover each node with both faults."""
        victim = self.cluster.node_ids[(number - 1) % len(self.cluster.node_ids)]
        leaders = elections.leaders(self.cluster.status())
        shards = {int(group[1:]): node for group, node in leaders.items() if group[0] == "s" and group != "s0"}
        coordinators = [int(group[1:]) for group, node in leaders.items() if group[0] == "c" and node == victim]
        shard = self.rng.choice([shard for shard, node in shards.items() if node == victim])
        other = self.rng.choice([shard for shard, node in shards.items() if node != victim])
        return FailoverTarget(number, victim, shard, self.rng.choice(coordinators), other)

    def _resume_clients(self) -> None:
        self.collector.new_round()
        self.collector.reset()
        self.collector.violations.clear()
        self.shared.resume()

    def _fail_node(self, result: FailoverRound) -> None:
        fault = Instant(time.monotonic(), time.time())
        inject = self.cluster.kill if result.action == KILL else self.cluster.pause
        inject(result.target.victim)
        self._wait(lambda: self.collector.first(SHARD, fault.at) and self.collector.first(TRANSFER, fault.at))
        result.load = os.getloadavg()[0]
        shard = self.collector.first(SHARD, fault.at)
        transfer = self.collector.first(TRANSFER, fault.at)
        if shard is None or transfer is None:
            result.violations.append(f"not back {MAX_DOWNTIME_S:.0f} s after the loss")
            return
        result.shard_s = shard.ended - fault.at
        result.transfer_s = transfer.ended - fault.at
        with suppress(StoreError):
            self._split_into_phases(result, fault, max(shard, transfer, key=lambda write: write.ended))
        self._wait(lambda: self.collector.slowest(KEYED, fault.at) and self.collector.slowest(UNKEYED, fault.at))
        keyed = self.collector.slowest(KEYED, fault.at)
        unkeyed = self.collector.slowest(UNKEYED, fault.at)
        result.keyed_s, result.unkeyed_s = (each.ended - fault.at if each else None for each in (keyed, unkeyed))

    @staticmethod
    def _wait(condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + MAX_DOWNTIME_S
        while not condition() and time.monotonic() < deadline:
            time.sleep(0.01)

    def _split_into_phases(self, result: FailoverRound, fault: Instant, write: Write) -> None:
        """Splits this write's time into its parts. It records nothing if the nodes' reports are incomplete."""
        survivors = [node for node in self.cluster.node_ids if node != result.target.victim]
        with self.cluster.client(*survivors, timeout=10.0) as client:
            steps = client.trace(write.id, timeout=10).steps
            status = client.status(timeout=10)
        needed = {f"s{result.target.shard}"} | ({f"c{result.target.coordinator}"} if write.kind == TRANSFER else set())
        needed |= {"c1"} if elections.preferred(status)["c1"] == result.target.victim else set()  # the oracle
        elected = [elections.elected_at(status, group, fault.wall) for group in sorted(needed)]
        replied = [step.at_us / 1e6 for step in steps if step.step == TraceEvent.ANSWERED and not step.group]
        times = [at for at in elected if at is not None]
        if replied and len(times) == len(elected):
            result.election_s = max(times) - fault.wall
            result.recovery_s = replied[-1] - max(times)
            result.client_s = write.ended - fault.at - result.election_s - result.recovery_s

    def _restore_node(self, result: FailoverRound) -> None:
        begun = time.monotonic()
        restore = self.cluster.start if result.action == KILL else self.cluster.resume
        restore(result.target.victim)
        try:
            self.cluster.wait_ready(TIMEOUT_S, caught_up=True)
            result.caught_up_s = time.monotonic() - begun
            result.manual_transfers = elections.rebalance(self.cluster, REBALANCE_S, TIMEOUT_S)
            result.rebalance_s = time.monotonic() - begun
        except (NotReady, StoreError) as error:
            result.violations.append(str(error))

    def _pause_and_verify(self) -> list[str]:
        """Pauses the clients, compares every row with their results, and returns the violations."""
        violations = [] if self.shared.pause(DRAIN_S) else [f"not every client had its answers after {DRAIN_S} s"]
        self.collector.catch_up(60)
        query = bank.read_request((bank.READ_ACCOUNTS, []), (bank.READ_COUNTERS, []))
        accounts, counters = ({row[0]: row[1] for row in each.rows} for each in self.client.submit(query).results)
        violations += self.collector.verify("accounts", accounts, failover_clients.START_BALANCE)
        violations += self.collector.verify("counters", counters, 0)
        return violations + self.collector.violations + self.cluster.crashes

    # -- no fault

    def run_steady_state(self, minutes: float) -> SteadyState:
        """Runs full load and counts the elections."""
        elections.rebalance(self.cluster, REBALANCE_S, TIMEOUT_S)
        before = last = elections.epochs(self.cluster.status())
        self.shared.rate.value = UNLIMITED_RATE
        self.shared.target = FailoverTarget()
        self._resume_clients()
        begun = time.monotonic()
        reported_at = 0.0
        loads = [os.getloadavg()[0]]
        while (elapsed := time.monotonic() - begun) < minutes * 60:
            time.sleep(min(SAMPLE_S, minutes * 60 - elapsed))
            last = self._sample(last, elapsed)
            if elapsed - reported_at >= REPORT_EVERY_S:
                reported_at = elapsed
                loads.append(os.getloadavg()[0])
                print(f"{elapsed / 60:5.1f} min  {self._rate(elapsed):6.0f} writes/s  load {loads[-1]:.2f}", flush=True)
        writes = self._rate(time.monotonic() - begun)
        violations = self._pause_and_verify()
        after = elections.epochs(self.cluster.status())
        return SteadyState(
            minutes, elections.elections_between(before, after), writes, statistics.mean(loads), violations
        )

    def _sample(self, last: dict[str, int], elapsed: float) -> dict[str, int]:
        """Returns the current epochs, and prints those that rose."""
        try:
            now = elections.epochs(self.client.status())
        except StoreError as error:
            print(f"{elapsed / 60:5.1f} min  no status: {error}", flush=True)
            return last
        if increases := elections.elections_between(last, now):
            print(f"{elapsed / 60:5.1f} min  elections: {increases}, load {os.getloadavg()[0]:.2f}", flush=True)
        return now

    def _rate(self, seconds: float) -> float:
        return self.collector.committed / max(seconds, 0.001)


class Instant(NamedTuple):
    """`at` is monotonic time and `wall` is wall-clock time, both in seconds."""

    at: float
    wall: float


def run_rounds(failover: Failover, rounds: int) -> list[FailoverRound]:
    """Plays the rounds, and prints each one when it ends."""
    results = []
    print(FailoverRound.HEADER, flush=True)
    for number in range(1, rounds + 1):
        result = failover.round(number)
        results.append(result)
        print(result.line(), flush=True)
        for message in result.violations[:20]:
            print(f"       {message}", flush=True)
    return results


def run(directory: Path, rounds: int, minutes: float, seed: int, rate: float) -> int:
    """Prints each round, a summary and the result of the full load. Returns the exit status."""
    print(f"{rounds} rounds, seed {seed}, data in {directory}, load average {os.getloadavg()[0]:.2f}", flush=True)
    with Failover(directory, seed, rate) as failover:
        results = run_rounds(failover, rounds)
        print("\n".join(summary(results)), flush=True)
        missed = missed_limits(results)
        violations = [each for result in results for each in result.violations]
        if minutes:
            steady = failover.run_steady_state(minutes)
            violations += steady.violations
            missed += steady.missed()
            print(steady.line(), flush=True)
        print(f"outcomes: {dict(sorted(failover.collector.counts.items()))}")
        for reason, count in failover.collector.refused.most_common(12):
            print(f"  {count} x {reason}")
    print(f"{len(violations)} violations")
    for each in [*violations[:20], *(f"bound missed: {miss}" for miss in missed)]:
        print(each)
    return 1 if violations or missed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.faults.failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--minutes", type=float, default=10.0, help="duration of full load without a fault")
    parser.add_argument("--seed", type=int, default=None, help="selects shards and amounts; random by default")
    parser.add_argument("--rate", type=float, default=UNLIMITED_RATE, help="total writes per second during the rounds")
    parser.add_argument("--directory", type=Path, default=None, help="where the cluster's data goes; a new one in /tmp")
    options = parser.parse_args()
    directory = options.directory or Path(tempfile.mkdtemp(prefix="txstore-failover-"))
    seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
    return keep_on_failure(directory, lambda: run(directory, options.rounds, options.minutes, seed, options.rate))


if __name__ == "__main__":
    sys.exit(main())
