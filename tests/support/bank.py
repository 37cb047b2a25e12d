"""Spreads the bank of monitoring/selfcheck/bank.py over the shards of a test cluster, and reads it back.

A transfer debits an account on one shard, credits one on a second, and writes its number into the ledger on a third.
`counters` holds one row per shard, raised by the probes that measure when a shard serves again.
"""

from __future__ import annotations

from random import Random

from monitoring.selfcheck.bank import Transfer, tables
from nodes.sql.keys import shard_slot
from nodes.sql.shard_map import ShardMap
from txstore.client import Cluster
from txstore.protocol.requests import Request, Statement

ACCOUNTS = 300
START_BALANCE = 1000
MAX_AMOUNT = 5
IDS_PER_CLIENT = 1_000_000_000
TABLES = (*tables(), "CREATE TABLE counters (id INT PRIMARY KEY, value BIGINT NOT NULL)")
INCREMENT = "UPDATE counters SET value = value + 1 WHERE id = $1 RETURNING value"
READ_ACCOUNTS = "SELECT id, balance FROM accounts"
READ_LEDGER = "SELECT id, source, target, amount FROM ledger WHERE id >= $1 AND id < $2"
READ_ENTRY = "SELECT COUNT(*) FROM ledger WHERE id = $1"
READ_SIZE = "SELECT COUNT(*) FROM ledger"
READ_TOTAL = "SELECT SUM(balance), COUNT(*) FROM accounts"
CLEAR_LEDGER = "DELETE FROM ledger"
READ_COUNTERS = "SELECT id, value FROM counters"


def shard(types: tuple[str, ...], key: int, shards: int) -> int:
    """Returns the number of the user shard that holds this primary key."""
    return ShardMap(shards).shard_of(shard_slot(types, (key,)))


def account_shard(account: int, shards: int) -> int:
    return shard(("INT",), account, shards)


def counter_ids(shards: int) -> dict[int, int]:
    """Returns the id of each shard's row in `counters`."""
    found: dict[int, int] = {}
    candidate = 0
    while len(found) < shards:
        candidate += 1
        found.setdefault(account_shard(candidate, shards), candidate)
    return found


def create(cluster: Cluster, shards: int) -> None:
    """Creates the tables and their rows. All accounts start at START_BALANCE."""
    for table in TABLES:
        cluster.execute(table)
    accounts = ", ".join(f"({account}, {START_BALANCE})" for account in range(1, ACCOUNTS + 1))
    cluster.execute(f"INSERT INTO accounts (id, balance) VALUES {accounts}")
    counters = ", ".join(f"({row}, 0)" for row in sorted(counter_ids(shards).values()))
    cluster.execute(f"INSERT INTO counters (id, value) VALUES {counters}")


class TransferGenerator:
    """Generates one client's transfers, with accounts on two shards and a unique ledger number on a third.

    A client's numbers increase within [client * IDS_PER_CLIENT, (client + 1) * IDS_PER_CLIENT).
    """

    def __init__(self, client: int, shards: int, rng: Random) -> None:
        self.next_id = client * IDS_PER_CLIENT
        self.shards = shards
        self.rng = rng

    def draw(self) -> tuple[int, int, int, int, tuple[int, ...]]:
        """Returns (number, source, target, amount, the three shards)."""
        while True:
            source, target = self.rng.sample(range(1, ACCOUNTS + 1), 2)
            pair = account_shard(source, self.shards), account_shard(target, self.shards)
            if pair[0] != pair[1]:
                break
        while (third := shard(("BIGINT",), self.next_id, self.shards)) in pair:
            self.next_id += 1
        self.next_id += 1
        return self.next_id - 1, source, target, self.rng.randint(1, MAX_AMOUNT), (*pair, third)


def transfer_statements(id: int, source: int, target: int, amount: int) -> list[tuple[str, list[int]]]:
    """Returns (sql, params) for each statement of a transfer. Each must change exactly one row."""
    return [(each.sql, each.params) for each in Transfer(id, source, target, amount).statements()]


def transfer_request(id: int, source: int, target: int, amount: int, timeout_ms: int) -> Request:
    return Request(Transfer(id, source, target, amount).statements(), timeout_ms)


def read_request(*queries: tuple[str, list[int]], timeout_ms: int = 10_000) -> Request:
    """Builds a request that runs the queries on one snapshot."""
    return Request([Statement(sql, params) for sql, params in queries], timeout_ms, True)
