"""Serves an evaluation whose rows or changes do not fit in memory (docs/architecture/sql.md#large-statements).

It works like memory_tables.py, but batch by batch. The rows come from temporary files, and the changes go to such ones.
A cursor that was opened before the statement still shows the old rows, in the order in which they were loaded. So each
loaded row can be paired with its *ctid*, which is the place of a row's version in PostgreSQL's table.

*Invariant*: an insertion comes after the deletion of its key, even if the two are in different batches.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from functools import partial
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import Result
from nodes.postgres.client.prepared import script_of
from nodes.postgres.client.temp_files import space
from nodes.postgres.execution import statement_setup
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.deltas import split_deltas
from nodes.postgres.execution.evaluation import EvaluateGathered, Evaluation
from nodes.postgres.execution.memory_tables import fill_again
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.program import Compare, PlainStatement, Program
from nodes.postgres.execution.transaction import UNLOCKED, UNTOUCHED, RunTransaction
from nodes.postgres.worker import with_database
from nodes.sql.gather import changes, rows
from nodes.sql.gather.changes import Deltas, TableDelta
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.rows import Row
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import TableDef
from txstore.errors import BadRequest, ConstraintViolation, NotSupported, TooLarge
from txstore.protocol.quoting import quote_literal

# These limit a batch of changed rows.
BATCH_ROWS = 5_000
BATCH_BYTES = 4 << 20
SMALL_FILES = 8  # a table with more files gets only its B-trees, because other indexes take long to build
_SECRET = f"c{secrets.token_hex(12)}_"  # begins the names of the cursors, so that the code of users cannot move them
_SIZES = "SELECT t.ctid, octet_length(ROW(t.*)::text) FROM {} AS t"


class EvaluateExternal(msgspec.Struct, array_like=True, tag="external"):
    """A task that works like `EvaluateGathered`, with more rows than its `work` can carry.

    `files` has the names of the temporary files with each table's further rows. The changes are written to files in
    `directory`.
    """

    result_type: ClassVar[Any] = GatherResult
    work: EvaluateGathered
    files: list[list[str]]
    directory: str

    def run(self, evaluator: Evaluator) -> GatherResult:
        work = self.work
        return with_database(evaluator, work.catalog_ts, self._run, work.layer, work.gathered.plan.context)

    def _run(self, database: EmbeddedDatabase) -> GatherResult:
        txn = RunTransaction(database, replace(self.work, plan_id=0))  # only a pipeline gains from a known plan
        return Evaluation(txn, FileTables(txn, self), PlainStatement(txn)).run()


class ChosenRows(msgspec.Struct, array_like=True):
    """Holds rows that SKIP LOCKED has chosen, and the read that locks them."""

    read: ReadPlan
    packed: bytes


class FileTables:
    """The `Tables` whose rows are in the temporary files of a task, and whose changes go to such files."""

    chunk_rows = 8  # libpq holds this many rows of the result, however wide they are

    def __init__(self, txn: RunTransaction, task: EvaluateExternal) -> None:
        self._txn = txn
        self._database = txn.database
        self._work = txn.work
        self._plan = txn.plan
        self._task = task
        self._connection = txn.database.connection
        self._marked_tables = list(dict.fromkeys(txn.work.marked_tables))
        self._batch_count = self._changed_rows = 0
        self._insertions: list[str] = []  # the files with new keys, which follow all others
        self._row_counts = [0] * len(self._txn.rows)  # are known once the tables are filled

    def can_hold(self, entry: TableDef) -> bool:
        return True

    def suit_pipeline(self) -> bool:
        return False

    def batches(self, at: int) -> Iterator[list[Row]]:
        """Yields the rows of one table: first those in memory, and then those of each file. The rows from dependent
        reads are in memory. If a file has such a row too, that copy is skipped.
        """
        if self._txn.rows[at]:
            yield self._txn.rows[at]
        table = self._plan.tables[at].table
        keys_in_memory = {rows.key_of(table, row) for row in self._txn.rows[at]}
        for name in self._task.files[at]:
            batch = rows.unpack(table, msgspec.msgpack.decode(space.read(name)))
            if keys_in_memory:
                batch = [row for row in batch if rows.key_of(table, row) not in keys_in_memory]
            if batch:
                yield batch

    def fill(self, program: Program) -> list[Result]:
        self._txn.has_left = False
        self._database.release_rows()
        try:
            return self._try_to_fill(program)
        except BadRequest, ConstraintViolation, NotSupported, TooLarge:
            if not self._connection.is_open:
                raise
        return fill_again(self._txn, self.batches, partial(self._try_to_fill, program))

    def _try_to_fill(self, program: Program) -> list[Result]:
        """Fills the tables from the files, and opens the cursors that will show their old rows.

        It always suspends the rules, because building an index afterwards is faster. It truncates the tables first,
        because then they need no WAL, and the rollback deletes their files.
        """
        plan = self._plan
        tables = [stored.table for stored in self._plan.tables]
        script = [script_of(program.first_commands())]
        script += ["SET LOCAL synchronize_seqscans = off", "CALL txstore_mute(NULL, false)"]
        script += [loader.as_table(table, f"TRUNCATE {table.sql_name} CASCADE") for table in tables]
        script.append(loader.suspend_rules_sql(tables))
        skipped_indexes = ["'{}'"]
        for at, table in enumerate(tables):
            name = quote_literal(table.sql_name)
            # A table that is only read may lack the columns that the statement does not use, and their indexes.
            if at not in plan.written:
                script.append(f"CALL txstore_allow_nulls({name}, {self._txn.used_columns_sql(at)})")
                skipped_indexes.append(self._txn.unused_indexes_sql(at, len(self._task.files[at]) <= SMALL_FILES))
            script += [loader.copy_in(table, [])[0], loader.analyze_sql(table.sql_name)]
        script.append(self._txn.resume_sql(" || ".join(skipped_indexes)))
        for at, stored in enumerate(self._txn.written):
            script.append(
                f"DECLARE {_SECRET}old_ctids{at} NO SCROLL CURSOR FOR SELECT ctid FROM {stored.table.sql_name}"
            )
            all_rows = loader.select_all_sql(stored.table, stored.indexes)
            script.append(f"DECLARE {_SECRET}old_rows{at} NO SCROLL CURSOR FOR {all_rows}")
        for cursor, positions in (("unlocked", self._txn.skipping_tables), ("marked", self._marked_tables)):
            for at in positions:
                query = f"SELECT ctid FROM {tables[at].sql_name}"
                script.append(f"DECLARE {_SECRET}{cursor}{at} NO SCROLL CURSOR FOR {query}")
        script.append(statement_setup.script(self._txn, program))
        self._connection.run("; ".join(script), list(map(self._copy_data, range(len(tables)))))
        return []

    def _copy_data(self, at: int) -> Iterator[bytes]:
        self._row_counts[at] = 0
        for batch in self.batches(at):
            self._row_counts[at] += len(batch)
            yield loader.copy_in(self._plan.tables[at].table, batch)[1]

    def row_count(self, at: int) -> int:
        return self._row_counts[at]

    def roll_back(self, filled: dict[str, int], is_restorable: bool) -> None:
        self._database.roll_back(dict.fromkeys(filled, self._txn.added))  # this also clears their statistics
        self._database.roll_back()

    def find_conflicts(self, outcome: GatherResult, program: Program, filled: dict[str, int]) -> None:
        """Asks for the whole written tables, instead of the rows that may conflict."""
        outcome.needed_tables = {stored.table.id for stored in self._txn.written}

    def read_back(self, outcome: GatherResult) -> None:
        """Writes the rows that SKIP LOCKED has chosen to files, and those that are locked in the marked tables."""
        directory = self._task.directory
        for scan in self._plan.skip_locked_scans:
            table = self._plan.tables[scan.table].table
            for part in self._with_ctids(scan.table, "unlocked"):
                if chosen := self._without(scan.table, part, UNTOUCHED):
                    read = self._txn.locking_read(scan, [rows.key_of(table, row) for row in chosen])
                    outcome.locked_files.append(f"{directory}/locked{len(outcome.locked_files)}")
                    space.write(outcome.locked_files[-1], msgspec.msgpack.encode(ChosenRows(read, rows.pack(chosen))))
        for at in self._marked_tables:
            outcome.touched[at] = rows.pack([])
            for part in self._with_ctids(at, "marked"):
                if touched := self._without(at, part, UNTOUCHED):
                    held = self._without(at, part, UNLOCKED) if self._txn.may_release_locks else touched
                    locked = GatherResult(touched={at: rows.pack(held)})
                    locked.released = {at: rows.pack(touched)} if len(held) < len(touched) else {}
                    outcome.touched_files.append(f"{directory}/touched{len(outcome.touched_files)}")
                    space.write(outcome.touched_files[-1], msgspec.msgpack.encode(locked))

    def _with_ctids(self, at: int, cursor: str) -> Iterator[dict[str, Row]]:
        """Yields the rows of a table in batches, by the ctids that this cursor shows."""
        for batch in self.batches(at):
            for start in range(0, len(batch), BATCH_ROWS):
                part = batch[start : start + BATCH_ROWS]
                ctids = self._connection.rows(f"FETCH {len(part)} FROM {_SECRET}{cursor}{at}")
                yield {ctid: row for (ctid,), row in zip(ctids, part, strict=True)}

    def _without(self, at: int, by_ctid: dict[str, Row], where: str) -> list[Row]:
        """Returns these rows of a table, without those that are still at their ctids and meet the clause `where`."""
        name = self._plan.tables[at].table.sql_name
        remaining = f"SELECT ctid, xmax FROM {name} WHERE ctid = ANY({_array(list(by_ctid))})"
        query = f"SET LOCAL enable_seqscan = off; SELECT ctid FROM ({remaining}) AS remaining {where}"
        excluded = {ctid for (ctid,) in self._connection.rows(query)}
        return [row for ctid, row in by_ctid.items() if ctid not in excluded]

    def add_changes(self, outcome: GatherResult, compare: Compare) -> None:
        self._connection.run("SET LOCAL enable_seqscan = off; SET LOCAL cursor_tuple_fraction = 1")
        with loader.refusing_virtual_errors([written.table for written in self._txn.written]):
            for number, stored in enumerate(self._txn.written):
                self._connection.run(f"CREATE TABLE {_SECRET}seen{number} (seen tid)")
                for deltas in self._updated_and_deleted(number, stored, compare):
                    self._save(outcome, deltas)
                for deltas in self._inserted(number, stored, compare):
                    self._save(outcome, deltas)
        outcome.change_files += self._insertions

    def _updated_and_deleted(self, number: int, stored: IndexedTable, compare: Compare) -> Iterator[Deltas]:
        """Yields the changes to the old rows of the written table with this `number`, in batches. It notes where their
        newest versions are in a table `seen`, for `_inserted`.
        """
        connection = self._connection
        name = stored.table.sql_name
        for batch in self.batches(self._plan.written[number]):
            old_ctids = [ctid for (ctid,) in connection.rows(f"FETCH {len(batch)} FROM {_SECRET}old_ctids{number}")]
            # For each old ctid, this gives that of the row's newest version.
            new_ctids = connection.rows(f"CALL txstore_newest({quote_literal(name)}, '{' '.join(old_ctids)}')")[0][
                0
            ].split()
            connection.run(f"INSERT INTO {_SECRET}seen{number} SELECT unnest({_array(new_ctids)})")
            sizes = dict(connection.rows(f"{_SIZES.format(name)} WHERE ctid = ANY({_array(new_ctids)})"))
            for part in _slices([int(sizes.get(ctid, 0)) for ctid in new_ctids]):
                # A row that still exists at its old place has not changed.
                old_rows = loader.then_own_role(
                    f"{len(old_ctids[part])} FROM {_SECRET}old_rows{number}", stored.indexes
                )
                if all(ctid in sizes for ctid in old_ctids[part]):
                    connection.run(f"MOVE {old_rows}")
                else:
                    (before,) = connection.run(f"FETCH {old_rows}")
                    yield self._compare_batch(compare, stored, batch[part], before, new_ctids[part])

    def _inserted(self, number: int, stored: IndexedTable, compare: Compare) -> Iterator[Deltas]:
        """Yields the rows that are no version of an old row, in batches."""
        unseen = f"NOT EXISTS (SELECT FROM {_SECRET}seen{number} AS s WHERE s.seen = t.ctid)"
        query = f"{_SIZES.format(stored.table.sql_name)} WHERE {unseen}"
        nothing = self._select(stored, [])
        self._connection.run(
            f"SET LOCAL enable_nestloop = off; DECLARE {_SECRET}new_ctids{number} NO SCROLL CURSOR FOR {query}"
        )
        while sizes := self._connection.rows(f"FETCH {BATCH_ROWS} FROM {_SECRET}new_ctids{number}"):
            for part in _slices([int(size) for _, size in sizes]):
                yield self._compare_batch(compare, stored, [], nothing, [ctid for ctid, _ in sizes[part]])

    def _select(self, stored: IndexedTable, ctids: list[str]) -> Result:
        """Returns the rows at these ctids, with their keys in the table's indexes."""
        query = loader.select_all_sql(stored.table, stored.indexes, f"WHERE ctid = ANY({_array(ctids)})")
        return self._connection.run(query)[0]

    def _compare_batch(
        self, compare: Compare, stored: IndexedTable, gathered: list[Row], before: Result, ctids: list[str]
    ) -> Deltas:
        """Compares the rows `before` with those that are at these `ctids` after the statement."""
        self._batch_count += 1
        key_prefix = self._work.seed + self._batch_count.to_bytes(4, "big")
        return compare(stored, gathered, before, self._select(stored, ctids), key_prefix)

    def _save(self, outcome: GatherResult, deltas: Deltas) -> None:
        """Writes the steps and the checks of one batch to files, and adds its dependent reads to the result. After many
        changes, it asks for the whole tables instead. The gateway then needs only the locks of these reads, which it
        finds in the files.
        """
        context = self._work.context
        plan = self._plan
        complete = {
            entry.id: TableDelta(entry) for stored in self._txn.written for entry in (stored.table, *stored.indexes)
        }
        complete |= deltas
        self._changed_rows += max(max(len(delta.removed), len(delta.added)) for delta in deltas.values())
        dependent_reads = changes.dependent_reads(context, plan, complete)
        checks = changes.checks(context, plan, complete)
        outcome.dependent_reads += dependent_reads
        if self._changed_rows > BATCH_ROWS:
            outcome.needed_tables |= {read.table.id for read in outcome.dependent_reads}
            outcome.dependent_reads = []
        first, last = (encoded_steps(context, half, self._plan.shown_keys) for half in split_deltas(deltas))
        for names, part, kind in (
            (
                outcome.change_files,
                GatherResult(steps=first, dependent_reads=dependent_reads, checks=checks),
                "changed",
            ),
            (self._insertions, GatherResult(steps=last), "inserted"),
        ):
            if part.steps or part.checks or part.dependent_reads:
                names.append(f"{self._task.directory}/{kind}{self._batch_count}")
                space.write(names[-1], msgspec.msgpack.encode(part))


def _slices(sizes: list[int]) -> Iterator[slice]:
    """Cuts rows with these sizes in bytes into batches. A row that exceeds BATCH_BYTES gets a batch of its own."""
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
