"""Runs the demo's clients, which are threads that move money without a pause and record each result.

*Invariant*: each transfer has a unique number, so the ledger can be compared with the results. Transfer n of client k
out of K, both counted from 0, has the number n * K + k + 1.
"""

from __future__ import annotations

import threading
import time
from random import Random
from typing import NamedTuple
from uuid import uuid4

from monitoring.selfcheck.bank import Transfer
from txstore.client import Cluster
from txstore.errors import HAPPENED, UNKNOWN, StoreError
from txstore.protocol.requests import Request
from txstore.server.demo.accounts import PREFIX

TIMEOUT_MS = 10_000
RETRY_S = 0.05


class Receipt(NamedTuple):
    """Records the answer to one transfer. `key` is its idempotency key, `code` is the error code ("" for a commit), and
    the times are monotonic seconds."""

    transfer: Transfer
    outcome: str
    key: str
    begun: float
    ended: float
    attempts: int = 1
    code: str = ""


class Traffic:
    """Runs all clients. They append their results to `told`, roughly in the order of completion."""

    def __init__(self, cluster: Cluster, accounts: int, clients: int) -> None:
        self.told: list[Receipt] = []
        self._cluster, self._accounts = cluster, accounts
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(client, clients), name=f"client {client}", daemon=True)
            for client in range(clients)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Returns when every transfer that is under way has its answer; each has its own time-out."""
        self._over.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def _run(self, client: int, clients: int) -> None:
        rng = Random()
        number = client + 1
        while not self._over.is_set():
            told = self._transfer(Transfer.draw(number, range(1, self._accounts + 1), rng))
            self.told.append(told)
            number += clients
            if told.code:
                self._over.wait(RETRY_S)

    def _transfer(self, transfer: Transfer) -> Receipt:
        begun, key = time.monotonic(), str(uuid4())
        try:
            reply = self._cluster.submit(Request(transfer.statements(PREFIX), TIMEOUT_MS, key=key))
        except StoreError as error:
            return Receipt(transfer, error.info.outcome, key, begun, time.monotonic(), code=error.info.code)
        return Receipt(transfer, HAPPENED, key, begun, time.monotonic(), reply.attempts)


def settle(cluster: Cluster, told: list[Receipt], seconds: float) -> list[Receipt]:
    """Resolves unknown outcomes by fencing their keys. Those that are not resolved within `seconds` stay unknown."""
    deadline = time.monotonic() + seconds
    return [_settled(cluster, each, deadline) if each.outcome == UNKNOWN else each for each in told]


def _settled(cluster: Cluster, told: Receipt, deadline: float) -> Receipt:
    left = deadline - time.monotonic()
    if left <= 0:
        return told
    try:
        return told._replace(outcome=cluster.fence(told.key, timeout=left).outcome)
    except StoreError:
        return told
