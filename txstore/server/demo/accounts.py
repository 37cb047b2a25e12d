"""Prepares the demo's bank: an empty ledger, and accounts numbered from 1 that each hold START.

*Invariant*: every step can be repeated, so the next run repairs whatever an interrupted run left behind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from monitoring.selfcheck import bank
from txstore.client import Cluster
from txstore.protocol.requests import Request, Statement

START = 1000
LOAD_ROWS, CLEAR_ROWS = 500, 2_000
COUNTS_A_REQUEST = 500
DDL_S = 60.0
PREFIX = "demo_"

OnProgress = Callable[[str, int, int], None]
"""Receives the progress: the current step, the rows done, and the total."""


def windows(last: int, size: int) -> Iterator[tuple[int, int]]:
    """Splits 1..last into half-open ranges of `size` numbers."""
    return ((first, min(first + size, last + 1)) for first in range(1, last + 1, size))


def prepare(cluster: Cluster, accounts: int, report: OnProgress) -> None:
    """Puts both tables into their initial state."""
    for statement in ("DROP TABLE IF EXISTS demo_ledger", *bank.tables(PREFIX)):
        cluster.execute(statement, timeout=DDL_S)
    _remove(cluster, accounts, report)
    _fill(cluster, accounts, report)


def _remove(cluster: Cluster, above: int, report: OnProgress) -> None:
    """Deletes the extra accounts that a larger run left behind."""
    last = cluster.query("SELECT MAX(id) FROM demo_accounts")[0][0] or 0
    for first, end in windows(last - above, CLEAR_ROWS):
        cluster.execute("DELETE FROM demo_accounts WHERE id >= $1 AND id < $2", [above + first, above + end])
        report("removing accounts of a larger run", end - 1, last - above)


def _fill(cluster: Cluster, accounts: int, report: OnProgress) -> None:
    """Makes sure that every account exists and holds START."""
    parts = list(windows(accounts, LOAD_ROWS))
    for place in range(0, len(parts), COUNTS_A_REQUEST):
        some = parts[place : place + COUNTS_A_REQUEST]
        for (first, end), (there, full) in zip(some, _counts(cluster, some), strict=True):
            if there and full < end - first:
                _mend(cluster, first, end, there)
            elif not there:
                _insert(cluster, list(range(first, end)))
            report("loading accounts", end - 1, accounts)


def _counts(cluster: Cluster, parts: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Returns, for each range, how many accounts exist and how many of them hold START."""
    count = "SELECT COUNT(*) FROM demo_accounts WHERE id >= $1 AND id < $2"
    listed = [
        statement
        for first, end in parts
        for statement in (
            Statement(count, [first, end]),
            Statement(f"{count} AND balance = $3", [first, end, START]),
        )
    ]
    results = cluster.submit(Request(listed, 60_000, True)).results
    counts = [result.rows[0][0] for result in results]
    return list(zip(counts[::2], counts[1::2], strict=True))


def _mend(cluster: Cluster, first: int, end: int, there: int) -> None:
    cluster.execute(
        "UPDATE demo_accounts SET balance = $1 WHERE id >= $2 AND id < $3 AND balance <> $1", [START, first, end]
    )
    if there < end - first:
        found = cluster.query("SELECT id FROM demo_accounts WHERE id >= $1 AND id < $2", [first, end])
        _insert(cluster, sorted(set(range(first, end)) - {row[0] for row in found}))


def _insert(cluster: Cluster, numbers: list[int]) -> None:
    values = ", ".join(f"(${place}, {START})" for place in range(1, len(numbers) + 1))
    cluster.execute(f"INSERT INTO demo_accounts (id, balance) VALUES {values}", numbers, expect_rows=len(numbers))
