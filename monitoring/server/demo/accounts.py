"""Prepares the demo's bank: an empty ledger, and accounts numbered from 1 that each hold INITIAL_BALANCE.

*Invariant*: every step can be repeated, so the next run repairs whatever an interrupted run left behind.
"""

from collections.abc import Callable, Iterator

from monitoring.selfcheck import bank
from txstore.client import Cluster
from txstore.protocol.requests import Request, Statement

INITIAL_BALANCE = 1000
LOAD_ROWS = 500  # accounts in one INSERT
CLEAR_ROWS = 2_000  # accounts in one DELETE
COUNTS_PER_REQUEST = 500  # ranges of LOAD_ROWS accounts that one request counts
DDL_S = 60.0
PREFIX = "demo_"

OnProgress = Callable[[str, int, int], None]
"""Receives the progress: the current step, the rows done, and the total."""


def id_ranges(last: int, size: int) -> Iterator[tuple[int, int]]:
    """Splits 1..last into half-open ranges of `size` numbers. For example, (5, 2) gives (1, 3), (3, 5) and (5, 6)."""
    return ((first, min(first + size, last + 1)) for first in range(1, last + 1, size))


def prepare(cluster: Cluster, accounts: int, report: OnProgress) -> None:
    """Puts both tables into their initial state."""
    for statement in ("DROP TABLE IF EXISTS demo_ledger", *bank.tables(PREFIX)):
        cluster.execute(statement, timeout=DDL_S)
    _remove(cluster, accounts, report)
    _fill(cluster, accounts, report)


def _remove(cluster: Cluster, above: int, report: OnProgress) -> None:
    """Deletes the accounts with numbers over `above`, which a larger run left behind."""
    last = cluster.query("SELECT MAX(id) FROM demo_accounts")[0][0] or 0
    for first, end in id_ranges(last - above, CLEAR_ROWS):
        cluster.execute("DELETE FROM demo_accounts WHERE id >= $1 AND id < $2", [above + first, above + end])
        report("removing accounts of a larger run", end - 1, last - above)


def _fill(cluster: Cluster, accounts: int, report: OnProgress) -> None:
    """Makes sure that every account exists and holds INITIAL_BALANCE."""
    parts = list(id_ranges(accounts, LOAD_ROWS))
    for index in range(0, len(parts), COUNTS_PER_REQUEST):
        batch = parts[index : index + COUNTS_PER_REQUEST]
        for (first, end), (existing, full) in zip(batch, _counts(cluster, batch), strict=True):
            if existing and full < end - first:
                _repair(cluster, first, end, existing)
            elif not existing:
                _insert(cluster, list(range(first, end)))
            report("loading accounts", end - 1, accounts)


def _counts(cluster: Cluster, parts: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Returns, for each range, how many accounts exist and how many of them hold INITIAL_BALANCE."""
    count = "SELECT COUNT(*) FROM demo_accounts WHERE id >= $1 AND id < $2"
    statements = [
        statement
        for first, end in parts
        for statement in (
            Statement(count, [first, end]),
            Statement(f"{count} AND balance = $3", [first, end, INITIAL_BALANCE]),
        )
    ]
    # The request is read-only, and has a timeout of a minute.
    results = cluster.submit(Request(statements, 60_000, True)).results
    counts = [result.rows[0][0] for result in results]
    return list(zip(counts[::2], counts[1::2], strict=True))


def _repair(cluster: Cluster, first: int, end: int, existing: int) -> None:
    """Resets the balances of the accounts from `first` up to but not including `end`, and inserts the missing ones."""
    cluster.execute(
        "UPDATE demo_accounts SET balance = $1 WHERE id >= $2 AND id < $3 AND balance <> $1",
        [INITIAL_BALANCE, first, end],
    )
    if existing < end - first:
        rows = cluster.query("SELECT id FROM demo_accounts WHERE id >= $1 AND id < $2", [first, end])
        _insert(cluster, sorted(set(range(first, end)) - {row[0] for row in rows}))


def _insert(cluster: Cluster, numbers: list[int]) -> None:
    values = ", ".join(f"(${index}, {INITIAL_BALANCE})" for index in range(1, len(numbers) + 1))
    cluster.execute(f"INSERT INTO demo_accounts (id, balance) VALUES {values}", numbers, expect_rows=len(numbers))
