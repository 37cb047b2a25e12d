"""Evaluates a statement whose rows or changes do not fit in memory (docs/architecture/8-sql.md).

It works like evaluation.py, but batch by batch. The rows come from temporary files, and the changes go to such files.
A cursor that was opened before the statement still shows the old rows, in the order in which they were loaded.

*Invariant*: an insertion comes after the deletion of its key, even if the two are in different batches.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import Result, quote_literal
from nodes.postgres.client.temp_files import space
from nodes.postgres.execution.evaluation import EvaluateGathered, Evaluation, GatherResult, encoded_steps
from nodes.postgres.session.context import leave
from nodes.postgres.worker import with_database
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import Deltas, TableDelta
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import Row
from nodes.sql.plan import IndexedTable

# of changed rows
BATCH_ROWS = 5_000
BATCH_BYTES = 4 << 20
SMALL_FILES = 8  # a table with more files gets only its B-trees, because other indexes take long to build
_SECRET = f"c{secrets.token_hex(12)}_"  # begins the names of the cursors, so that the code of users cannot move them
_SIZES = "SELECT t.ctid, octet_length(ROW(t.*)::text) FROM {} AS t"


class EvaluateExternal(msgspec.Struct, array_like=True, tag="external"):
    """`files` has the names of each table's further rows. The changes are written to `directory`."""

    result_type: ClassVar[Any] = GatherResult
    work: EvaluateGathered
    files: list[list[str]]
    directory: str

    def run(self, evaluator: Evaluator) -> GatherResult:
        return with_database(
            evaluator,
            self.work.catalog_ts,
            lambda database: ExternalEvaluation(database, self).run(),
            self.work.layer,
            self.work.gathered.plan.context,
        )


class ChosenRows(msgspec.Struct, array_like=True):
    """Holds rows that SKIP LOCKED has chosen, and the read that locks them."""

    read: ReadPlan
    packed: bytes


class ExternalEvaluation(Evaluation):
    chunk_rows = 8  # libpq holds this many rows of the result, however wide they are

    def __init__(self, database: EmbeddedDatabase, task: EvaluateExternal) -> None:
        super().__init__(database, task.work)
        self._task = task
        self._connection = database.connection
        self._batch_count = self._changed_rows = 0
        self._insertions: list[str] = []

    def _batches(self, at: int) -> Iterator[list[Row]]:
        """Dependent rows come in memory, and take the place of their copies in the files."""
        yield from super()._batches(at)
        table = self._plan.tables[at].table
        known = {rows.key_of(table, row) for row in self._rows[at]}
        for name in self._task.files[at]:
            batch = rows.unpack(table, msgspec.msgpack.decode(space.read(name)))
            if batch := [row for row in batch if rows.key_of(table, row) not in known] if known else batch:
                yield batch

    def _try_to_fill(self, suspends: bool) -> list[Result]:
        """Always suspends the rules, because building an index afterwards is faster. A table that the transaction has
        truncated needs no WAL, and the rollback deletes its files."""
        plan = self._plan
        tables = [each.table for each in self._plan.tables]
        script = [self._begin_sql(), "SET LOCAL synchronize_seqscans = off", "CALL txstore_mute(NULL, false)"]
        script += [loader.as_table(each, f"TRUNCATE {each.sql_name} CASCADE") for each in tables]
        script.append(loader.suspend_rules_sql(tables))
        skipped = ["'{}'"]
        for at, table in enumerate(tables):
            name = quote_literal(table.sql_name)
            loaded = plan.projections.get(at, table.visible)
            numbers = [number for number, column in enumerate(table.visible, 1) if column in loaded]
            if at not in plan.written:
                script.append(f"CALL txstore_allow_nulls({name}, ARRAY{numbers}::int2[])")
                is_small = len(self._task.files[at]) <= SMALL_FILES
                skipped.append(f"txstore_other_indexes({name}, ARRAY{numbers}::int2[], {is_small})")
            script += [loader.copy_in(table, [])[0], f"ANALYZE {table.sql_name}"]
        script.append(self._resume_sql(" || ".join(skipped)))
        for at, each in enumerate(self._written):
            script.append(f"DECLARE {_SECRET}old_ctids{at} NO SCROLL CURSOR FOR SELECT ctid FROM {each.table.sql_name}")
            script.append(
                f"DECLARE {_SECRET}old_rows{at} NO SCROLL CURSOR FOR {loader.select_all_sql(each.table, each.indexes)}"
            )
        for scan in plan.skip_locked_scans:
            query = f"SELECT ctid FROM {tables[scan.table].sql_name}"
            script.append(f"DECLARE {_SECRET}peeked{scan.table} NO SCROLL CURSOR FOR {query}")
        self._connection.run("; ".join([*script, self._session_sql()]), list(map(self._copy_data, range(len(tables)))))
        return []

    def _copy_data(self, at: int) -> Iterator[bytes]:
        return (loader.copy_in(self._plan.tables[at].table, batch)[1] for batch in self._batches(at))

    def _roll_back(self, filled: dict[str, int]) -> None:
        self._database.roll_back(dict.fromkeys(filled, self._added))  # this also clears their statistics
        self._database.roll_back()

    def _find_conflicts(self, found: GatherResult, filled: dict[str, int]) -> None:
        found.needed_tables = {each.table.id for each in self._written}

    def _unlocked(self) -> list[Result]:
        return []

    def _add_locked(self, found: GatherResult, free: list[Result]) -> None:
        for scan in self._plan.skip_locked_scans:
            leave(self._database, self._plan.times)  # the client's search path may find another table
            table = self._plan.tables[scan.table].table
            for batch in self._batches(scan.table):
                ctids = [
                    ctid for (ctid,) in self._connection.rows(f"FETCH {len(batch)} FROM {_SECRET}peeked{scan.table}")
                ]
                query = f"SELECT ctid FROM {table.sql_name} WHERE ctid = ANY({_array(ctids)}) AND xmax = '0'"
                untouched = {ctid for (ctid,) in self._connection.rows(f"SET LOCAL enable_seqscan = off; {query}")}
                chosen = [row for row, ctid in zip(batch, ctids, strict=True) if ctid not in untouched]
                for part in [chosen[at : at + BATCH_ROWS] for at in range(0, len(chosen), BATCH_ROWS)]:
                    read = self._locking_read(scan, [rows.key_of(table, row) for row in part])
                    found.locked_files.append(f"{self._task.directory}/locked{len(found.locked_files)}")
                    space.write(found.locked_files[-1], msgspec.msgpack.encode(ChosenRows(read, rows.pack(part))))

    def _add_changes(self, found: GatherResult, before: list[Result]) -> None:
        self._connection.run("SET LOCAL enable_seqscan = off; SET LOCAL cursor_tuple_fraction = 1")
        with loader.refusing_virtual_errors([each.table for each in self._written]):
            for number, stored in enumerate(self._written):
                self._connection.run(f"CREATE TABLE {_SECRET}seen{number} (seen tid)")
                for deltas in self._updated_and_deleted(number, stored):
                    self._save(found, deltas)
                for deltas in self._inserted(number, stored):
                    self._save(found, deltas)
        found.change_files += self._insertions

    def _updated_and_deleted(self, number: int, stored: IndexedTable) -> Iterator[Deltas]:
        connection = self._connection
        name = stored.table.sql_name
        for batch in self._batches(self._plan.written[number]):
            old = [ctid for (ctid,) in connection.rows(f"FETCH {len(batch)} FROM {_SECRET}old_ctids{number}")]
            new = connection.rows(f"CALL txstore_newest({quote_literal(name)}, '{' '.join(old)}')")[0][0].split()
            connection.run(f"INSERT INTO {_SECRET}seen{number} SELECT unnest({_array(new)})")
            sizes = dict(connection.rows(f"{_SIZES.format(name)} WHERE ctid = ANY({_array(new)})"))
            for part in _slices([int(sizes.get(ctid, 0)) for ctid in new]):
                if all(ctid in sizes for ctid in old[part]):
                    connection.run(f"MOVE {len(old[part])} FROM {_SECRET}old_rows{number}")
                else:
                    (before,) = connection.run(f"FETCH {len(old[part])} FROM {_SECRET}old_rows{number}")
                    yield self._compare_batch(stored, batch[part], before, new[part])

    def _inserted(self, number: int, stored: IndexedTable) -> Iterator[Deltas]:
        unseen = f"NOT EXISTS (SELECT FROM {_SECRET}seen{number} AS s WHERE s.seen = t.ctid)"
        query = f"{_SIZES.format(stored.table.sql_name)} WHERE {unseen}"
        nothing = self._select(stored, [])
        self._connection.run(
            f"SET LOCAL enable_nestloop = off; DECLARE {_SECRET}new_ctids{number} NO SCROLL CURSOR FOR {query}"
        )
        while sizes := self._connection.rows(f"FETCH {BATCH_ROWS} FROM {_SECRET}new_ctids{number}"):
            for part in _slices([int(size) for _, size in sizes]):
                yield self._compare_batch(stored, [], nothing, [ctid for ctid, _ in sizes[part]])

    def _select(self, stored: IndexedTable, ctids: list[str]) -> Result:
        query = f"{loader.select_all_sql(stored.table, stored.indexes)} WHERE ctid = ANY({_array(ctids)})"
        return self._connection.run(query)[0]

    def _compare_batch(self, stored: IndexedTable, gathered: list[Row], before: Result, ctids: list[str]) -> Deltas:
        self._batch_count += 1
        key_prefix = self._work.seed + self._batch_count.to_bytes(4, "big")
        return self._compare(stored, gathered, before, self._select(stored, ctids), key_prefix)

    def _save(self, found: GatherResult, deltas: Deltas) -> None:
        context = self._work.context
        plan = self._plan
        complete = {each.id: TableDelta(each) for stored in self._written for each in (stored.table, *stored.indexes)}
        complete |= deltas
        self._changed_rows += max(max(len(each.removed), len(each.added)) for each in deltas.values())
        found.dependent_reads += changes.dependent_reads(context, plan, complete)
        if self._changed_rows > BATCH_ROWS:
            found.needed_tables |= {each.table.id for each in found.dependent_reads}
            found.dependent_reads = []
        first, last = (encoded_steps(context, list(each)) for each in zip(*map(_split, deltas.values()), strict=True))
        for names, part, kind in (
            (found.change_files, GatherResult(steps=first, checks=changes.checks(context, plan, complete)), "changed"),
            (self._insertions, GatherResult(steps=last), "inserted"),
        ):
            if part.steps or part.checks:
                names.append(f"{self._task.directory}/{kind}{self._batch_count}")
                space.write(names[-1], msgspec.msgpack.encode(part))


def _split(delta: TableDelta) -> tuple[TableDelta, TableDelta]:
    """Separates the rows with new keys, which a later batch may still have to delete."""
    table = delta.table
    first = TableDelta(delta.table, delta.removed)
    last = TableDelta(delta.table)
    freed = {rows.key_of(table, row) for row in delta.removed}
    for row in delta.added:
        (first if rows.key_of(table, row) in freed else last).added.append(row)
    return first, last


def _slices(sizes: list[int]) -> Iterator[slice]:
    """Cuts rows of these sizes into batches."""
    start = total = 0
    for at, size in enumerate(sizes):
        if at > start and (at - start >= BATCH_ROWS or total + size > BATCH_BYTES):
            yield slice(start, at)
            start = at
            total = 0
        total += size
    yield slice(start, len(sizes))


def _array(ctids: list[str]) -> str:
    return "'{" + ",".join([f'"{ctid}"' for ctid in ctids]) + "}'::tid[]"
