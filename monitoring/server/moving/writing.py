"""Writes the source's rows, changes and sequences into the store (txstore/protocol/moved_rows.py).

The source has already run its triggers, cascades and checks, so none of them runs here, and the tables do not depend on
each other. A statement has the *net effect* of some consecutive changes of one table: it deletes the rows that they
have replaced, and then inserts the last version of each new row.

*Invariant*: changes are only ever split between two of them, never by key. PostgreSQL checks a unique index after each
row, so no statement leaves a duplicate, even if rows exchange their values. The store enforces no deferrable index
here.

All functions raise a StoreError if the store does not answer, or if the guard fails. They leave out a row that the
store cannot hold, and note it as unfit (unfit.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from monitoring.server.moving.access import mover_statement, submit
from monitoring.server.moving.changes import Change, Row, SequenceValue, Table, Truncate
from monitoring.server.moving.errors import Diverged
from monitoring.server.moving.unfit import UnfitTable, UnfitTables, identity_of, is_caused_by_row, is_conflict
from txstore.client import Cluster, Transaction
from txstore.client.bulk.batches import BATCH_BYTES
from txstore.errors import ExpectationFailed, NotSupported, StoreError, TooLarge
from txstore.protocol.moved_rows import CLEAR_ROWS, MOVE_ROWS, SET_SEQUENCES, AddedRows, KeptValues, RemovedRows, Texts
from txstore.protocol.requests import Result, Statement, Value

TIMEOUT_S = 120.0
BATCH_CHANGES = 1_000  # a shard looks up this many keys at once, and a request may have this many statements
CLEARED_ROWS = 4_000  # by one statement
MAX_CLEARED_TABLES = 100  # by one request
SEQUENCES_PER_STATEMENT = 200
_SAVEPOINT = "moving"
_SIZE_ERRORS = (TooLarge.sqlstate, "53200")  # the latter is out_of_memory


# -- following


def apply_changes(txn: Transaction, database: str, changes: list[Change | Truncate], unfit: UnfitTables) -> None:
    """Writes the changes as if one followed the other. One transaction may call this many times.

    It updates `unfit`, which the transaction must save. Raises Diverged if a changed row is missing. A rollback must
    follow any error.
    """
    truncated: dict[Table, None] = {}
    by_table: dict[Table, list[Change]] = {}
    for change in changes:
        if isinstance(change, Change):
            by_table.setdefault(change.table, []).extend(_parts_of(change))
            continue
        for table in change.tables:
            truncated[table] = None
            by_table.pop(table, None)
            unfit.pop(table.oid, None)
    _clear(txn.submit, database, list(truncated))
    ordered = [change for table_changes in by_table.values() for change in table_changes]
    for batch in batches(ordered, _size_of_change, BATCH_CHANGES):
        _apply_batch(txn, database, batch, unfit)


def _parts_of(change: Change) -> list[Change]:
    """Splits an update in a table without a key, because one request may have no room for both versions of its row."""
    table, old, new = change
    if table.key or old is None or new is None:
        return [change]
    return [Change(table, old, None), Change(table, None, old | new)]


def _apply_batch(txn: Transaction, database: str, changes: list[Change], unfit: UnfitTables) -> None:
    """Writes changes that are grouped by table, or else their two halves if they are too large or have an unfit row.

    Only the store knows how large the replaced rows and the index entries are.
    """
    if unfit:
        sifted = [entry.sift(change) if (entry := unfit.get(change.table.oid)) else change for change in changes]
        changes = [change for change in sifted if change is not None]
    if not changes:
        return
    effects = [_NetEffect(table, of_table) for table, of_table in groupby(changes, lambda change: change.table)]
    txn.savepoint(_SAVEPOINT)
    try:
        txn.submit([effect.statement(database) for effect in effects])
    except ExpectationFailed as error:
        raise _divergence(effects[max(0, error.info.statement)].table, error) from error
    except StoreError as error:
        if len(changes) > 1 and may_pass_in_halves(error):
            txn.rollback_to(_SAVEPOINT)
            middle = len(changes) // 2
            _apply_batch(txn, database, changes[:middle], unfit)
            _apply_batch(txn, database, changes[middle:], unfit)
        elif changes[0].new is not None and is_caused_by_row(error):
            txn.rollback_to(_SAVEPOINT)
            _leave_out(txn, database, changes[0], error, unfit)
        else:
            raise


def _leave_out(txn: Transaction, database: str, change: Change, error: StoreError, unfit: UnfitTables) -> None:
    """Notes the new row of a change as unfit, and removes the rows that it replaces or whose identity it shares."""
    table, old, new = change
    row = (old or {}) | (new or {})
    _apply_batch(txn, database, [] if old is None else [Change(table, old, None)], unfit)
    if may_have_twin(table, error):
        txn.savepoint(_SAVEPOINT)
        if not remove_if_stored(txn.submit, database, table, row):
            txn.rollback_to(_SAVEPOINT)
    entry = unfit.setdefault(table.oid, UnfitTable(str(table)))
    entry.add(table, row, error)
    entry.is_changed |= is_conflict(error)  # perhaps only the store had the twin


def may_pass_in_halves(error: StoreError) -> bool:
    return is_caused_by_row(error) or error.info.sqlstate in _SIZE_ERRORS


def may_have_twin(table: Table, error: StoreError) -> bool:
    """Returns whether the store may have a row with the identity of a refused one, as a damaged index allows."""
    return bool(table.key) or is_conflict(error)


def remove_if_stored(run: Callable[[list[Statement]], object], database: str, table: Table, row: Row) -> bool:
    """Removes the row with the same identity. Returns False if the statement has failed because there is none."""
    try:
        run([_NetEffect(table, [Change(table, identity_of(table, row), None)]).statement(database)])
    except StoreError as error:
        if isinstance(error, ExpectationFailed) or is_caused_by_row(error):
            return False
        raise
    return True


class _NewRow(NamedTuple):
    """The last version of a row. It gets the `values` that it lacks from the removed row with the number `origin`."""

    values: Row
    origin: int | None


class _NetEffect:
    """The rows that consecutive changes of one `table` remove and add in the end."""

    def __init__(self, table: Table, changes: Iterable[Change]) -> None:
        self.table = table
        self._identifying = table.key or table.columns
        self._removed: list[Texts] = []
        self._added: dict[Texts, list[_NewRow]] = {}  # a table without a key may have the same row several times
        for change in changes:
            previous = _NewRow({}, None) if change.old is None else self._take(change.old)
            if change.new is not None:
                values = previous.values | change.new
                self._added.setdefault(self._identity(values), []).append(_NewRow(values, previous.origin))

    def _identity(self, row: Row) -> Texts:
        return tuple([row[name] for name in self._identifying])

    def _take(self, old: Row) -> _NewRow:
        """Takes a row away from the added ones, or else from the table. Returns what is known of it."""
        identity = self._identity(old)
        if added := self._added.get(identity):
            return added.pop()
        self._removed.append(identity)
        return _NewRow(dict(zip(self._identifying, identity, strict=True)), len(self._removed) - 1)

    def statement(self, database: str) -> Statement:
        columns = self.table.columns
        added = AddedRows(columns, [])
        for same_rows in self._added.values():
            for values, origin in same_rows:
                if lacking := [place for place, name in enumerate(columns) if name not in values]:
                    if origin is None:
                        raise NotSupported("it was unfit under its previous key, and will be read again")
                    added.kept.append(KeptValues(len(added.rows), origin, lacking))
                added.rows.append([values.get(name) for name in columns])
        removed = RemovedRows(self._identifying, self._removed, has_key=bool(self.table.key))
        return move_statement(database, self.table, removed if removed.rows else None, added)


# -- emptying


def empty_table(cluster: Cluster, database: str, table: Table, guard: Statement) -> None:
    """Deletes all rows of the table, in many transactions. Other tables keep the rows that refer to them."""
    _clear(lambda statements: _commit(cluster, guard, statements), database, [table])


def _clear(run: Callable[[list[Statement]], list[Result]], database: str, tables: list[Table]) -> None:
    """Deletes all rows of the tables, page by page.

    A TRUNCATE would fire triggers, and would refuse a table without those that refer to it.
    """
    for start in range(0, len(tables), MAX_CLEARED_TABLES):
        names = [_name_in_catalog(table) for table in tables[start : start + MAX_CLEARED_TABLES]]
        while names:
            results = run([_statement(database, CLEAR_ROWS + name, [CLEARED_ROWS]) for name in names])
            if results:  # they are lost if the gateway has failed after the commit
                names = [name for name, result in zip(names, results, strict=True) if result.row_count]


# -- cutting over


def set_sequences(cluster: Cluster, database: str, values: list[SequenceValue], guard: Statement) -> None:
    """Gives the sequences these states, in one transaction. The next value on every node follows from them."""
    statements = []
    for start in range(0, len(values), SEQUENCES_PER_STATEMENT):
        part = values[start : start + SEQUENCES_PER_STATEMENT]
        names = msgspec.json.encode([_name_in_catalog(value) for value in part]).decode()
        states = msgspec.msgpack.encode([(value.last_value, value.is_called) for value in part])
        statements.append(_statement(database, SET_SEQUENCES + names, [states]))
    _commit(cluster, guard, statements)


# -- statements


def move_statement(database: str, table: Table, removed: RemovedRows | None, added: AddedRows) -> Statement:
    params = [b"" if removed is None else msgspec.msgpack.encode(removed), msgspec.msgpack.encode(added)]
    return _statement(database, MOVE_ROWS + _name_in_catalog(table), params)


def _statement(database: str, sql: str, params: list[Value]) -> Statement:
    return replace(mover_statement(database, sql, params), is_restore=True)


def _name_in_catalog(relation: Table | SequenceValue) -> str:
    return relation.name if relation.schema == "public" else f"{relation.schema}.{relation.name}"


def _commit(cluster: Cluster, guard: Statement, statements: list[Statement]) -> list[Result]:
    """Runs the statements in one transaction with the guard, and returns their results."""
    return submit(cluster, [guard, *statements], TIMEOUT_S)[1:]


def batches[T](items: Iterable[T], measure: Callable[[T], int], max_count: int) -> Iterator[list[T]]:
    """Groups the items into batches of at most `max_count` and BATCH_BYTES. A larger item stands alone."""
    batch: list[T] = []
    total = 0
    for item in items:
        size = measure(item)
        if batch and (len(batch) == max_count or total + size > BATCH_BYTES):
            yield batch
            batch = []
            total = 0
        batch.append(item)
        total += size
    if batch:
        yield batch


def size_of(texts: Iterable[str | None]) -> int:
    return sum(map(len, filter(None, texts)))


def _size_of_change(change: Change) -> int:
    return sum([size_of(row.values()) for row in (change.old, change.new) if row is not None])


def _divergence(table: Table, error: StoreError) -> Diverged:
    return Diverged(
        f"the store's copy of {table} does not fit the source's rows: {error.info.message}. This change was not "
        "applied. Run `txstore move abandon`, and start again"
    )
