"""Keeps copies of tables in one database that all workers of a node share, and runs SELECTs on them.

nodes/gateway/execution/table_cache.py decides what is copied, and reads the rows and their changes. A file lock lets
one worker at a time change the database. A SELECT takes its snapshot under that lock, and then runs without it.

*Invariant*: a complete copy with a row in `txstore_cached` equals its table at the timestamp `changed_ts`. That row
changes in one transaction with the copy. So every task can be repeated, and each checks that row instead of relying on
what the gateway remembers of the copy. The gateway remembers how long the table has stayed as it was (`Unchanged`), so
a SELECT that finds no changes writes nothing.
"""

from __future__ import annotations

import fcntl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import IO, Any, ClassVar, NamedTuple

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.databases import suffix_of
from nodes.postgres.client.connection import CHUNK_ROWS, Result, drop_database, texts
from nodes.postgres.client.prepared import Command, commands_of, script_of
from nodes.postgres.client.temp_files import CACHE_DATABASE, space
from nodes.postgres.execution import statement_setup
from nodes.postgres.execution.evaluation import EvaluateGathered, Evaluation
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.program import Compare, PlainStatement, Program
from nodes.postgres.execution.transaction import RunTransaction
from nodes.postgres.session.context import leave_sql
from nodes.postgres.worker import process
from nodes.sql.databases import database_def
from nodes.sql.fragments import ShardRows
from nodes.sql.gather import rows
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.schema import ColumnDef, EntryKind, TableDef
from nodes.sql.values import types
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, TooLarge, Unavailable
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.requests import StatementContext

_decode_rows = msgspec.msgpack.Decoder(list[ShardRows]).decode


class Unchanged(NamedTuple):
    """Says that a table has the same rows at each timestamp from `since` to `until`. Zeros stand for a lost copy."""

    since: int = 0
    until: int = 0


class CopyState(NamedTuple):
    """Says how far the copy of a table has come, as a row of `txstore_cached`.

    `id` and `version` are the table's. `pages` counts the pages with which it was filled, and is COMPLETE after the
    last one.
    """

    id: int = 0
    version: int = 0
    changed_ts: int = 0
    pages: int = 0


COMPLETE = -1
_READ_STATES = (
    Command("DELETE FROM txstore_cached WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = relation)"),
    Command(f"SELECT relation, {', '.join(CopyState._fields)} FROM txstore_cached"),
)
# `changes` counts the changed rows, so that `CleanCache` knows when a VACUUM is due.
_WRITE_STATE = """INSERT INTO txstore_cached AS c VALUES ($1, $2, $3, $4, $5, 0)
    ON CONFLICT (id) DO UPDATE SET (changed_ts, pages, changes) = ($4, $5, c.changes + $6)"""


class LockedCache:
    """Gives access to the copies until `unlock` is called. The constructor evicts those whose tables have changed."""

    def __init__(self, database: EmbeddedDatabase, lock: IO[bytes]) -> None:
        self.database = database
        self.connection = database.connection
        self.unlock = lock.close
        state_rows = texts(self.connection.fetch(_READ_STATES)[0])
        self._states = {name: CopyState(*map(int, numbers)) for name, *numbers in state_rows}
        self.evict(lambda state: not self.is_current(state.id, state.version))

    def is_current(self, id: int, version: int) -> bool:
        """Returns whether the catalog still has this version of the table."""
        return (entry := self.database.entries.by_id.get(id)) is not None and entry.version == version

    def state(self, table: TableDef) -> CopyState:
        """Returns the state of the table's copy, which is all zeros if there is none."""
        return next((state for state in self._states.values() if state[:2] == (table.id, table.version)), CopyState())

    def evict(self, is_evicted: Callable[[CopyState], bool]) -> None:
        for name, state in list(self._states.items()):
            if is_evicted(state):
                self.connection.commit(f"TRUNCATE {name}; DELETE FROM txstore_cached WHERE id = {state.id}")
                del self._states[name]

    def write(self, table: TableDef, state: CopyState, deleted: list[Row], added: list[Row]) -> None:
        """Deletes rows, adds rows, and sets the state, all at once."""
        script = []
        copies = []
        if deleted:
            script.append((_delete_by_values_sql if table.has_hidden_key else _delete_by_key_sql)(table, deleted))
        if added:
            script.append(loader.copy_in(table, [])[0])
            copies.append(loader.copy_in(table, added)[1])
        values = table.sql_name, *map(str, state), str(max(len(deleted), len(added)))
        self.connection.commit("; ".join([*script, script_of([Command(_WRITE_STATE, values)])]), copies)


@contextmanager
def _locked(evaluator: Evaluator, namespace: str) -> Iterator[LockedCache]:
    """Locks and yields the cache of the database with this namespace. Raises Unavailable if the database is gone."""
    databases = process.read_catalogs(evaluator, 0).databases
    if (
        entry := next((candidate for candidate in databases if database_def(candidate).namespace == namespace), None)
    ) is None:
        raise Unavailable("the database was dropped; nothing happened")
    context = StatementContext(database=entry.short_name, namespace=namespace)
    with open(f"{space.root}/{CACHE_DATABASE}{suffix_of(database_def(entry))}", "ab", buffering=0) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with process.in_cache(evaluator, context, _READ_STATES) as database:
            yield LockedCache(database, lock)


def _delete_by_key_sql(table: TableDef, deleted: list[Row]) -> str:
    arrays = [_unnest(table.columns[at], [row[at] for row in deleted]) for at in table.primary_key]
    key = ", ".join([quote(table.columns[at].name) for at in table.primary_key])
    return f"DELETE FROM {table.sql_name} WHERE ({key}) IN (SELECT {', '.join(arrays)})"


def _delete_by_values_sql(table: TableDef, deleted: list[Row]) -> str:
    """Returns the DELETE for rows of a table with hidden keys (loader.py). The copy lacks these keys, so the statement
    matches whole rows: if `deleted` has two equal rows, it deletes any two with these values. It fails, by a division
    by zero, unless it finds them all.
    """
    name = table.sql_name
    records = ", ".join([quote_literal(_record(table, row)) for row in deleted])
    wanted = f"SELECT r::{name}::text AS r, count(*) FROM unnest(ARRAY[{records}]) AS r GROUP BY 1"
    ctids = (
        f"SELECT unnest((array_agg(t.ctid))[:w.count]) FROM {name} AS t JOIN ({wanted}) AS w ON w.r = ROW(t.*)::text"
    )
    delete = f"DELETE FROM {name} WHERE ctid = ANY(ARRAY({ctids} GROUP BY w.r, w.count)) RETURNING 1"
    return f"WITH gone AS ({delete}) SELECT 1 / (count(*) = {len(deleted)})::int FROM gone"


def _record(table: TableDef, row: Row) -> str:
    """Returns the row as the text of a composite value."""
    texts = [None if row[at] is None else types.printer(table.columns[at].type)(row[at]) for at in table.visible]
    return "(" + ",".join(["" if text is None else quote(text.replace("\\", "\\\\")) for text in texts]) + ")"


def _unnest(column: ColumnDef, values: list[Any]) -> str:
    return f"unnest(ARRAY[{', '.join(map(quote_literal, map(types.printer(column.type), values)))}]::{column.type}[])"


def _is_full() -> bool:
    return space.cache_bytes() > space.constants.table_cache_bytes or space.is_disk_low()


class FillCopy(msgspec.Struct, array_like=True, tag="fill copy"):
    """A task that adds one page of a table's rows at `ts` to its copy. The page with the `number` 0 begins a new copy.

    Raises a StoreError if the copy cannot be made.
    """

    result_type: ClassVar[Any] = None
    table: TableDef
    ts: int
    number: int
    packed: PackedRows
    is_last: bool

    def run(self, evaluator: Evaluator) -> None:
        table = self.table
        added = rows.unpack(self.table, self.packed)
        before = CopyState(table.id, table.version, self.ts, self.number)
        after = before._replace(pages=COMPLETE if self.is_last else self.number + 1)
        with _locked(evaluator, namespace_of(table.name)) as cache:
            state = cache.state(table)
            if not cache.is_current(table.id, table.version) or (self.number and state not in (before, after)):
                raise Unavailable("the table has changed, or PostgreSQL was restarted")
            if not self.number:
                cache.evict(lambda copy: copy.id == table.id)
                cache.database.load([cache.database.entries.by_id[table.id]])
            if cache.state(table) != after:  # otherwise this task is being repeated
                cache.write(table, after, [], added)
            if _is_full():
                raise TooLarge("the copies exceed table_cache_bytes, or the disk is almost full")
            cache.unlock()
            if self.is_last:
                _vacuum(cache, table.sql_name)


class CleanCache(msgspec.Struct, array_like=True, tag="clean cache"):
    """A task that evicts all copies but those of the tables with these `ids`, and vacuums the ones that have changed
    much. It also drops the caches of databases that are gone.
    """

    result_type: ClassVar[Any] = None
    ids: list[int]

    def run(self, evaluator: Evaluator) -> None:
        databases = map(database_def, process.read_catalogs(evaluator, 0).databases)
        namespaces = {CACHE_DATABASE + suffix_of(detail): detail.namespace for detail in databases}
        for lock in sorted(space.root.glob(f"{CACHE_DATABASE}*")):
            if lock.name in namespaces:
                self._clean(evaluator, namespaces[lock.name])
            elif drop_database(space.root, lock.name):
                lock.unlink(missing_ok=True)

    def _clean(self, evaluator: Evaluator, namespace: str) -> None:
        with _locked(evaluator, namespace) as cache:
            cache.evict(lambda state: state.id not in self.ids)
            cache.evict(lambda state: _is_full())
            due = "FROM pg_class WHERE oid = relation AND changes > 50 + reltuples / 10"
            names = cache.connection.rows(f"UPDATE txstore_cached SET changes = 0 {due} RETURNING relation")
            cache.unlock()
            for (name,) in [*names, ["txstore_cached"]]:
                _vacuum(cache, name)


def _vacuum(cache: LockedCache, name: str) -> None:
    cache.connection.run(f"VACUUM (TRUNCATE false) {name}")
    cache.connection.commit(loader.analyze_sql(name))


class ReadCache(msgspec.Struct, array_like=True, tag="read cache"):
    """A task that advances the copies of `tables` towards `ts`, and runs the SELECT `work` if all of them are right for
    `ts`.

    `changes` has each shard's change feeds of these tables, which begin where the `known` intervals end. It returns the
    interval that each copy has reached, and the result if there is one.
    """

    result_type: ClassVar[Any] = tuple[list[Unchanged], GatherResult | None]
    tables: list[TableDef]
    known: list[Unchanged]
    ts: int
    changes: list[msgspec.Raw]
    work: EvaluateGathered | None

    def run(self, evaluator: Evaluator) -> tuple[list[Unchanged], GatherResult | None]:
        by_table = zip(*map(_decode_rows, self.changes), strict=True)
        feeds = [[response.rows[0] for response in shards] for shards in by_table]
        with _locked(evaluator, namespace_of(self.tables[0].name)) as cache:
            reached = [
                self._advance(cache, *arguments) for arguments in zip(self.tables, self.known, feeds, strict=True)
            ]
            result = None
            if self.work is not None and all(since <= self.ts <= until for since, until in reached):
                result = _select(cache, self.work)
                if evaluator.catalog_version != cache.database.entries.version:
                    result = None  # another worker may have replaced a view or a type just before the statement
            return reached, result

    def _advance(self, cache: LockedCache, table: TableDef, known: Unchanged, feeds: list[list[Any]]) -> Unchanged:
        """Applies the changes to one table's copy, and returns the timestamps at which it then equals the table.

        `feeds` has one item for each shard: a page of changes, and the commit timestamp of the next change or 0. A
        change is [commit timestamp, key, row before, row after, bytes].
        """
        state = cache.state(table)
        # The changes are complete only up to where the first shard's page ends.
        until = min([next_ts - 1 if next_ts else self.ts for _, next_ts in feeds])
        # The copy is lost if it lacks earlier changes. It is also given up if a page ends within the very first commit,
        # because copying again is faster than reading such a large transaction.
        if state.pages != COMPLETE or state.changed_ts < known.since or until <= known.until < self.ts:
            return Unchanged()
        if changes := [change for page, _ in feeds for change in page if state.changed_ts < change[0] <= until]:
            # A key may have changed several times. Its first `before` is deleted, and its last `after` is added.
            oldest = {tuple(key): before for _, key, before, _, _ in reversed(changes)}
            newest = {tuple(key): after for _, key, _, after, _ in changes}
            state = state._replace(changed_ts=max([change[0] for change in changes]))
            try:
                cache.write(table, state, list(filter(None, oldest.values())), list(filter(None, newest.values())))
            except BadRequest, ConstraintViolation, NotSupported, TooLarge:  # a stored row may break a rule (loader.py)
                return Unchanged()
        return Unchanged(state.changed_ts, max(state.changed_ts, known.until, until))


def _select(cache: LockedCache, work: EvaluateGathered) -> GatherResult:
    database = cache.database
    database.context = work.gathered.plan.context
    database.entries.search_path = database.context.search_path
    txn = RunTransaction(database, work)
    return Evaluation(txn, _CachedTables(txn, cache), PlainStatement(txn)).run()


class _CachedTables:
    """The `Tables` that are the copies. They have their rows already, and nothing writes them."""

    chunk_rows = CHUNK_ROWS

    def __init__(self, txn: RunTransaction, cache: LockedCache) -> None:
        self._txn = txn
        self._database = txn.database
        self._plan = txn.plan
        self._unlock = cache.unlock
        self._read_before: list[int] = []

    def can_hold(self, entry: TableDef) -> bool:
        # Each copy advances by itself, and a change of one must not act on another.
        return entry.kind != EntryKind.FOREIGN_KEY

    def suit_pipeline(self) -> bool:
        return True

    def row_count(self, at: int) -> int:
        return 0

    def batches(self, at: int) -> Iterator[list[Row]]:
        return iter(())

    def fill(self, program: Program) -> list[Result]:
        """Takes a snapshot of the copies, and then releases the cache's lock. The first SELECT fixes the snapshot."""
        names = ", ".join([stored.table.sql_name for stored in self._plan.tables])
        begin = f"BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; LOCK {names} IN ACCESS SHARE MODE"
        script = f"{begin}; {self._rows_read_sql()}; SET LOCAL lock_timeout = 0"
        connection = self._database.connection
        if self._txn.enter is None:
            results = connection.run(f"{script}; {statement_setup.script(self._txn, program)}")
        else:
            setup = statement_setup.commands(self._txn, program, has_large_tables=True)
            first = [*commands_of(script), *setup, *self._txn.enter]
            first[-1] = first[-1]._replace(flushes=True)  # the lock is released while the statement runs
            connection.send_ahead([*first, *program.commands_ahead(), *self._last_commands()])
            results = connection.fetch(first)
        self._read_before = _numbers(results[0])
        self._unlock()
        return []

    def read_back(self, outcome: GatherResult) -> None:
        read_after = _numbers(self._database.connection.fetch(self._last_commands())[-1])
        outcome.cached_rows_read = [now - earlier for now, earlier in zip(read_after, self._read_before, strict=True)]

    def _last_commands(self) -> tuple[Command, ...]:
        return commands_of(f"{leave_sql(self._database, self._plan.times)}; {self._rows_read_sql()}")

    def _rows_read_sql(self) -> str:
        """Returns the query for how many rows and index entries this backend has read of each table.

        These counters may still include earlier transactions, so only a difference within one has a meaning.
        """
        names = [quote_literal(stored.table.sql_name) for stored in self._plan.tables]
        return "SELECT " + ", ".join([f"pg_catalog.txstore_rows_read({name})" for name in names])

    def add_changes(self, outcome: GatherResult, compare: Compare) -> None:
        raise AssertionError("only a SELECT runs on the copies")

    def roll_back(self, filled: dict[str, int], is_restorable: bool) -> None:
        self._database.roll_back({})

    def find_conflicts(self, outcome: GatherResult, program: Program, filled: dict[str, int]) -> None:
        raise AssertionError("only a SELECT runs on the copies")


def _numbers(result: Result) -> list[int]:
    return [int(text or 0) for text in texts(result)[0]]
