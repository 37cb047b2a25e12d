"""Evaluates inline plans in an in-memory SQLite database, within the time budget of the event loop.

*Invariant*: nothing here has an effect or reports an error to a client. After any of the `FALLBACKS`, PostgreSQL
evaluates the statement instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache

import apsw

from nodes.sql import sequences
from nodes.sql.binding import MAX_KEY_BYTES, KeyRouter
from nodes.sql.gather import changes, indexes, rows
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.constraints import ConstraintCheck
from nodes.sql.gather.reads import FragmentsByShard, ReadContext, ReadPlan, by_keys
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.plan import GatherPlan, GatherStatement, InlineInsert, InlineSelect, InlineUpdate, ShardSql
from nodes.sql.schema import Fragment, Lock, TableDef
from nodes.sql.time_budget import LOOP_BUDGET, BudgetExceeded, length_of
from nodes.sql.values import functions, inet, intervals, jsonb, types
from txstore.errors import StoreError
from txstore.protocol.requests import Value

MAX_ENTRIES = 250  # that a statement writes together with its rows
MAX_RESULT_VALUES, MAX_RESULT_BYTES = 3_000, 64 << 10
MAX_NORMALIZED_BYTES = 32 << 10  # of one array
PROGRESS_STEPS = 500

_NORMALIZERS: dict[str, Callable[[str], str | None]] = {
    "JSONB": jsonb.normalized,
    "INTERVAL": intervals.normalized,
    "INET": inet.normalized,
}


class NeedsPostgres(StoreError):
    """Only PostgreSQL can evaluate the statement with these values. No client sees this error."""


FALLBACKS = (StoreError, BudgetExceeded, apsw.Error, ArithmeticError, ValueError)


@cache
def _connection() -> apsw.Connection:
    """A merge creates a table each time, after which a shared connection would prepare all statements again."""
    connection = apsw.Connection(":memory:", statementcachesize=256)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_RESULT_BYTES)
    connection.pragma("temp_store", "MEMORY")
    functions.register(connection, LOOP_BUDGET)
    return connection


def _query(sql: ShardSql, values: list[Value]) -> list[Row]:
    connection, found, size = _connection(), [], 0
    cursor = connection.cursor()
    connection.set_progress_handler(LOOP_BUDGET.is_exhausted, PROGRESS_STEPS)
    try:
        for row in cursor.execute(sql.current, tuple(values[: sql.values])):
            found.append(list(row))
            size += length_of(row)
            if size > MAX_RESULT_BYTES or len(found) * len(row) > MAX_RESULT_VALUES:
                raise BudgetExceeded
    finally:
        connection.set_progress_handler(None)
        cursor.close(True)
    return found


def _check_folded(folded: ShardSql, values: list[Value]) -> None:
    if folded.current:
        _query(ShardSql(f"SELECT {folded.current}", values=folded.values), values)


def stored_values(gathered: GatherStatement, arrays: Sequence[int] = ()) -> list[Value]:
    """Returns the values as the engine stores them. Those at the positions `arrays` are lists of such values."""
    values = list(gathered.values)
    for at, type in enumerate(gathered.plan.parameters):
        if at not in arrays:
            values[at] = _stored(gathered.plan, type, values[at])
        elif type[:-2] not in types.NATIVE.values():
            if length_of(values[at]) > MAX_NORMALIZED_BYTES:
                raise BudgetExceeded
            values[at] = [_stored(gathered.plan, type[:-2], each) for each in values[at]]
    return values


def _stored(plan: GatherPlan, type: str, value: Value) -> Value:
    """A value whose type the engine only stores becomes the text that PostgreSQL prints for it."""
    if value is None or type in types.NATIVE.values():
        return value
    LOOP_BUDGET.check(())
    is_known = type in _NORMALIZERS and not (type == "INTERVAL" and plan.times.interval_style)
    found = _NORMALIZERS[type](value) if is_known else None
    if found is None:
        raise NeedsPostgres("the engine cannot read a parameter")
    return found


# -- SELECT


def scratch_table(at: int, table: TableDef) -> str:
    """Names the table for the rows of a plan's table `at`. All plans share few of them, whose columns are c0, c1, …"""
    return f"rows{at}_{_width(table)}"


def _width(table: TableDef) -> int:
    return 1 << len(table.columns).bit_length()


@cache
def _columns(count: int) -> str:
    return ", ".join([f"c{at}" for at in range(count)])


@cache
def _create(name: str, width: int) -> None:
    _connection().execute(f"CREATE TABLE {name} ({_columns(width)})")


def select(plan: GatherPlan, inline: InlineSelect, values: list[Value], scans: dict[int, list[Row]]) -> list[Row]:
    """Returns the result over the rows that the `scans` have found."""
    connection, tables = _connection(), [each.table for each in plan.tables]
    found: list[list[Row]] = [[] for _ in tables]
    for scan, scanned in scans.items():
        found[plan.scans[scan].table] += scanned
    for at, table in enumerate(tables):
        _create(scratch_table(at, table), _width(table))
    connection.execute("BEGIN")
    try:
        for at, table in enumerate(tables):
            count = len(table.columns)
            sql = f"INSERT INTO {scratch_table(at, table)} ({_columns(count)}) VALUES ({','.join('?' * count)})"
            connection.executemany(sql, map(tuple, rows.in_key_order(table, found[at])))
        _check_folded(inline.folded, values)
        return _query(inline.query, values)
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


# -- writes


class Writes:
    """Holds the `steps` and then the `checks` that follow from a change of rows, and the `returned` rows."""

    def __init__(self, context: ReadContext, plan: GatherPlan, change: TableDelta, pending: list[TableDelta]) -> None:
        """`pending` lists what has yet to be written."""
        deltas = {each.id: TableDelta(each) for at in plan.written for each in plan.tables[at].indexes}
        self.steps: list[FragmentsByShard] = changes.steps(context, pending)
        self.checks: list[ConstraintCheck] = changes.checks(context, plan, {**deltas, change.table.id: change})
        self.added = change.added
        self.pending = pending
        self.returned: list[Row] = []


def insert(context: ReadContext, gathered: GatherStatement, inline: InlineInsert, seed: bytes) -> Writes:
    """The values of the sequences must have been `drawn`. Hidden keys begin with `seed`."""
    stored = gathered.plan.tables[gathered.plan.written[0]]
    table, width = stored.table, len(stored.table.columns)
    found = _valid_rows(gathered, inline)
    if len(found) < inline.count or len(found) * (1 + len(stored.indexes)) > MAX_ENTRIES:
        raise NeedsPostgres("a row violates a constraint, or there are too many")
    change = TableDelta(table, added=[row[:width] for row in found])
    for at, row in enumerate(change.added if table.has_hidden_key else ()):
        row[table.primary_key[0]] = seed + at.to_bytes(3, "big")
    deltas = [change, *_index_deltas(change, stored.indexes, inline.sized)]
    if any(len({rows.key_of(each.table, row) for row in each.added}) < len(found) for each in deltas):
        raise NeedsPostgres("the rows conflict with each other")
    return _insertion(context, gathered.plan, deltas, [row[width:] for row in found if len(row) > width])


def _insertion(context: ReadContext, plan: GatherPlan, deltas: list[TableDelta], returned: list[Row]) -> Writes:
    """`deltas` has the new rows, and then their entries in each index, in the same order."""
    writes = Writes(context, plan, deltas[0], deltas)
    writes.returned = returned
    if plan.resolves_conflicts:  # an existing row keeps its key, and the shard itself takes X for a new one
        for fragment in [each for step in writes.steps for part in step.values() for each in part]:
            fragment.locks = [Lock(each.table, each.key, "NX") if each.mode == "X" else each for each in fragment.locks]
    return writes


def conflict_reads(context: ReadContext, insertion: Writes) -> list[ReadPlan]:
    """Returns a locking read of the new keys for the table, and one for each of its indexes."""
    context, found = ReadContext(context.statement, context.shards, writes=True, row_mode="NX"), []
    for delta in insertion.pending:
        table = delta.table
        may_conflict = indexes.detail_of(table).is_unique if table.is_stored_index else not table.has_hidden_key
        keys = [rows.key_of(table, row) for row in delta.added] if may_conflict else []
        found.append(ReadPlan(context, table, by_keys(context, table, keys, table.primary_key), "by key"))
    return found


def without_conflicts(context: ReadContext, plan: GatherPlan, insertion: Writes, existing: list[PackedRows]) -> Writes:
    """Leaves out each row of which the `conflict_reads` have found a key. The new rows have no key in common."""
    kept = list(range(len(insertion.added)))
    for delta, packed in zip(insertion.pending, existing, strict=True):
        taken = {rows.key_of(delta.table, row) for row in rows.unpack(delta.table, packed)}
        kept = [at for at in kept if rows.key_of(delta.table, delta.added[at]) not in taken]
    deltas = [TableDelta(each.table, added=[each.added[at] for at in kept]) for each in insertion.pending]
    return _insertion(context, plan, deltas, [insertion.returned[at] for at in kept] if insertion.returned else [])


def _valid_rows(gathered: GatherStatement, inline: InlineInsert) -> list[Row]:
    values = stored_values(gathered, inline.arrays)
    runs = inline.count if inline.arrays else 1
    width = len(inline.draws)
    drawn, found = _drawn_values(gathered, inline.draws * runs), []
    parameters = list(values)
    for run in range(runs):
        for at in inline.arrays:
            values[at] = parameters[at][run]
        found += _query(inline.query, values + drawn[run * width : (run + 1) * width])
    if runs > 1 and sum(map(length_of, found)) > MAX_RESULT_BYTES:
        raise BudgetExceeded
    return found


def _drawn_values(gathered: GatherStatement, draws: list[int]) -> list[Value]:
    states, values = list(gathered.drawn), []
    for at in draws:
        sequence, before = gathered.plan.sequences[at][0], states[at]
        states[at], limits = sequences.after(sequence, before, 1), sequences.definition_of(sequence)
        if states[at] == before or not limits.min_value <= before.last_value <= limits.max_value:
            raise NeedsPostgres("the sequence has reached its limit")
        values.append(states[at].last_value)
    return values


def _index_deltas(change: TableDelta, plain: Iterable[TableDef], sized: Sequence[int]) -> list[TableDelta]:
    for row in change.added:
        if length_of([row[at].encode() if isinstance(row[at], str) else row[at] for at in sized]) > MAX_KEY_BYTES:
            raise NeedsPostgres("an index may refuse so long a key")
    found = []
    for index in plain:
        keys = indexes.detail_of(index).keys
        old, new = (
            [indexes.entry(index, [row[key.column] for key in keys], rows.key_of(change.table, row)) for row in side]
            for side in (change.removed, change.added)
        )
        found += [TableDelta(index, old, new)] if old != new else []
    return found


class RowUpdate:
    """Builds the fragments of an inline UPDATE. They all run on the row's `shard`, under the lock of the UPDATE."""

    def __init__(self, context: ReadContext, gathered: GatherStatement, inline: InlineUpdate) -> None:
        self._context = context
        self._plan = gathered.plan
        self._update = inline
        self._gathered = gathered
        self._stored = gathered.plan.tables[gathered.plan.written[0]]
        self._values = stored_values(gathered)
        _check_folded(inline.folded, self._values)
        router = KeyRouter(self._stored.table, inline.route)
        ((shard, self._locks),) = router.targets(self._values + inline.constants, context.shards).items()
        self.shard = f"s{shard}"

    def if_only_row_changes(self, expect_rows: int) -> list[Fragment]:
        """These fail if an index or a foreign key is affected. The last one is the UPDATE."""
        update = self._fragment(self._update.update, ShardSql(), writes=True)
        update.expect_rows = expect_rows
        return [*self._refuse_if(self._update.indexed_changes), update]

    def with_versions(self) -> list[Fragment]:
        """These fail if an opaque column changes. The last two return the old and the new row, for `consequences`."""
        inline = self._update
        old = self._fragment(ShardSql(f"SELECT {inline.tracked} FROM {self._stored.table.physical}"), ShardSql())
        new = self._fragment(inline.update, ShardSql(f" RETURNING {inline.tracked}"), writes=True)
        return [*self._refuse_if(inline.opaque_changes), old, new]

    def consequences(self, old: list[Row], new: list[Row]) -> Writes:
        change, plain = (
            TableDelta(self._stored.table, old, new),
            [self._stored.indexes[at] for at in self._update.indexes],
        )
        return Writes(self._context, self._plan, change, _index_deltas(change, plain, self._update.sized))

    def _refuse_if(self, test: ShardSql) -> list[Fragment]:
        if not test.current:
            return []
        head = ShardSql(f"SELECT 1 FROM {self._stored.table.physical}")
        guard = self._fragment(head, ShardSql(f" AND {test.current}", values=test.values))
        guard.expect_rows = 0
        return [guard]

    def _fragment(self, head: ShardSql, tail: ShardSql, writes: bool = False) -> Fragment:
        table, where, start = self._stored.table, self._update.condition, len(head.current)
        return Fragment(
            self._context.statement,
            head.current + where.current + tail.current,
            self._values[: max(head.values, where.values, tail.values)],
            [(table.id, table.version)],
            self._locks,
            writes,
            point=True,
            condition=(start, start + len(where.current)),
            absent=self._gathered.absent,
            grants=self._gathered.grants if writes else [],
        )
