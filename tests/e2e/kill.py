"""Moves money while nodes are killed: `python -m tests.e2e.kill --rounds N` (`make kill N=100`).

In each round, one fault strikes (`faults.py`) and the recovery is timed. The clients then pause, and the bank is
checked on one snapshot (`proof.py`). After a violation, the exit status is 1 and the data is kept.

`transfer` is the time from a kill -9 until a transfer that began after it is acknowledged. `shards` is the same for a
write on the slowest shard. Its bars apply in `main`, but not to the three rounds in the test suite.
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

from tests.e2e import clients, faults
from tests.e2e.board import Board
from tests.e2e.observer import IN_DOUBT_MAX_MS, Collector, Observer
from tests.support import bank, proof
from tests.support.cluster import LocalCluster, NotReady, kept_if_failed
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import StoreError, Unavailable
from txstore.protocol.requests import Reply

NATIVES, RESTS = 4, 3
WORST_S, MEDIAN_S = 3.0, 1.5
REST_S = clients.RESOLVE_S + 15
CALM_S, AFTER_S = 1.0, 0.7


@dataclass
class Round:
    """Holds the results of one round. Only kills have recovery times."""

    number: int
    fault: faults.Fault | str
    nodes: list[int]
    transfer_back_s: float | None = None
    shards_back_s: float | None = None
    in_doubt_ms: int = 0
    transfers: list[proof.Transfer] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)

    HEADER = (
        f"{'round':>5}  {'fault':24} {'nodes':8} {'committed':>9} {'refused':>7} {'unknown':>7} {'of these':>17} "
        f"{'transfer':>8} {'shards':>7} {'in doubt':>8}"
    )

    def line(self) -> str:
        def count(answer: str, fate: str = "") -> int:
            return sum(moved.answer == answer and fate in ("", moved.fate) for moved in self.transfers)

        def seconds(value: float | None) -> str:
            return f"{value:.2f} s" if value is not None else "-"

        fates = "/".join(str(count(proof.UNKNOWN, fate)) for fate in (proof.COMMITTED, proof.ABORTED, proof.UNNAMED))
        nodes = ",".join(f"n{node}" for node in self.nodes)
        verdict = "" if not self.violations else f"  {len(self.violations)} VIOLATIONS"
        return (
            f"{self.number:>5}  {self.fault!s:24} {nodes:8} {count(proof.COMMITTED):>9} {count(proof.REFUSED):>7} "
            f"{count(proof.UNKNOWN):>7} {fates:>17} {seconds(self.transfer_back_s):>8} "
            f"{seconds(self.shards_back_s):>7} {self.in_doubt_ms:>5} ms{verdict}"
        )


class Conductor:
    """Starts a cluster and two client processes, and plays rounds on them."""

    def __init__(self, cluster: LocalCluster, seed: int, rate: float) -> None:
        self.rng = Random(seed)
        self.stack = ExitStack()
        self.cluster = cluster
        self.web = WebServer(self.cluster)
        context = multiprocessing.get_context("spawn")
        shards = self.cluster.shards
        workers = NATIVES + RESTS + shards + len(self.cluster.numbers)
        self.board = Board(context, NATIVES + RESTS, workers, shards)
        self.collector, self.observer = Collector(self.board), Observer(self.cluster, self.board)
        self.strike = faults.Strike(self.cluster, self.board, self.rng, self.observer.leader)
        crews = self._crews(seed, rate / (NATIVES + RESTS))
        self.processes = [context.Process(target=clients.run, args=(crew, self.board), daemon=True) for crew in crews]
        self.balances: dict[int, int] = {}
        self.entries = 0
        self.read_from = {client: client * bank.NUMBERS_PER_CLIENT for client in range(NATIVES + RESTS)}

    def _crews(self, seed: int, rate: float) -> list[clients.Crew]:
        natives, rests = list(range(NATIVES)), list(range(NATIVES, NATIVES + RESTS))
        cluster = self.cluster
        common = (cluster.addresses, cluster.secret, cluster.shards, seed, rate)
        first = clients.Crew(*common, 0, natives=natives, probes=list(range(1, cluster.shards + 1)))
        second = clients.Crew(*common, first.workers, rests=rests, readers=cluster.numbers)
        second.web, second.token = self.web.address, self.web.token
        return [first, second]

    def __enter__(self) -> Conductor:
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
        self.stack.callback(self.board.end_with, self.processes)

    def __exit__(self, *_: object) -> None:
        self.board.end()
        self.stack.close()

    # -- one round
    def round(self, number: int, fault: faults.Fault) -> Round:
        begun = time.monotonic()
        self.collector.new_round()
        self.collector.violations.clear()
        self.board.work()
        time.sleep(CALM_S)
        self.board.eager.value = 1
        try:
            seen, majority_at = self._strike(number, fault)
            time.sleep(AFTER_S)
        finally:
            self.board.eager.value = 0
            rested = self.board.pause(REST_S)
        if not rested:
            seen.violations.append(f"not every client had its answers after {REST_S} s")
        self.wait_resolved(seen)
        seen.in_doubt_ms, too_old = self.observer.in_doubt(begun, majority_at)
        seen.violations += too_old
        self.judge(seen)
        seen.violations += self.collector.violations + self.cluster.unexpected
        return seen

    def _strike(self, number: int, fault: faults.Fault) -> tuple[Round, float]:
        """Returns the round, and the time from which a majority was continuously available."""
        nodes = self.strike.targets(fault.aim)
        seen = Round(number, fault, nodes)
        if fault.action == faults.KILL:
            struck = self.strike.kill(nodes)
            self._time_return(seen, struck)
        else:
            reads = self.strike.stop(nodes)
            time.sleep(faults.STOP_S)
            self.strike.go_on(nodes, reads)
        try:
            self.cluster.wait_ready(30, caught_up=True)
        except NotReady as error:
            seen.violations.append(str(error))
        return seen, time.monotonic() if fault.aim == faults.ALL else 0.0

    def _time_return(self, seen: Round, struck: float) -> None:
        deadline = struck + 20
        while time.monotonic() < deadline and (seen.shards_back_s is None or seen.transfer_back_s is None):
            time.sleep(0.02)
            seen.transfer_back_s = self.collector.transfer_back_s(struck)
            seen.shards_back_s = self.collector.shards_back_s(struck, self.cluster.shards)
        if seen.shards_back_s is None or seen.transfer_back_s is None:
            seen.violations.append("service was not back 20 s after the kill")

    def wait_resolved(self, seen: Round) -> None:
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
            seen.violations.append(f"{count} in doubt, {IN_DOUBT_MAX_MS} ms after the clients came to rest")

    def judge(self, seen: Round) -> None:
        """Checks the accounts, the new ledger entries and the ledger's size on one snapshot."""
        self.collector.catch_up()
        seen.transfers = self.collector.transfers
        parts = [(bank.READ_LEDGER, [low, (client + 1) * bank.NUMBERS_PER_CLIENT])
                 for client, low in self.read_from.items()]  # fmt: skip
        reply = self._read((bank.READ_ACCOUNTS, []), (bank.READ_SIZE, []), (bank.READ_COUNTERS, []), *parts)
        after = {row[0]: row[1] for row in reply.results[0].rows}
        entries = [proof.Entry(*row) for result in reply.results[3:] for row in result.rows]
        seen.violations += proof.judge(self.balances, after, entries, seen.transfers)
        self.entries += len(entries)
        if reply.results[1].rows[0][0] != self.entries:
            seen.violations.append(f"the ledger has {reply.results[1].rows[0][0]} entries, {self.entries} were read")
        self._judge_counters(seen, {row[0]: row[1] for row in reply.results[2].rows})
        self.balances = after
        for moved in seen.transfers:
            client = moved.number // bank.NUMBERS_PER_CLIENT
            self.read_from[client] = max(self.read_from[client], moved.number + 1)

    def _judge_counters(self, seen: Round, values: dict[int, int]) -> None:
        for shard, row in bank.counter_ids(self.cluster.shards).items():
            least, most = self.collector.counter_bounds(shard)
            if not least <= values.get(row, -1) <= most:
                seen.violations.append(f"s{shard}'s counter is {values.get(row)}, its probe knows of {least} to {most}")

    def _read(self, *queries: tuple[str, list[int]]) -> Reply:
        for _ in range(5):
            try:
                return self.client.submit(bank.read_request(*queries))
            except Unavailable:
                time.sleep(0.5)
        return self.client.submit(bank.read_request(*queries))


def play(directory: Path, rounds: int, seed: int, rate: float) -> Iterator[Round]:
    """Plays the rounds on one cluster, and yields each after checking it."""
    with Conductor(LocalCluster(directory), seed, rate) as conductor:
        for number in range(1, rounds + 1):
            yield conductor.round(number, faults.TURNS[(number - 1) % len(faults.TURNS)])
        print(f"seen: {dict(sorted(conductor.collector.counted.items()))}")


def summary(rounds: list[Round]) -> tuple[str, list[str]]:
    """Returns a summary of all rounds, and the missed bars."""
    back = [seen.shards_back_s for seen in rounds if seen.shards_back_s is not None]
    if not back:
        return "no kill -9 in these rounds", []
    median, worst = statistics.median(back), max(back)
    moved = statistics.median([seen.transfer_back_s or 0 for seen in rounds if seen.shards_back_s is not None])
    words = (
        f"service back after {len(back)} kill -9: every shard median {median:.2f} s, worst {worst:.2f} s; "
        f"any transfer median {moved:.2f} s; oldest in doubt {max(seen.in_doubt_ms for seen in rounds)} ms"
    )
    missed = [f"the worst return took {worst:.2f} s, at most {WORST_S} s is allowed"] if worst > WORST_S else []
    if median > MEDIAN_S:
        missed.append(f"the median return took {median:.2f} s, at most {MEDIAN_S} s is allowed")
    return words, missed


def run(directory: Path, rounds: int, seed: int, rate: float, bars: bool) -> int:
    """Prints each round and a summary, and returns the exit status."""
    print(f"{rounds} rounds, seed {seed}, data in {directory}\n{Round.HEADER}", flush=True)
    played = []
    for seen in play(directory, rounds, seed, rate):
        played.append(seen)
        print(seen.line(), flush=True)
        for words in seen.violations[:20]:
            print(f"       {words}", flush=True)
    words, missed = summary(played)
    violations = sum(len(seen.violations) for seen in played)
    print(f"{words}\n{violations} violations")
    for miss in missed:
        print(f"bar missed: {miss}" if bars else f"(not judged here) {miss}")
    return 1 if violations or (bars and missed) else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.kill", description=__doc__)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seed", type=int, default=None, help="selects targets and amounts; random by default")
    parser.add_argument("--rate", type=float, default=60.0, help="transfers a second, over all clients")
    parser.add_argument("--directory", type=Path, default=None, help="where the cluster's data goes; a new one in /tmp")
    options = parser.parse_args()
    directory = options.directory or Path(tempfile.mkdtemp(prefix="txstore-kill-"))
    seed = options.seed if options.seed is not None else secrets.randbelow(1_000_000)
    return kept_if_failed(directory, lambda: run(directory, options.rounds, seed, options.rate, bars=True))


if __name__ == "__main__":
    sys.exit(main())
