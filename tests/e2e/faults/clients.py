"""Runs the bank's clients as threads: transfers through the Python client and REST, probes, and readers.

They report each transfer with its answer (or its status, if no answer came) and each probe with its times.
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

import httpx

from tests.e2e.faults.shared_state import SharedState
from tests.support import audit, bank
from tests.support.rest import PATH, http_client, statement
from txstore.client import Cluster
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.requests import Reply, Request, Statement, TxnState

RESOLVE_S = 60.0
SHORT_TIMEOUT_MS = 400
LONG_TIMEOUT_MS = 10_000


@dataclass
class ClientGroup:
    """Lists the workers of one process. The values are plain, because they are sent to that process.

    `python_clients` and `rest_clients` are client numbers, which index `shared.running`. `probes` are shards, and
    `readers` are nodes. `first_worker` is this process's first index in `shared.idle`. `rate` is transfers per second
    and client.
    """

    addresses: dict[int, str]
    secret: bytes | Path
    shards: int
    seed: int
    rate: float
    first_worker: int
    python_clients: list[int] = field(default_factory=list)
    rest_clients: list[int] = field(default_factory=list)
    probes: list[int] = field(default_factory=list)
    readers: list[int] = field(default_factory=list)
    web: str = ""
    token: str = ""

    @property
    def workers(self) -> int:
        return len(self.python_clients) + len(self.rest_clients) + len(self.probes) + len(self.readers)

    def client(self, *nodes: int) -> Cluster:
        chosen = [self.addresses[node] for node in nodes or self.addresses]
        return Cluster.connect(",".join(chosen), secret=self.secret, discover=False)


class ClientThread(threading.Thread, ABC):
    """Repeats `step` in a thread unless the test is paused."""

    def __init__(self, client_group: ClientGroup, shared: SharedState, worker_id: int) -> None:
        super().__init__(name=f"{type(self).__name__}-{worker_id}", daemon=True)
        self.client_group = client_group
        self.shared = shared
        self.worker_id = worker_id
        self.rng = Random(f"{client_group.seed}/{worker_id}")

    def run(self) -> None:
        while not self.shared.ended:
            if not self.shared.may_work(self.worker_id):
                time.sleep(0.01)
                continue
            begun = time.monotonic()
            try:
                self.step()
            except Exception as error:  # any exception other than a store error is a violation
                self.shared.violation(f"{self.name}: {type(error).__name__}: {error}")
            time.sleep(max(0.0, begun + self.interval() - time.monotonic()))

    @abstractmethod
    def step(self) -> None: ...

    @abstractmethod
    def interval(self) -> float:
        """Returns the seconds from the start of one step to the next."""


class TransferClient(ClientThread):
    """Moves money. If an answer is lost, it asks for the status or fences the id until it knows the outcome."""

    def __init__(self, client_group: ClientGroup, shared: SharedState, worker_id: int, client: int) -> None:
        super().__init__(client_group, shared, worker_id)
        self.client = client
        self.generator = bank.TransferGenerator(client, client_group.shards, self.rng)
        self.cluster = client_group.client()

    def interval(self) -> float:
        return self.rng.uniform(0.5, 1.5) / self.client_group.rate

    def step(self) -> None:
        id, source, target, amount, shards = self.generator.draw()
        begun = time.monotonic()
        self.shared.running[self.client] = shards[0]
        try:
            response, status, transaction, commit_ts, reason = self.submit(id, source, target, amount)
        finally:
            self.shared.running[self.client] = 0
        ended = time.monotonic()
        resolved_by = ""
        if response == audit.UNKNOWN and not status:
            status, resolved_by = self._resolve(transaction, id)
        self.shared.record_commit(commit_ts)
        transfer = audit.Transfer(
            id, type(self).__name__, source, target, amount, shards, begun, ended, response, status, transaction,
            commit_ts, resolved_by, reason,
        )  # fmt: skip
        self.shared.report("transfer", transfer)

    @abstractmethod
    def submit(self, id: int, source: int, target: int, amount: int) -> tuple[str, str, str, int, str]:
        """Returns (answer, status, transaction, commit_ts, reason). The status is "" if it has not been asked for."""

    @abstractmethod
    def look_up(self, transaction: str, fence: bool) -> str:
        """Returns the state as txstore.protocol.requests names it. The caller retries after StoreError or HTTPError."""

    def _resolve(self, transaction: str, id: int) -> tuple[str, str]:
        """Returns (COMMITTED or ABORTED, "status" or "fence") after checking the ledger, or reports a violation."""
        fence = self.rng.random() < 0.5
        deadline = time.monotonic() + RESOLVE_S
        tries = 0
        reason = ""
        while time.monotonic() < deadline:
            tries += 1
            fence = fence or tries > 5
            try:
                state = self.look_up(transaction, fence)
                if state in (TxnState.COMMITTED, TxnState.ABORTED):
                    self._compare_ledger(transaction, id, state)
                    return (
                        audit.COMMITTED if state == TxnState.COMMITTED else audit.ABORTED
                    ), "fence" if fence else "status"
                reason = state
            except (StoreError, httpx.HTTPError) as error:
                reason = str(error)
            time.sleep(0.1)
        self.shared.violation(
            f"the status of {transaction} (ledger {id}) was still unknown after {RESOLVE_S} s: {reason}"
        )
        return audit.NO_TXN_ID, ""

    def _compare_ledger(self, transaction: str, id: int, state: str) -> None:
        """Checks that a read after the status agrees with it, however late the old leaders are."""
        try:
            reply = self.cluster.submit(bank.read_request((bank.READ_ENTRY, [id])))
        except StoreError:
            return
        if reply.results[0].rows[0][0] != (state == TxnState.COMMITTED):
            self.shared.violation(f"{transaction} is {state}, but ledger {id} says otherwise at {reply.ts}")


class PythonTransferClient(TransferClient):
    """Uses the Python client. Every second transfer has a short timeout, so that some lose their answer."""

    def submit(self, id: int, source: int, target: int, amount: int) -> tuple[str, str, str, int, str]:
        timeout_ms = SHORT_TIMEOUT_MS if id % 2 else LONG_TIMEOUT_MS
        try:
            reply = self.cluster.submit(bank.transfer_request(id, source, target, amount, timeout_ms))
        except StoreError as error:
            info = error.info
            if info.outcome == TxnOutcome.HAPPENED:
                return audit.COMMITTED, "", info.transaction, 0, str(error)
            if info.outcome != TxnOutcome.UNKNOWN:
                return audit.REFUSED, "", info.transaction, 0, str(error)
            return audit.UNKNOWN, "" if info.transaction else audit.NO_TXN_ID, info.transaction, 0, str(error)
        return audit.COMMITTED, "", reply.id, reply.commit_ts, ""

    def look_up(self, transaction: str, fence: bool) -> str:
        return (self.cluster.fence if fence else self.cluster.txn_status)(transaction, timeout=5).state


class RestTransferClient(TransferClient):
    def __init__(self, client_group: ClientGroup, shared: SharedState, worker_id: int, client: int) -> None:
        super().__init__(client_group, shared, worker_id, client)
        self.rest = http_client(client_group.web, client_group.token)

    def submit(self, id: int, source: int, target: int, amount: int) -> tuple[str, str, str, int, str]:
        timeout_ms = SHORT_TIMEOUT_MS if id % 2 else LONG_TIMEOUT_MS
        statements = [statement(*each, 1) for each in bank.transfer_statements(id, source, target, amount)]
        try:
            response = self.rest.post(PATH, json={"statements": statements, "timeout_ms": timeout_ms})
        except httpx.TransportError as error:
            return audit.UNKNOWN, audit.NO_TXN_ID, "", 0, repr(error)
        status = response.status_code
        headers = response.headers
        body = response.json()
        if status == 200:
            return audit.COMMITTED, "", body["id"], int(body["commit_ts"] or 0), ""
        txn_id = str(body.get("transaction") or headers.get("Location", "").rpartition("/")[2])
        reason = f"{status} {body.get('code')}: {body.get('detail')}"
        if body.get("outcome") == TxnOutcome.HAPPENED:
            return audit.COMMITTED, "", txn_id, 0, reason
        if body.get("outcome") == TxnOutcome.UNKNOWN:
            return audit.UNKNOWN, "" if txn_id else audit.NO_TXN_ID, txn_id, 0, reason
        return audit.REFUSED, "", txn_id, 0, reason

    def look_up(self, transaction: str, fence: bool) -> str:
        response = self.rest.post(f"{PATH}/{transaction}/fence") if fence else self.rest.get(f"{PATH}/{transaction}")
        return str(response.raise_for_status().json()["state"])


class Probe(ClientThread):
    """Increments one shard's counter. It does so rapidly during a fault, to measure the recovery time."""

    def __init__(self, client_group: ClientGroup, shared: SharedState, worker_id: int, shard: int) -> None:
        super().__init__(client_group, shared, worker_id)
        self.shard = shard
        self.row = bank.counter_ids(client_group.shards)[shard]
        self.cluster = client_group.client()

    def interval(self) -> float:
        return 0.02 if self.shared.fast_probing.value else 0.5

    def step(self) -> None:
        begun = time.monotonic()
        try:
            reply = self.cluster.submit(Request([Statement(bank.INCREMENT, [self.row], 1)], 3000))
        except StoreError as error:
            self.shared.report("probe", (self.shard, begun, time.monotonic(), error.info.outcome))
            return
        if not reply.results_lost:
            self.shared.acknowledged[self.shard] = reply.results[0].rows[0][0]
        self.shared.record_commit(reply.commit_ts)
        self.shared.report("probe", (self.shard, begun, time.monotonic(), TxnOutcome.HAPPENED))


class Reader(ClientThread):
    """Reads through a single node, even right after that node was stopped or restarted."""

    def __init__(self, client_group: ClientGroup, shared: SharedState, worker_id: int, node: int) -> None:
        super().__init__(client_group, shared, worker_id)
        self.node = node
        self.cluster = client_group.client(node)
        self.freshness = StaleReadCheck(client_group.shards, shared)

    def interval(self) -> float:
        return 0.05 if self.shared.fast_probing.value else 0.2

    def step(self) -> None:
        verify = self.freshness.begin_read()
        try:
            reply = self.cluster.submit(bank.read_request(*StaleReadCheck.QUERIES, timeout_ms=5000))
        except StoreError:
            return
        for message in verify(reply):
            self.shared.violation(f"n{self.node} served {message}")
        self.shared.report("read", self.node)


class StaleReadCheck:
    """Checks that a snapshot shows everything that was acknowledged before it was requested."""

    QUERIES: tuple[tuple[str, list[int]], ...] = ((bank.READ_COUNTERS, []), (bank.READ_TOTAL, []))

    def __init__(self, shards: int, shared: SharedState) -> None:
        self.counters = bank.counter_ids(shards)
        self.shared = shared

    def begin_read(self) -> Callable[[Reply], list[str]]:
        """Call this before the read. It returns a function that lists the violations in the reply."""
        max_commit_ts = self.shared.max_commit_ts.value
        values = list(self.shared.acknowledged)
        return lambda reply: self._verify(reply, max_commit_ts, values)

    def _verify(self, reply: Reply, max_commit_ts: int, values: list[int]) -> list[str]:
        found = []
        if reply.ts < max_commit_ts:
            found.append(f"a snapshot at {reply.ts}, older than {max_commit_ts}, which had been acknowledged")
        counters: dict[int, int] = dict(map(tuple, reply.results[0].rows))
        for shard, row in self.counters.items():
            if counters.get(row, -1) < values[shard]:
                found.append(f"s{shard}'s counter as {counters.get(row)}, {values[shard]} had been acknowledged")
        total = [bank.ACCOUNTS * bank.START_BALANCE, bank.ACCOUNTS]
        if [int(value) for value in reply.results[1].rows[0]] != total:
            found.append(f"a total of {reply.results[1].rows[0]}, not {total}")
        return found


def run(client_group: ClientGroup, shared: SharedState) -> None:
    """Runs a client process until the test ends."""
    jobs: list[tuple[Callable[[ClientGroup, SharedState, int, int], ClientThread], int]] = [
        *((PythonTransferClient, client) for client in client_group.python_clients),
        *((RestTransferClient, client) for client in client_group.rest_clients),
        *((Probe, shard) for shard in client_group.probes),
        *((Reader, node) for node in client_group.readers),
    ]
    workers = [
        kind(client_group, shared, client_group.first_worker + index, job) for index, (kind, job) in enumerate(jobs)
    ]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
