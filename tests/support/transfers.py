"""Moves money in the background, and checks afterwards that none was lost."""

from __future__ import annotations

import threading
from random import Random

from tests.support import bank
from tests.support.timeouts import load_pause_s
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.errors import StoreError, TxnOutcome

THREADS = 4


class TransferLoad:
    """Moves money until `stop`, and records the numbers of acknowledged and of unknown transfers."""

    def __init__(self, client: Cluster, shards: int) -> None:
        self._client = client
        self._shards = shards
        self.committed: set[int] = set()
        self.unknown: set[int] = set()
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._work, args=(number,)) for number in range(THREADS)]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def wait_for_more(self, count: int) -> None:
        wanted = len(self.committed) + count
        eventually(lambda: len(self.committed) >= wanted, lambda: f"{len(self.committed)} of {wanted} transfers")

    def _work(self, number: int) -> None:
        generator = bank.TransferGenerator(number, self._shards, Random(number))
        while not self._stopping.wait(load_pause_s()):
            entry, source, target, amount, _ = generator.draw()
            try:
                self._client.execute_many(bank.transfer_statements(entry, source, target, amount), expect_rows=1)
            except StoreError as error:
                if error.info.outcome == TxnOutcome.HAPPENED:
                    self.committed.add(entry)
                elif error.info.outcome == TxnOutcome.UNKNOWN:
                    self.unknown.add(entry)
            else:
                self.committed.add(entry)


def whole_transfers(client: Cluster) -> set[int]:
    """Asserts that the ledger explains every balance, and returns its ids."""
    ledger = client.query("SELECT id, source, target, amount FROM ledger")[:]
    balances = dict.fromkeys(range(1, bank.ACCOUNTS + 1), bank.START_BALANCE)
    for _, source, target, amount in ledger:
        balances[source] -= amount
        balances[target] += amount
    assert dict(client.query(bank.READ_ACCOUNTS)[:]) == balances
    return {id for id, *_ in ledger}


def verify(client: Cluster, transfer_load: TransferLoad) -> None:
    """Asserts that each acknowledged transfer happened once, no refused one happened, and the total is unchanged."""
    reply = client.submit(bank.read_request((bank.READ_ACCOUNTS, []), ("SELECT id FROM ledger", [])))
    accounts, entries = ([row[-1] for row in result.rows] for result in reply.results)
    assert transfer_load.committed <= set(entries) <= transfer_load.committed | transfer_load.unknown
    assert len(entries) == len(set(entries))
    assert (len(accounts), sum(accounts)) == (bank.ACCOUNTS, bank.ACCOUNTS * bank.START_BALANCE)
    assert min(accounts) >= 0
