"""Moves money in the background, and checks afterwards that none was lost."""

from __future__ import annotations

import threading
from random import Random

from tests.support import bank
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import HAPPENED, UNKNOWN, StoreError

THREADS = 4


class TransferLoad:
    """Moves money until `stop`, and records the numbers of acknowledged and of unknown transfers."""

    def __init__(self, client: Cluster, shards: int) -> None:
        self._client, self._shards = client, shards
        self.happened: set[int] = set()
        self.unknown: set[int] = set()
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._work, args=(number,)) for number in range(THREADS)]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    def wait_for_more(self, count: int) -> None:
        wanted = len(self.happened) + count
        eventually(lambda: len(self.happened) >= wanted, lambda: f"{len(self.happened)} of {wanted} transfers")

    def _work(self, number: int) -> None:
        moves = bank.TransferGenerator(number, self._shards, Random(number))
        while not self._is_over.is_set():
            entry, source, target, amount, _ = moves.draw()
            try:
                self._client.execute_many(bank.transfer_statements(entry, source, target, amount), expect_rows=1)
            except StoreError as error:
                if error.info.outcome == HAPPENED:
                    self.happened.add(entry)
                elif error.info.outcome == UNKNOWN:
                    self.unknown.add(entry)
            else:
                self.happened.add(entry)


def verify(client: Cluster, transfer_load: TransferLoad) -> None:
    """Asserts that each acknowledged transfer happened once, no refused one happened, and the total is unchanged."""
    reply = client.submit(bank.read_request((bank.READ_ACCOUNTS, []), ("SELECT id FROM ledger", [])))
    accounts, entries = ([row[-1] for row in result.rows] for result in reply.results)
    assert transfer_load.happened <= set(entries) <= transfer_load.happened | transfer_load.unknown
    assert len(entries) == len(set(entries))
    assert (len(accounts), sum(accounts)) == (bank.ACCOUNTS, bank.ACCOUNTS * bank.START_BALANCE)
    assert min(accounts) >= 0
