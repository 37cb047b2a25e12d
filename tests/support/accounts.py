"""Provides twelve accounts for the tests of interactive transactions."""

from __future__ import annotations

from txstore.client import Cluster

ACCOUNTS = 12
BALANCE = 100
LOCK_WAIT_S = 25.0  # a request with this timeout ends before a forgotten lock would expire
ADD = "UPDATE wallets SET balance = balance + $1 WHERE id = $2"
READ = "SELECT balance FROM wallets WHERE id = $1"


def create_accounts(client: Cluster) -> None:
    client.execute("CREATE TABLE wallets (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL CHECK (balance >= 0))")
    rows = ", ".join(f"({id}, {BALANCE})" for id in range(1, ACCOUNTS + 1))
    client.execute(f"INSERT INTO wallets (id, balance) VALUES {rows}", expect_rows=ACCOUNTS)


def balance(client: Cluster, id: int) -> int:
    found: int = client.query(READ, [id])[0][0]
    return found


def total(client: Cluster) -> int:
    return int(client.query("SELECT sum(balance) FROM wallets")[0][0])
