"""The bank that the self-check, the demo and the end-to-end tests share.

A transfer debits one account, credits another and adds a row to the ledger. So every snapshot must show each account
with its first balance plus its entries in the ledger.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from random import Random
from typing import NamedTuple

from monitoring.selfcheck.checker.anomalies import Anomaly, AnomalyKind
from monitoring.selfcheck.checker.history import MicroOp, OpKind
from monitoring.selfcheck.scratch import Key, RowSeeder, ScratchTables
from monitoring.selfcheck.session import RecordingSession
from monitoring.selfcheck.workloads import Workload
from txstore.protocol.requests import Result, Statement

ACCOUNTS = 4
INITIAL_BALANCE = 100
MAX_AMOUNT = 30


class Transfer(NamedTuple):
    """One transfer, which is also a row of the ledger."""

    number: int
    source: int
    target: int
    amount: int

    @classmethod
    def draw(cls, number: int, accounts: range, rng: Random, limit: int = 5) -> Transfer:
        """Returns a random transfer of 1 to `limit` between two different accounts."""
        source, target = rng.sample(accounts, 2)
        return cls(number, source, target, rng.randint(1, limit))

    def statements(self, prefix: str = "") -> list[Statement]:
        """Returns the debit, the credit and the ledger entry for `tables(prefix)`. Each must change one row."""
        update = f"UPDATE {prefix}accounts SET balance = balance"
        record = f"INSERT INTO {prefix}ledger (id, source, target, amount) VALUES ($1, $2, $3, $4)"
        return [
            Statement(f"{update} - $1 WHERE id = $2 AND balance >= $1", [self.amount, self.source], 1),
            Statement(f"{update} + $1 WHERE id = $2", [self.amount, self.target], 1),
            Statement(record, list(self), 1),
        ]


def tables(prefix: str = "") -> list[str]:
    """Returns the statements that create the accounts and the ledger."""
    create = f"CREATE TABLE IF NOT EXISTS {prefix}"
    return [
        f"{create}accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL, CHECK (balance >= 0))",
        f"{create}ledger (id BIGINT PRIMARY KEY, source INT NOT NULL, target INT NOT NULL, amount BIGINT NOT NULL)",
    ]


def wrong_balances(before: dict[int, int], after: dict[int, int], ledger: Iterable[Sequence[int]]) -> list[str]:
    """Describes each account whose balance `after` differs from its balance `before` plus its ledger entries."""
    expected = Counter(before)
    for _, source, target, amount in ledger:
        expected[source] -= amount
        expected[target] += amount
    return [
        f"account {account} has {after.get(account)}, its ledger entries make {expected[account]}"
        for account in sorted(after.keys() | expected.keys())
        if after.get(account) != expected[account]
    ]


class Bank(Workload):
    """The self-check's workload of transfers.

    Each key set is a *book* of ACCOUNTS accounts with its own ledger, and all books share one pair of tables. The
    checker treats each ledger as a set. A read runs on a snapshot, or under locks if a transfer follows it in the same
    transaction.
    """

    name = "bank"
    tables = {"accounts": "accounts", "ledger": "ledger"}
    txns_per_key_set = 30

    def __init__(self, scratch: ScratchTables) -> None:
        super().__init__(scratch)
        # These are the rows of one book. The seeder replaces {0} with the book's number, and inserts 100 books at once.
        rows = ", ".join(f"({{0}}, {account}, {INITIAL_BALANCE})" for account in range(ACCOUNTS))
        self.books = RowSeeder(scratch, "accounts", "book, id, balance", rows, 100)
        self.anomalies: list[Anomaly] = []

    def seed(self, end: int) -> None:
        self.books.seed(end)

    def final_read(self, session: RecordingSession, key_set: int) -> bool:
        return self._execute(session, self._read(key_set)) is not None

    def run_transaction(self, session: RecordingSession, key_set: int) -> None:
        if session.rng.random() < 0.5:
            self._execute(session, self._transfer(session, key_set))
            return
        transfer = self._transfer(session, key_set) if session.rng.random() < 0.3 else []
        self._execute(session, [*self._read(key_set), *transfer])

    def _execute(self, session: RecordingSession, steps: list[tuple[MicroOp | None, Statement]]) -> list[Result] | None:
        """Runs the steps as one transaction, and audits the book if they read it. Returns None without results.

        A step pairs a statement with the operation that the history records for it, or with None.
        """
        operations = [operation for operation, _ in steps if operation is not None]

        def to_operations(results: list[Result]) -> list[MicroOp]:
            if operations[0].kind != OpKind.SCAN:
                return operations
            # The transaction began with the two statements of `_read`.
            balances = {row[0]: row[1] for row in results[0].rows}
            ledger = results[1].rows
            problems = audit_book(balances, ledger)
            self.anomalies += [
                Anomaly(AnomalyKind.BROKEN_INVARIANT, f"{operations[0].key}: {problem}", ()) for problem in problems
            ]
            return [operations[0]._replace(value=frozenset(row[0] for row in ledger)), *operations[1:]]

        return session.one_shot(operations, [statement for _, statement in steps], to_operations)

    def _read(self, book: int) -> list[tuple[MicroOp | None, Statement]]:
        """Returns the two steps that read a book's balances and its ledger."""
        accounts = self.scratch.name("accounts")
        ledger = self.scratch.name("ledger")
        return [
            (None, Statement(f"SELECT id, balance FROM {accounts} WHERE book = $1", [book], ACCOUNTS)),
            (
                MicroOp(OpKind.SCAN, Key("ledger", book)),
                Statement(f"SELECT id, source, target, amount FROM {ledger} WHERE book = $1", [book]),
            ),
        ]

    def _transfer(self, session: RecordingSession, book: int) -> list[tuple[MicroOp | None, Statement]]:
        """Returns the three steps of a random transfer. The history records only the insert into the ledger."""
        accounts = self.scratch.name("accounts")
        ledger = self.scratch.name("ledger")
        number, source, target, amount = Transfer.draw(session.value(), range(ACCOUNTS), session.rng, MAX_AMOUNT)
        add = f"UPDATE {accounts} SET balance = balance + $1 WHERE book = $2 AND id = $3"
        record = f"INSERT INTO {ledger} (book, id, source, target, amount) VALUES ($1, $2, $3, $4, $5)"
        return [
            (None, Statement(add, [-amount, book, source], 1)),
            (None, Statement(add, [amount, book, target], 1)),
            (
                MicroOp(OpKind.INSERT, Key("ledger", book), number),
                Statement(record, [book, number, source, target, amount], 1),
            ),
        ]

    def violations(self) -> list[Anomaly]:
        return self.anomalies


def audit_book(balances: dict[int, int], ledger: list[list[int]]) -> list[str]:
    """Describes the wrong balances of one book, each with the ledger that was read with it."""
    problems = wrong_balances(dict.fromkeys(range(ACCOUNTS), INITIAL_BALANCE), balances, ledger)
    return [f"{problem}: {sorted(ledger)}" for problem in problems]
