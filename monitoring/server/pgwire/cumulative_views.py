"""Adds up the nodes' totals for pg_stat_statements and pg_stat_database (docs/architecture/sql.md#statistics-views).

A node forgets its totals when it restarts, and a sum over the nodes would then fall, which spoils an exporter's rates.
So this server keeps sums of its own, and adds what each node has counted since its last answer.

*Invariants*: no counter falls unless its statement was reset or evicted. The rows have only the texts that the asking
role may see.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from math import sqrt

import msgspec

from monitoring.server.pgwire.admin_client import TIMEOUT_S
from monitoring.server.pgwire.links import Links
from monitoring.server.pgwire.shared_collection import SharedCollection
from txstore.errors import OutcomeUnknown
from txstore.protocol import ids
from txstore.protocol.relay import ReadClusterRows, ResetStatements
from txstore.protocol.statistics_views import HIDDEN_QUERY, ClusterRows, RowSet
from txstore.protocol.totals import (
    DatabaseTotals,
    NodeTotals,
    StatementsReset,
    StatementTotals,
    TotalsKey,
    evict,
    query_id_of,
)

Row = dict[str, object]

CUMULATIVE_SETS = (RowSet.STATEMENTS, RowSet.STATEMENTS_INFO, RowSet.DATABASES)
MAX_STATEMENTS = 5_000  # PostgreSQL's default
_DATABASE_COUNTERS = [name for name in DatabaseTotals.__struct_fields__ if name not in ("namespace", "since_us")]
# Nothing counts these. They cannot be NULL, because postgres-exporter then drops all figures of the database.
_ALWAYS_ZERO = ("conflicts", "blks_read", "blks_hit", "blk_read_time", "blk_write_time", "temp_files", "temp_bytes")


class ClusterTotals:
    """The sums of all that the nodes have reported to this server. `databases` has them by namespace.

    `since_us` is the start of the youngest node in the first answer. So if a new server knows less than its predecessor
    because a node has restarted, its `stats_reset` is later.
    """

    def __init__(self) -> None:
        self.statements: dict[TotalsKey, StatementTotals] = {}
        self.databases = defaultdict[str, Counter[str]](Counter)
        self.since_us = 0
        self.reset_us = 0  # of the last reset of all statements
        self.evictions = 0
        self._last: dict[int, NodeTotals] = {}  # the last answer of each node

    def add(self, answers: list[NodeTotals]) -> None:
        """Adds what is new in the nodes' answers."""
        self.since_us = self.since_us or max([answer.since_us for answer in answers], default=0)
        applied = {reset for last in self._last.values() for reset in last.resets}
        for reset in {reset for answer in answers for reset in answer.resets} - applied:
            reset.apply(self.statements)
            if reset.is_complete:
                self.reset_us = max(self.reset_us, reset.at_us)
                self.evictions = 0
        for answer in answers:
            last = self._last.get(answer.node)
            if last is None or last.since_us != answer.since_us:
                last = NodeTotals(answer.node, answer.since_us)
            self._add_statements(answer.statements, last.statements)
            self._add_databases(answer.databases, last.databases)
            self.evictions += answer.evictions - last.evictions
            self._last[answer.node] = answer
        while len(self.statements) > MAX_STATEMENTS:
            evict(self.statements)
            self.evictions += 1

    def keep_only(self, namespaces: Iterable[str]) -> None:
        """Forgets the other databases, which have been dropped."""
        kept = set(namespaces)
        self.statements = {key: totals for key, totals in self.statements.items() if totals.namespace in kept}
        for namespace in self.databases.keys() - kept:
            del self.databases[namespace]

    def _add_statements(self, reported: list[StatementTotals], earlier: list[StatementTotals]) -> None:
        by_start = {totals.since_us: totals for totals in earlier}
        for now in reported:
            before = by_start.get(now.since_us) or StatementTotals(*now.key, now.since_us)
            if now == before:
                continue
            total = self.statements.setdefault(now.key, StatementTotals(*now.key, now.since_us))
            total.since_us = min(total.since_us, now.since_us)
            total.calls += now.calls - before.calls
            total.rows += now.rows - before.rows
            total.total_s += now.total_s - before.total_s
            total.plans += now.plans - before.plans
            total.planning_s += now.planning_s - before.planning_s
            total.squares += now.squares - before.squares
            total.shortest_s = min(total.shortest_s, now.shortest_s)
            total.longest_s = max(total.longest_s, now.longest_s)

    def _add_databases(self, reported: list[DatabaseTotals], earlier: list[DatabaseTotals]) -> None:
        by_start = {totals.since_us: totals for totals in earlier}
        for now in reported:
            before = by_start.get(now.since_us) or DatabaseTotals(now.namespace, now.since_us)
            for name in _DATABASE_COUNTERS:
                self.databases[now.namespace][name] += getattr(now, name) - getattr(before, name)


class CumulativeViews:
    """Answers the sessions of this SQL server that read or reset the totals. The methods raise StoreError."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._totals = ClusterTotals()
        self._databases: dict[str, str] = {}  # the names, by namespace
        self._update = SharedCollection(self._collect)  # it also keeps the nodes' answers in their order

    async def answer(self, question: ReadClusterRows) -> ClusterRows:
        """Returns the wanted set, which is one of CUMULATIVE_SETS."""
        silent = await self._update.result()
        totals = self._totals
        if question.wanted == RowSet.DATABASES:
            rows = [_database_row(name, namespace, totals) for namespace, name in self._databases.items()]
        elif question.wanted == RowSet.STATEMENTS_INFO:
            rows = [{"dealloc": totals.evictions, "stats_reset": _time(totals.reset_us or totals.since_us)}]
        else:
            rows = [
                _statement_row(statement, self._databases[statement.namespace], question)
                for statement in totals.statements.values()
                if statement.calls
            ]
        gaps = [f"no answer came from {ids.node_names(silent)}, so the latest work there is missing"] if silent else []
        return ClusterRows({question.wanted.value: msgspec.json.encode(rows).decode()}, gaps)

    async def reset(self, request: ResetStatements) -> None:
        """Has all nodes forget the statements. The next collection of each SQL server learns of that from them."""
        reset = StatementsReset(time.time_ns() // 1_000, request.namespace, request.role_id, request.query_id)
        if silent := (await self._links.client.totals(TIMEOUT_S, reset=reset)).unreachable:
            raise OutcomeUnknown(f"the statements are reset, except perhaps in {ids.node_names(silent)}")

    async def _collect(self) -> list[int]:
        """Brings the sums up to date, and returns the nodes that did not answer."""
        workload = await self._links.client.totals(TIMEOUT_S)
        # The databases are listed second, so that the counts of a new one are not taken for those of a dropped one.
        databases = await self._links.client.databases(timeout=TIMEOUT_S)
        self._databases = {info.namespace: info.name for info in databases}
        self._totals.add(workload.totals)
        self._totals.keep_only(self._databases)
        return workload.unreachable


def _database_row(name: str, namespace: str, totals: ClusterTotals) -> Row:
    row: Row = {counter: totals.databases[namespace][counter] for counter in _DATABASE_COUNTERS}
    return row | dict.fromkeys(_ALWAYS_ZERO, 0) | {"datname": name, "stats_reset": _time(totals.since_us)}


def _statement_row(totals: StatementTotals, database: str, question: ReadClusterRows) -> Row:
    roles = question.visible_roles
    is_visible = (roles is None or totals.role_id in roles) and question.visibility.shows_namespaces([totals.namespace])
    mean_s = totals.total_s / totals.calls
    return {
        "userid": totals.role_id,
        "datname": database,
        "toplevel": True,
        "queryid": query_id_of(totals.text) if is_visible else None,
        "query": totals.text if is_visible else HIDDEN_QUERY,
        "plans": totals.plans,
        "total_plan_time": totals.planning_s * 1_000,
        "mean_plan_time": totals.planning_s * 1_000 / max(totals.plans, 1),
        "calls": totals.calls,
        "rows": totals.rows,
        "total_exec_time": totals.total_s * 1_000,
        "min_exec_time": totals.shortest_s * 1_000,
        "max_exec_time": totals.longest_s * 1_000,
        "mean_exec_time": mean_s * 1_000,
        "stddev_exec_time": sqrt(max(0.0, totals.squares / totals.calls - mean_s**2)) * 1_000,
        "stats_since": _time(totals.since_us),
        "minmax_stats_since": _time(totals.since_us),
    }


def _time(epoch_us: int) -> datetime:
    return datetime.fromtimestamp(epoch_us / 1e6, UTC)
