"""Runs the bank's clients as threads: transfers through the Python client and REST, probes, and readers.

They report to the board each transfer with its answer (or its fate, if no answer came) and each probe with its times.
They also report violations that only a live reader can see: a snapshot that misses an acknowledged write, or a wrong
total.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.e2e.board import Board
from tests.support import bank, proof
from tests.support.web import RestClient, RestError
from txstore.client import Cluster
from txstore.errors import HAPPENED, UNKNOWN, StoreError
from txstore.protocol.requests import ABORTED, COMMITTED, Reply, Request, Statement

RESOLVE_S = 60.0
SHORT_TIMEOUT_MS, LONG_TIMEOUT_MS = 400, 10_000


@dataclass
class Crew:
    """Lists the workers of one process. The values are plain, because they are sent to that process.

    `natives` and `rests` are client numbers, which index `board.running`. `probes` are shards, and `readers` are nodes.
    `first_worker` is this process's first index in `board.idle`. `rate` is transfers per second and client.
    """

    addresses: dict[int, str]
    secret: bytes | Path
    shards: int
    seed: int
    rate: float
    first_worker: int
    natives: list[int] = field(default_factory=list)
    rests: list[int] = field(default_factory=list)
    probes: list[int] = field(default_factory=list)
    readers: list[int] = field(default_factory=list)
    web: str = ""
    token: str = ""

    @property
    def workers(self) -> int:
        return len(self.natives) + len(self.rests) + len(self.probes) + len(self.readers)

    def client(self, *nodes: int) -> Cluster:
        chosen = [self.addresses[node] for node in nodes or self.addresses]
        return Cluster.connect(",".join(chosen), secret=self.secret)


class Worker(threading.Thread, ABC):
    """Repeats `step` in a thread while the board allows it."""

    def __init__(self, crew: Crew, board: Board, place: int) -> None:
        super().__init__(name=f"{type(self).__name__}-{place}", daemon=True)
        self.crew, self.board, self.place = crew, board, place
        self.rng = Random(f"{crew.seed}/{place}")

    def run(self) -> None:
        while not self.board.ended:
            if not self.board.may_work(self.place):
                time.sleep(0.01)
                continue
            begun = time.monotonic()
            try:
                self.step()
            except Exception as error:  # any exception other than a store error is a violation
                self.board.violation(f"{self.name}: {type(error).__name__}: {error}")
            time.sleep(max(0.0, begun + self.interval() - time.monotonic()))

    @abstractmethod
    def step(self) -> None: ...

    @abstractmethod
    def interval(self) -> float:
        """Returns the seconds from the start of one step to the next."""


class Transferer(Worker):
    """Moves money. If an answer is lost, it asks for the fate or fences the id until it knows the outcome."""

    def __init__(self, crew: Crew, board: Board, place: int, client: int) -> None:
        super().__init__(crew, board, place)
        self.client = client
        self.moves = bank.Moves(client, crew.shards, self.rng)
        self.cluster = crew.client()

    def interval(self) -> float:
        return self.rng.uniform(0.5, 1.5) / self.crew.rate

    def step(self) -> None:
        number, source, target, amount, shards = self.moves.draw()
        begun = time.monotonic()
        self.board.running[self.client] = shards[0]
        try:
            answer, fate, transaction, commit_ts, why = self.submit(number, source, target, amount)
        finally:
            self.board.running[self.client] = 0
        ended, asked = time.monotonic(), ""
        if answer == proof.UNKNOWN and not fate:
            fate, asked = self._resolve(transaction, number)
        self.board.was_told(commit_ts)
        moved = proof.Transfer(
            number, type(self).__name__, source, target, amount, shards, begun, ended, answer, fate, transaction,
            commit_ts, asked, why,
        )  # fmt: skip
        self.board.tell("transfer", moved)

    @abstractmethod
    def submit(self, number: int, source: int, target: int, amount: int) -> tuple[str, str, str, int, str]:
        """Returns (answer, fate, transaction, commit_ts, why). The fate is "" if it has not been asked for."""

    @abstractmethod
    def ask(self, transaction: str, fence: bool) -> str:
        """Returns the state as txstore.protocol.requests names it. The caller retries after StoreError or RestError."""

    def _resolve(self, transaction: str, number: int) -> tuple[str, str]:
        """Returns (COMMITTED or ABORTED, "fate" or "fence") after checking the ledger, or reports a violation."""
        fence = self.rng.random() < 0.5
        deadline, tries, why = time.monotonic() + RESOLVE_S, 0, ""
        while time.monotonic() < deadline:
            tries += 1
            fence = fence or tries > 5
            try:
                state = self.ask(transaction, fence)
                if state in (COMMITTED, ABORTED):
                    self._compare_ledger(transaction, number, state)
                    return (proof.COMMITTED if state == COMMITTED else proof.ABORTED), "fence" if fence else "fate"
                why = state
            except (StoreError, RestError) as error:
                why = str(error)
            time.sleep(0.1)
        self.board.violation(
            f"the fate of {transaction} (ledger {number}) was still unknown after {RESOLVE_S} s: {why}"
        )
        return proof.UNNAMED, ""

    def _compare_ledger(self, transaction: str, number: int, state: str) -> None:
        """Checks that a read after the fate agrees with it, however late the old leaders are."""
        try:
            reply = self.cluster.submit(bank.read_request((bank.READ_ENTRY, [number])))
        except StoreError:
            return
        if reply.results[0].rows[0][0] != (state == COMMITTED):
            self.board.violation(f"{transaction} is {state}, but ledger {number} says otherwise at {reply.ts}")


class NativeTransferer(Transferer):
    """Uses the Python client. Every second transfer has a short timeout, so that some lose their answer."""

    def submit(self, number: int, source: int, target: int, amount: int) -> tuple[str, str, str, int, str]:
        timeout_ms = SHORT_TIMEOUT_MS if number % 2 else LONG_TIMEOUT_MS
        try:
            reply = self.cluster.submit(bank.transfer_request(number, source, target, amount, timeout_ms))
        except StoreError as error:
            info = error.info
            if info.outcome == HAPPENED:
                return proof.COMMITTED, "", info.transaction, 0, str(error)
            if info.outcome != UNKNOWN:
                return proof.REFUSED, "", info.transaction, 0, str(error)
            return proof.UNKNOWN, "" if info.transaction else proof.UNNAMED, info.transaction, 0, str(error)
        return proof.COMMITTED, "", reply.id, reply.commit_ts, ""

    def ask(self, transaction: str, fence: bool) -> str:
        return (self.cluster.fence if fence else self.cluster.fate)(transaction, timeout=5).state


class RestTransferer(Transferer):
    def __init__(self, crew: Crew, board: Board, place: int, client: int) -> None:
        super().__init__(crew, board, place, client)
        self.rest = RestClient(crew.web, crew.token)

    def submit(self, number: int, source: int, target: int, amount: int) -> tuple[str, str, str, int, str]:
        timeout_ms = SHORT_TIMEOUT_MS if number % 2 else LONG_TIMEOUT_MS
        return self.rest.transact(bank.transfer_statements(number, source, target, amount), timeout_ms)

    def ask(self, transaction: str, fence: bool) -> str:
        return self.rest.fate(transaction, fence)


class Probe(Worker):
    """Increments one shard's counter. It does so rapidly while the board is eager, to measure the recovery time."""

    def __init__(self, crew: Crew, board: Board, place: int, shard: int) -> None:
        super().__init__(crew, board, place)
        self.shard, self.row = shard, bank.counter_ids(crew.shards)[shard]
        self.cluster = crew.client()

    def interval(self) -> float:
        return 0.02 if self.board.eager.value else 0.5

    def step(self) -> None:
        begun = time.monotonic()
        try:
            reply = self.cluster.submit(Request([Statement(bank.COUNT_UP, [self.row], 1)], 3000))
        except StoreError as error:
            self.board.tell("probe", (self.shard, begun, time.monotonic(), error.info.outcome))
            return
        if not reply.results_lost:
            self.board.acknowledged[self.shard] = reply.results[0].rows[0][0]
        self.board.was_told(reply.commit_ts)
        self.board.tell("probe", (self.shard, begun, time.monotonic(), HAPPENED))


class Reader(Worker):
    """Reads through a single node, even right after that node was stopped or restarted."""

    def __init__(self, crew: Crew, board: Board, place: int, node: int) -> None:
        super().__init__(crew, board, place)
        self.node, self.cluster = node, crew.client(node)
        self.freshness = Freshness(crew.shards, board)

    def interval(self) -> float:
        return 0.05 if self.board.eager.value else 0.2

    def step(self) -> None:
        judge = self.freshness.note()
        try:
            reply = self.cluster.submit(bank.read_request(*Freshness.QUERIES, timeout_ms=5000))
        except StoreError:
            return
        for words in judge(reply):
            self.board.violation(f"n{self.node} served {words}")
        self.board.tell("read", self.node)


class Freshness:
    """Checks that a snapshot shows everything that was acknowledged before it was requested."""

    QUERIES: tuple[tuple[str, list[int]], ...] = ((bank.READ_COUNTERS, []), (bank.READ_TOTAL, []))

    def __init__(self, shards: int, board: Board) -> None:
        self.counters, self.board = bank.counter_ids(shards), board

    def note(self) -> Callable[[Reply], list[str]]:
        """Call this before the read. It returns a function that lists the violations in the reply."""
        newest, values = self.board.newest.value, list(self.board.acknowledged)
        return lambda reply: self._judge(reply, newest, values)

    def _judge(self, reply: Reply, newest: int, values: list[int]) -> list[str]:
        found = []
        if reply.ts < newest:
            found.append(f"a snapshot at {reply.ts}, older than {newest}, which had been acknowledged")
        shown: dict[int, int] = dict(map(tuple, reply.results[0].rows))
        for shard, row in self.counters.items():
            if shown.get(row, -1) < values[shard]:
                found.append(f"s{shard}'s counter as {shown.get(row)}, {values[shard]} had been acknowledged")
        total = [bank.ACCOUNTS * bank.START_BALANCE, bank.ACCOUNTS]
        if [int(value) for value in reply.results[1].rows[0]] != total:
            found.append(f"a total of {reply.results[1].rows[0]}, not {total}")
        return found


def run(crew: Crew, board: Board) -> None:
    """Runs a client process until the board ends."""
    jobs: list[tuple[Callable[[Crew, Board, int, int], Worker], int]] = [
        *((NativeTransferer, client) for client in crew.natives),
        *((RestTransferer, client) for client in crew.rests),
        *((Probe, shard) for shard in crew.probes),
        *((Reader, node) for node in crew.readers),
    ]
    workers = [kind(crew, board, crew.first_worker + index, job) for index, (kind, job) in enumerate(jobs)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
