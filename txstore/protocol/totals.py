"""Defines the *totals*: the cumulative counters behind pg_stat_statements and pg_stat_database.

Each gateway counts since its start (nodes/gateway/statistics/totals.py), and each SQL server adds up what the gateways
report (monitoring/server/pgwire/cumulative_views.py). A record has been counting since `since_us`, in microseconds
since 1970. No two records of one node have the same, so a reader notices when one has begun again.
See docs/architecture/sql.md#statistics-views.
"""

from __future__ import annotations

from collections import Counter
from hashlib import blake2b

import msgspec

TotalsKey = tuple[str, int, str]  # the namespace of a database, the id of a role, and a normalized text


class StatementTotals(msgspec.Struct, array_like=True):
    """Counts the successful calls of one normalized text by one role in the database with this `namespace`.

    `squares` adds up the squares of their seconds, for the standard deviation.
    """

    namespace: str
    role_id: int
    text: str
    since_us: int
    calls: int = 0
    rows: int = 0
    total_s: float = 0.0
    squares: float = 0.0
    shortest_s: float = float("inf")
    longest_s: float = 0.0
    plans: int = 0  # as in `StatementCounts`
    planning_s: float = 0.0

    @property
    def key(self) -> TotalsKey:
        return self.namespace, self.role_id, self.text


class DatabaseTotals(msgspec.Struct, array_like=True):
    """Counts the work in the database with this `namespace`. The counters have their names in pg_stat_database."""

    namespace: str
    since_us: int
    xact_commit: int = 0
    xact_rollback: int = 0
    deadlocks: int = 0
    tup_returned: int = 0
    tup_fetched: int = 0
    tup_inserted: int = 0
    tup_updated: int = 0
    tup_deleted: int = 0
    active_time: float = 0.0  # of the statements that have succeeded, in milliseconds


class StatementsReset(msgspec.Struct, array_like=True, frozen=True):
    """A call of pg_stat_statements_reset, which its time `at_us` identifies. Each 0 or None matches all statements."""

    at_us: int
    namespace: str | None = None
    role_id: int = 0
    query_id: int = 0

    @property
    def is_complete(self) -> bool:
        return self.namespace is None and not self.role_id and not self.query_id

    def apply(self, statements: dict[TotalsKey, StatementTotals]) -> None:
        """Removes the statements that match."""
        for key in list(statements):
            namespace, role_id, text = key
            is_in_scope = self.namespace in (None, namespace) and self.role_id in (0, role_id)
            if is_in_scope and (not self.query_id or self.query_id == query_id_of(text)):
                del statements[key]


class NodeTotals(msgspec.Struct, array_like=True):
    """The totals of one gateway. `resets` are the last ones that it has applied, and `evictions` counts `evict`."""

    node: int
    since_us: int
    statements: list[StatementTotals] = []
    databases: list[DatabaseTotals] = []
    resets: list[StatementsReset] = []
    evictions: int = 0


def query_id_of(text: str) -> int:
    """Returns the `queryid` of a normalized text, which is the same on all nodes and after restarts."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big", signed=True)


def evict(statements: dict[TotalsKey, StatementTotals]) -> None:
    """Removes the least called tenth of the statements of the role that has most.

    So a role's flood of texts displaces only its own, once it has its share.
    """
    ((role_id, count),) = Counter([totals.role_id for totals in statements.values()]).most_common(1)
    of_role = [totals for totals in statements.values() if totals.role_id == role_id]
    for totals in sorted(of_role, key=lambda totals: totals.calls)[: count // 10 + 1]:
        del statements[totals.key]
