"""Keeps a gateway's cumulative counters, for pg_stat_statements and pg_stat_database (txstore/protocol/totals.py).

collector.py passes on the same runs that it counts for the admin, except for txstore's own. The changed rows are
those of table_counters.py.

*Invariants*: there are at most MAX_STATEMENTS records of statements, and one for each database that exists. The
counters of a record only grow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from copy import copy

from nodes.gateway.catalog.committed import Catalog
from nodes.sql.databases import all_databases, database_def, find_database
from nodes.sql.plans.bound import BoundStatement
from nodes.sql.plans.kinds import PlanKind
from nodes.sql.run_state import RunState
from txstore.errors import Conflict, StoreError
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.totals import DatabaseTotals, NodeTotals, StatementsReset, StatementTotals, TotalsKey, evict
from txstore.protocol.workload import TableCounts

MAX_STATEMENTS = 1_000
MAX_RESETS = 100  # an SQL server learns from these what another one has reset


class CumulativeCounters:
    """The counters of one gateway since its start."""

    def __init__(self, node: int, catalog: Catalog, clock_ms: Callable[[], int]) -> None:
        self._node = node
        self._catalog = catalog
        self._clock_ms = clock_ms
        self._since_us = clock_ms() * 1_000
        self._last_since_us = self._since_us
        self._catalog_version = -1  # at which the names of `_databases` were checked
        self._databases: dict[str, DatabaseTotals] = {}  # by name
        self._statements: dict[TotalsKey, StatementTotals] = {}
        self._resets: deque[StatementsReset] = deque(maxlen=MAX_RESETS)
        self._evictions = 0

    def record_run(self, state: RunState, seconds: float, rows_read: int) -> None:
        """Counts a statement that has succeeded."""
        bound = state.bound
        database = self._database(bound.caller.database)
        if (
            database is None or database.namespace != bound.labels.namespace
        ):  # the name has passed to another one meanwhile
            return
        database.active_time += seconds * 1_000
        database.tup_returned += rows_read
        if bound.kind == PlanKind.SELECT and not bound.is_explained:
            database.tup_fetched += state.row_count
        key = (database.namespace, bound.caller.role_id, bound.labels.generic_text or bound.text)
        totals = self._statements.get(key) or self._add_statement(key)
        totals.rows += state.row_count
        totals.total_s += seconds
        totals.squares += seconds * seconds
        if not bound.caller.is_further_part:
            totals.calls += 1
            if seconds < totals.shortest_s:
                totals.shortest_s = seconds
        if seconds > totals.longest_s:
            totals.longest_s = seconds

    def record_planning(self, bound: BoundStatement, seconds: float) -> None:
        """Counts a plan that was made for a statement."""
        key = (bound.labels.namespace, bound.caller.role_id, bound.labels.generic_text or bound.text)
        totals = self._statements.get(key) or self._add_statement(key)
        totals.plans += 1
        totals.planning_s += seconds

    def record_end(self, database_name: str, is_committed: bool) -> None:
        """Counts a client's transaction. A statement outside a block is one."""
        if (database := self._database(database_name)) is not None:
            database.xact_commit += is_committed
            database.xact_rollback += not is_committed

    def record_error(self, database_name: str, error: StoreError) -> None:
        """Counts an error that a client gets, if it is a deadlock."""
        is_deadlock = isinstance(error, Conflict) and error.info.sqlstate == "40P01"
        if is_deadlock and (database := self._database(database_name)) is not None:
            database.deadlocks += 1

    def record_changes(self, tables: Sequence[tuple[str, TableCounts]]) -> None:
        """Counts the changed rows of a period that closes. `tables` is the result of `TableCounters.by_table`."""
        _add_changes(self._databases_of(tables), tables)

    def report(self, reset: StatementsReset | None, tables: Sequence[tuple[str, TableCounts]] = ()) -> NodeTotals:
        """Returns the counters, after applying `reset`. A repeated request resets nothing.

        `tables` has the counts of the open period, which `record_changes` has not got yet.
        """
        if reset is not None and reset not in self._resets:
            self._resets.append(reset)
            reset.apply(self._statements)
        # The answer waits for those of the other nodes, and a copy keeps it from changing meanwhile.
        statements = [copy(totals) for totals in self._statements.values() if totals.calls]
        databases = [copy(totals) for totals in self._databases_of(tables)]
        _add_changes(databases, tables)
        return NodeTotals(self._node, self._since_us, statements, databases, list(self._resets), self._evictions)

    def _databases_of(self, tables: Sequence[tuple[str, TableCounts]]) -> list[DatabaseTotals]:
        """Returns the counters of all databases, with new ones for those that only these tables have used."""
        counted = {totals.namespace for totals in self._databases.values()}
        if missing := {namespace_of(name) for name, _ in tables} - counted:
            for entry in all_databases(self._catalog.objects):
                if database_def(entry).namespace in missing:
                    self._database(entry.short_name)
        return list(self._databases.values())

    def _database(self, name: str) -> DatabaseTotals | None:
        """Returns the counters of the database that has this name now, or None if there is none."""
        if self._catalog_version != self._catalog.version:
            self._catalog_version = self._catalog.version
            self._databases = {
                known: totals for known, totals in self._databases.items() if self._namespace(known) == totals.namespace
            }
        database = self._databases.get(name)
        if database is None and (namespace := self._namespace(name)) is not None:
            database = self._databases[name] = DatabaseTotals(namespace, self._new_since_us())
        return database

    def _namespace(self, name: str) -> str | None:
        entry = find_database(self._catalog.table, name)
        return None if entry is None else database_def(entry).namespace

    def _add_statement(self, key: TotalsKey) -> StatementTotals:
        if len(self._statements) >= MAX_STATEMENTS:
            evict(self._statements)
            self._evictions += 1
        namespace, role_id, text = key
        totals = self._statements[key] = StatementTotals(namespace, role_id, text, self._new_since_us())
        return totals

    def _new_since_us(self) -> int:
        self._last_since_us = max(self._last_since_us + 1, self._clock_ms() * 1_000)
        return self._last_since_us


def _add_changes(databases: list[DatabaseTotals], tables: Sequence[tuple[str, TableCounts]]) -> None:
    by_namespace = {totals.namespace: totals for totals in databases}
    for name, counts in tables:
        if (database := by_namespace.get(namespace_of(name))) is not None:
            database.tup_inserted += counts.inserted
            database.tup_updated += counts.updated
            database.tup_deleted += counts.deleted
