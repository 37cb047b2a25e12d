"""Checks the transfers that the clients saw against one snapshot of accounts and ledger.

Acknowledged transfers must be in the ledger, refused ones must not, and unanswered ones must match their status. The
ledger must hold exactly the requested values and nothing else. Each balance must equal its old value plus its ledger
entries, and no two transfers may share a commit timestamp.

`kill.py` takes the snapshot, and the readers in `clients.py` check that snapshots are fresh.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from monitoring.selfcheck.bank import Transfer as Entry
from monitoring.selfcheck.bank import wrong_balances

COMMITTED = "committed"
REFUSED = "refused"
UNKNOWN = "unknown"
ABORTED = "aborted"
NO_TXN_ID = "unnamed"


class Transfer(NamedTuple):
    """Records a transfer as its client saw it. Times are monotonic seconds.

    `outcome` is COMMITTED, REFUSED (it did not happen) or UNKNOWN. For UNKNOWN, `final_status` is COMMITTED or
    ABORTED, or NO_TXN_ID if the client got no id. `resolved_by` says whether "status" or "fence" revealed it.
    """

    number: int
    via: str
    source: int
    target: int
    amount: int
    shards: tuple[int, ...]
    begun: float
    ended: float
    outcome: str
    final_status: str
    transaction: str = ""
    commit_ts: int = 0
    resolved_by: str = ""
    reason: str = ""

    @property
    def happened(self) -> bool | None:
        """Returns None if the outcome is unknown and there is no id."""
        response = self.final_status if self.outcome == UNKNOWN else self.outcome
        return None if response == NO_TXN_ID else response == COMMITTED


def verify(
    before: dict[int, int], after: dict[int, int], ledger: Iterable[Entry], transfers: Iterable[Transfer]
) -> list[str]:
    """Returns a message for each violation. `before` and `after` map accounts to balances."""
    entries = list(ledger)
    by_number = {transfer.number: transfer for transfer in transfers}
    return [
        *_wrong_entries(entries, by_number),
        *_missing_entries({entry.number for entry in entries}, by_number),
        *wrong_balances(before, after, entries),
        *_shared_timestamps(by_number.values()),
    ]


def _wrong_entries(entries: list[Entry], transfers: dict[int, Transfer]) -> list[str]:
    """Finds entries that are repeated, were not requested, differ from the request, or certainly did not happen."""
    found = []
    for number, count in Counter(entry.number for entry in entries).items():
        if count > 1:
            found.append(f"ledger entry {number} stands there {count} times")
    for entry in entries:
        transfer = transfers.get(entry.number)
        if transfer is None:
            found.append(f"ledger entry {entry.number} belongs to no transfer")
        elif (transfer.source, transfer.target, transfer.amount) != entry[1:]:
            found.append(f"ledger entry {entry} is not what was asked: {transfer}")
        elif transfer.happened is False:
            found.append(f"it did not happen by its answer, but stands in the ledger: {transfer}")
    return found


def _missing_entries(numbers: set[int], transfers: dict[int, Transfer]) -> list[str]:
    lost = [transfer for number, transfer in transfers.items() if transfer.happened and number not in numbers]
    return [f"it happened by its answer, but is not in the ledger: {transfer}" for transfer in lost]


def _shared_timestamps(transfers: Iterable[Transfer]) -> list[str]:
    counts = Counter(transfer.commit_ts for transfer in transfers if transfer.commit_ts)
    return [f"commit timestamp {ts} was given {count} times" for ts, count in counts.items() if count > 1]
