"""Keeps copies of tables in one database that all workers of a node share, and runs SELECTs on them.

nodes/gateway/execution/table_cache.py decides what is copied, and reads the rows and their changes. A file lock lets
one worker at a time change the database. A SELECT takes its snapshot under that lock, and then runs without it.

*Invariant*: a copy with a row in `txstore_cached` equals its table at each timestamp from `changed_ts` to `ts`. That
row changes in one transaction with the copy. So every task can be repeated, and the gateway need not be trusted about
it.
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
from nodes.postgres.client.connection import Result, drop_database, quote_literal
from nodes.postgres.client.temp_files import CACHE_DATABASE, space
from nodes.postgres.execution.evaluation import EvaluateGathered, Evaluation, GatherResult
from nodes.postgres.worker import process
from nodes.sql.databases import database_def
from nodes.sql.gather import rows
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.schema import FOREIGN_KEY, ColumnDef, ShardRows, TableDef, quote
from nodes.sql.values import types
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, TooLarge, Unavailable
from txstore.protocol.namespaces import namespace_of
from txstore.protocol.requests import StatementContext

_decode_rows = msgspec.msgpack.Decoder(list[ShardRows]).decode


class CopyState(NamedTuple):
    """Holds a row of `txstore_cached`. `ts` is 0 until the copy is complete."""

    id: int = 0
    version: int = 0
    changed_ts: int = 0
    ts: int = 0
    pages: int = 0


class LockedCache:
    """Gives access to the copies until `unlock`."""

    def __init__(self, database: EmbeddedDatabase, lock: IO[str]) -> None:
        self.database = database
        self.connection = database.connection
        self.unlock = lock.close
        self.connection.send("DELETE FROM txstore_cached WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = relation)")
        found = self.connection.rows(f"SELECT relation, {', '.join(CopyState._fields)} FROM txstore_cached")
        self._states = {name: CopyState(*map(int, numbers)) for name, *numbers in found}
        self.evict(lambda state: not self.is_current(state.id, state.version))

    def is_current(self, id: int, version: int) -> bool:
        return (entry := self.database.entries.by_id.get(id)) is not None and entry.version == version

    def state(self, table: TableDef) -> CopyState:
        return next((each for each in self._states.values() if each[:2] == (table.id, table.version)), CopyState())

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
        script.append(
            f"INSERT INTO txstore_cached AS c VALUES ({quote_literal(table.sql_name)}, {', '.join(map(str, state))}, 0)"
            f" ON CONFLICT (id) DO UPDATE SET (changed_ts, ts, pages) = {state[2:]},"
            f" changes = c.changes + {max(len(deleted), len(added))}"
        )
        self.connection.commit("; ".join(script), copies)


@contextmanager
def _locked(evaluator: Evaluator, namespace: str) -> Iterator[LockedCache]:
    """Raises Unavailable if the database is gone."""
    databases = process.read_catalogs(evaluator, 0).databases
    if (entry := next((each for each in databases if database_def(each).namespace == namespace), None)) is None:
        raise Unavailable("the database was dropped; nothing happened")
    with (space.root / (CACHE_DATABASE + suffix_of(database_def(entry)))).open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with process.in_cache(evaluator, StatementContext(database=entry.short_name, namespace=namespace)) as database:
            yield LockedCache(database, lock)


def _delete_by_key_sql(table: TableDef, deleted: list[Row]) -> str:
    arrays = [_unnest(table.columns[at], [row[at] for row in deleted]) for at in table.primary_key]
    key = ", ".join([quote(table.columns[at].name) for at in table.primary_key])
    return f"DELETE FROM {table.sql_name} WHERE ({key}) IN (SELECT {', '.join(arrays)})"


def _delete_by_values_sql(table: TableDef, deleted: list[Row]) -> str:
    """The copy lacks the hidden keys, so this scans it for as many equal rows. It fails unless it finds them all."""
    name = table.sql_name
    records = ", ".join([quote_literal(_record(table, row)) for row in deleted])
    wanted = f"SELECT r::{name}::text AS r, count(*) FROM unnest(ARRAY[{records}]) AS r GROUP BY 1"
    found = (
        f"SELECT unnest((array_agg(t.ctid))[:w.count]) FROM {name} AS t JOIN ({wanted}) AS w ON w.r = ROW(t.*)::text"
    )
    delete = f"DELETE FROM {name} WHERE ctid = ANY(ARRAY({found} GROUP BY w.r, w.count)) RETURNING 1"
    return f"WITH gone AS ({delete}) SELECT 1 / (count(*) = {len(deleted)})::int FROM gone"


def _record(table: TableDef, row: Row) -> str:
    """Returns the row as the text of a composite value."""
    texts = [None if row[at] is None else types.printer(table.columns[at].type)(row[at]) for at in table.visible]
    return "(" + ",".join(["" if each is None else quote(each.replace("\\", "\\\\")) for each in texts]) + ")"


def _unnest(column: ColumnDef, values: list[Any]) -> str:
    return f"unnest(ARRAY[{', '.join(map(quote_literal, map(types.printer(column.type), values)))}]::{column.type}[])"


def _is_full() -> bool:
    return space.cache_bytes() > space.constants.table_cache_bytes or space.is_disk_low()


class FillCopy(msgspec.Struct, array_like=True, tag="fill copy"):
    """Adds the page with this `number` of the table's rows at `ts`. Raises a StoreError if the copy cannot be made."""

    result_type: ClassVar[Any] = None
    table: TableDef
    ts: int
    number: int
    packed: PackedRows
    is_last: bool

    def run(self, evaluator: Evaluator) -> None:
        table = self.table
        added = rows.unpack(self.table, self.packed)
        before = CopyState(table.id, table.version, self.ts, 0, self.number)
        after = before._replace(ts=self.ts if self.is_last else 0, pages=self.number + 1)
        with _locked(evaluator, namespace_of(table.name)) as cache:
            state = cache.state(table)
            if not cache.is_current(table.id, table.version) or (self.number and state not in (before, after)):
                raise Unavailable("the table has changed, or PostgreSQL was restarted")
            if not self.number:
                cache.evict(lambda each: each.id == table.id)
                cache.database.load([cache.database.entries.by_id[table.id]])
            if cache.state(table) != after:
                cache.write(table, after, [], added)
            if _is_full():
                raise TooLarge("the copies exceed table_cache_bytes, or the disk is almost full")
            cache.unlock()
            if self.is_last:
                _vacuum(cache, table.sql_name)


class CleanCache(msgspec.Struct, array_like=True, tag="clean cache"):
    """Evicts all copies but those with these `ids`, and vacuums the ones that have changed much."""

    result_type: ClassVar[Any] = None
    ids: list[int]

    def run(self, evaluator: Evaluator) -> None:
        databases = map(database_def, process.read_catalogs(evaluator, 0).databases)
        namespaces = {CACHE_DATABASE + suffix_of(each): each.namespace for each in databases}
        for lock in sorted(space.root.glob(f"{CACHE_DATABASE}*")):
            if lock.name in namespaces:
                self._clean(evaluator, namespaces[lock.name])
            elif drop_database(space.root, lock.name):
                lock.unlink(missing_ok=True)

    def _clean(self, evaluator: Evaluator, namespace: str) -> None:
        with _locked(evaluator, namespace) as cache:
            cache.evict(lambda each: each.id not in self.ids)
            cache.evict(lambda each: _is_full())
            due = "FROM pg_class WHERE oid = relation AND changes > 50 + reltuples / 10"
            names = cache.connection.rows(f"UPDATE txstore_cached SET changes = 0 {due} RETURNING relation")
            cache.unlock()
            for (name,) in [*names, ["txstore_cached"]]:
                _vacuum(cache, name)


def _vacuum(cache: LockedCache, name: str) -> None:
    cache.connection.run(f"VACUUM (TRUNCATE false) {name}")
    cache.connection.commit(f"ANALYZE {name}")


class ReadCache(msgspec.Struct, array_like=True, tag="read cache"):
    """Advances the copies of `tables` towards `ts`, and runs the SELECT `work` if all of them are right for `ts`.

    `changes` has each shard's feeds of these tables, which begin at the timestamps `since`. Returns the timestamp that
    each copy has reached, or 0 if it is lost, and the result if there is one."""

    result_type: ClassVar[Any] = tuple[list[int], GatherResult | None]
    tables: list[TableDef]
    since: list[int]
    ts: int
    changes: list[msgspec.Raw]
    work: EvaluateGathered | None

    def run(self, evaluator: Evaluator) -> tuple[list[int], GatherResult | None]:
        feeds = [[each.rows[0] for each in shards] for shards in zip(*map(_decode_rows, self.changes), strict=True)]
        with _locked(evaluator, namespace_of(self.tables[0].name)) as cache:
            states = [self._advance(cache, *each) for each in zip(self.tables, self.since, feeds, strict=True)]
            found = None
            if self.work is not None and all(each.changed_ts <= self.ts <= each.ts for each in states):
                found = _CachedEvaluation(cache, self.work).run()
                if evaluator.catalog_version != cache.database.entries.version:
                    found = None  # another worker may have replaced a view or a type just before the statement
            return [each.ts for each in states], found

    def _advance(self, cache: LockedCache, table: TableDef, since: int, feeds: list[list[Any]]) -> CopyState:
        state = cache.state(table)
        until = min([next_ts - 1 if next_ts else self.ts for _, next_ts in feeds])
        if state.ts < since or until <= since < self.ts:  # copying again is faster than reading a large transaction
            return CopyState()
        if state.ts >= until:
            return state
        changes = [each for page, _ in feeds for each in page if state.ts < each[0] <= until]
        oldest = {tuple(key): before for _, key, before, _, _ in reversed(changes)}
        newest = {tuple(key): after for _, key, _, after, _ in changes}
        state = state._replace(changed_ts=max([state.changed_ts, *(each[0] for each in changes)]), ts=until)
        try:
            cache.write(table, state, list(filter(None, oldest.values())), list(filter(None, newest.values())))
        except (BadRequest, ConstraintViolation, NotSupported, TooLarge):  # a stored row may break a rule (loader.py)
            return CopyState()
        return state


class _CachedEvaluation(Evaluation):
    def __init__(self, cache: LockedCache, work: EvaluateGathered) -> None:
        super().__init__(cache.database, work)
        cache.database.context = work.gathered.plan.context
        cache.database.entries.search_path = cache.database.context.search_path
        self._unlock = cache.unlock

    def _load(self, entries: list[TableDef]) -> None:
        super()._load([each for each in entries if each.kind != FOREIGN_KEY])  # each copy advances by itself

    def _time_input_sql(self) -> str:
        return ""  # its transaction is read-only

    def _fill(self) -> list[Result]:
        names = ", ".join([each.table.sql_name for each in self._plan.tables])
        begin = f"BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; LOCK {names} IN ACCESS SHARE MODE; SELECT"
        self._database.connection.run(f"{begin}; SET LOCAL lock_timeout = 0; {self._session_sql()}")
        self._unlock()
        return []

    def _roll_back(self, filled: dict[str, int]) -> None:
        self._database.roll_back({})
