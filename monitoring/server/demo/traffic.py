"""Runs the demo's clients, which are threads that move money without a pause and record each result.

*Invariant*: each transfer has a unique number, so the ledger can be compared with the results. Transfer n of client k
out of K, both counted from 0, has the number n * K + k + 1.
"""

import threading
import time
from random import Random
from typing import NamedTuple
from uuid import uuid4

from monitoring.selfcheck.bank import Transfer
from monitoring.server.demo.accounts import PREFIX
from txstore.client import Cluster
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.requests import Request

TIMEOUT_MS = 10_000
RETRY_S = 0.05


class TransferResult(NamedTuple):
    """Records the answer to one transfer. `key` is its idempotency key, `code` is the error code ("" for a commit), and
    the times are monotonic seconds."""

    transfer: Transfer
    outcome: TxnOutcome
    key: str
    started_at: float
    ended: float
    attempts: int = 1
    code: str = ""


class LoadGenerator:
    """Runs all clients. They append their results to `results`, roughly in the order of completion."""

    def __init__(self, cluster: Cluster, accounts: int, clients: int) -> None:
        self.results: list[TransferResult] = []
        self._cluster = cluster
        self._accounts = accounts
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(client, clients), name=f"client {client}", daemon=True)
            for client in range(clients)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Returns when every transfer that is under way has its answer; each has its own time-out."""
        self._stopped.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def _run(self, client: int, clients: int) -> None:
        rng = Random()
        number = client + 1
        while not self._stopped.is_set():
            result = self._transfer(Transfer.draw(number, range(1, self._accounts + 1), rng))
            self.results.append(result)
            number += clients
            if result.code:
                self._stopped.wait(RETRY_S)

    def _transfer(self, transfer: Transfer) -> TransferResult:
        started_at = time.monotonic()
        key = str(uuid4())
        try:
            reply = self._cluster.submit(Request(transfer.statements(PREFIX), TIMEOUT_MS, key=key))
        except StoreError as error:
            return TransferResult(transfer, error.info.outcome, key, started_at, time.monotonic(), code=error.info.code)
        return TransferResult(transfer, TxnOutcome.HAPPENED, key, started_at, time.monotonic(), reply.attempts)


def resolve_unknown(cluster: Cluster, results: list[TransferResult], seconds: float) -> list[TransferResult]:
    """Returns the results with their unknown outcomes resolved, as far as that succeeds within `seconds`.

    It fences each such transfer by its key, which aborts the transfer unless it has committed.
    """
    deadline = time.monotonic() + seconds
    return [
        _resolve(cluster, result, deadline) if result.outcome == TxnOutcome.UNKNOWN else result for result in results
    ]


def _resolve(cluster: Cluster, result: TransferResult, deadline: float) -> TransferResult:
    left_s = deadline - time.monotonic()
    if left_s <= 0:
        return result
    try:
        return result._replace(outcome=cluster.fence(result.key, timeout=left_s).outcome)
    except StoreError:
        return result
