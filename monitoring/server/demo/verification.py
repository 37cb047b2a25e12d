"""Checks on one snapshot that the ledger, the balances and the clients' answers agree. `check_invariants` lists the
invariants."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from monitoring.selfcheck.bank import Transfer, wrong_balances
from monitoring.server.demo.accounts import INITIAL_BALANCE, id_ranges
from monitoring.server.demo.traffic import TransferResult
from txstore.client import Cluster
from txstore.errors import TxnOutcome
from txstore.protocol.requests import Request, Statement

WINDOW_ROWS = 5_000  # the rows that one statement reads


class BankSnapshot(NamedTuple):
    """Holds the balances by account and the ledger's rows, as of one snapshot."""

    balances: dict[int, int]
    ledger: list[Transfer]
    ts: int


@dataclass
class InvariantResult:
    """States one thing that must hold, and lists the evidence against it."""

    message: str
    violations: list[str] = field(default_factory=list)

    @property
    def holds(self) -> bool:
        return not self.violations


def read(cluster: Cluster, accounts: int, last_number: int) -> BankSnapshot:
    """Reads the bank on one snapshot. `last_number` is the highest number of a transfer.

    Raises StoreError, or RuntimeError if the tables have rows that this run did not write.
    """
    ranges = list(id_ranges(accounts, WINDOW_ROWS))
    ledger_parts = list(id_ranges(last_number, WINDOW_ROWS))
    statements = [
        Statement("SELECT COUNT(*) FROM demo_accounts"),
        Statement("SELECT COUNT(*) FROM demo_ledger"),
        *(Statement("SELECT id, balance FROM demo_accounts WHERE id >= $1 AND id < $2", list(part)) for part in ranges),
        *(
            Statement("SELECT id, source, target, amount FROM demo_ledger WHERE id >= $1 AND id < $2", list(part))
            for part in ledger_parts
        ),
    ]
    # One read-only request, with a timeout of a minute, reads all statements from the same snapshot.
    reply = cluster.submit(Request(statements, 60_000, True))
    account_count, ledger_count, *pages = [result.rows for result in reply.results]
    balances = {id: balance for page in pages[: len(ranges)] for id, balance in page}
    ledger = [Transfer(*row) for page in pages[len(ranges) :] for row in page]
    if [account_count[0][0], ledger_count[0][0]] != [len(balances), len(ledger)]:
        raise RuntimeError("the demo's tables hold rows that this run did not write: does another program use them?")
    return BankSnapshot(balances, ledger, reply.ts)


def check_invariants(
    snapshot: BankSnapshot, accounts: int, results: list[TransferResult], resolved: int
) -> list[InvariantResult]:
    """Evaluates all invariants.

    `results` has the outcomes after `resolve_unknown` (traffic.py), and `resolved` counts those that were unknown
    before it.
    """
    entries = {entry.number: entry for entry in snapshot.ledger}
    by_outcome = {
        outcome: [result for result in results if result.outcome == outcome]
        for outcome in (TxnOutcome.HAPPENED, TxnOutcome.DID_NOT_HAPPEN)
    }
    wrong = wrong_balances(dict.fromkeys(range(1, accounts + 1), INITIAL_BALANCE), snapshot.balances, snapshot.ledger)
    total = sum(snapshot.balances.values())
    expected = accounts * INITIAL_BALANCE
    return [
        InvariantResult(
            f"the money is all there: {total:,} on {len(snapshot.balances):,} accounts",
            []
            if (total, len(snapshot.balances)) == (expected, accounts)
            else [f"{expected:,} on {accounts:,} there were"],
        ),
        InvariantResult("each balance is what it was plus its ledger entries", wrong),
        InvariantResult(
            f"each of {len(by_outcome[TxnOutcome.HAPPENED]):,} acknowledged transfers is in the ledger, "
            "as it was asked for",
            _missing(entries, by_outcome[TxnOutcome.HAPPENED]),
        ),
        InvariantResult(
            f"none of {len(by_outcome[TxnOutcome.DID_NOT_HAPPEN]):,} that did not happen is in the ledger",
            [
                f"{result.transfer} ({result.code})"
                for result in by_outcome[TxnOutcome.DID_NOT_HAPPEN]
                if result.transfer.number in entries
            ],
        ),
        InvariantResult("the ledger holds nothing that was not asked for", _unrequested(snapshot.ledger, results)),
        InvariantResult(
            f"all {resolved:,} whose answer was lost agree with their status, looked up by key",
            [f"{result.transfer} ({result.key})" for result in results if result.outcome == TxnOutcome.UNKNOWN],
        ),
    ]


def _missing(entries: dict[int, Transfer], acknowledged: Iterable[TransferResult]) -> list[str]:
    """Describes each acknowledged transfer that the ledger lacks, or has with other values."""
    return [
        f"{result.transfer} ({result.key}), the ledger has {entries.get(result.transfer.number)}"
        for result in acknowledged
        if entries.get(result.transfer.number) != result.transfer
    ]


def _unrequested(ledger: list[Transfer], results: list[TransferResult]) -> list[str]:
    requested = {result.transfer for result in results}
    return [str(entry) for entry in ledger if entry not in requested]
