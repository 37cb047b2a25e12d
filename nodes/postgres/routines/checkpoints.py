"""Turns the log of a run that has changed the schema into the steps that the gateway must take.

A *checkpoint* comes before and after each DDL statement of the code, and at the end (setup/41-replay.sql). It compares
the tables and the sequences with those at the last one. So a *recording* alternates between DDL (replay.py) and
changes of rows, which fit the tables as they are at that point. The rows go to temporary files (changed_rows.py).

    ALTER TABLE t ADD n int;  UPDATE t SET n = random();  ALTER TABLE t ALTER n SET NOT NULL
    replayed                  the rows that have changed  replayed

*Invariant*: after each step, the store has the rows that the run had at that point, as far as it has loaded them.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import cells
from nodes.postgres.client.temp_files import space
from nodes.postgres.execution.external import BATCH_BYTES, BATCH_ROWS
from nodes.postgres.routines.replay import Replayed, ReplayRecorder, command_of
from nodes.postgres.routines.versions import fields_of
from nodes.sql.catalog import name_in_catalog
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import TriggerEvent
from nodes.sql.schema import EntryKind, SequenceState, TableDef

FETCHED_ROWS = 200  # of the log at once

type RowPair = tuple[str | None, str | None]  # the texts of the old and the new record


class _Kind(StrEnum):
    """The kind of an item of the log. Each comment says what its `old` and `new` have."""

    NAME = "name"  # the owner of the relation to which the next items belong; its schema and its name
    CREATED = "created"  # `new` creates that table
    SEQUENCE = "sequence"  # `new` is its state
    REWRITTEN = "rewritten"  # the table has other storage, and all its rows follow
    REPLACED = "replaced"  # all its rows follow
    ROW = "row"  # a RowPair
    DDL = "ddl"  # `new` is the number of its record
    MODES = "modes"  # `new` is a SET CONSTRAINTS


class ChangedTable(msgspec.Struct, array_like=True, tag="rows"):
    """Has the changes of the table with this `name` and `owner`. Each of the `files` has a list of `RowPair`.

    If it `is_replaced`, the table first loses all its rows.
    """

    name: str
    owner: int
    is_replaced: bool = False
    files: list[str] = []


class ChangedSequence(msgspec.Struct, array_like=True, tag="sequence"):
    """Has the new state of the sequence with this `name`. It `is_last` if it has given out `lastval`.

    `former_id` is that of its entry before the run, or 0 for a new one.
    """

    name: str
    former_id: int
    state: SequenceState
    is_last: bool


class ChangedModes(msgspec.Struct, array_like=True, tag="modes"):
    """Has a SET CONSTRAINTS of the code, whose names have their schemas."""

    sql: str


Step = Replayed | ChangedTable | ChangedSequence | ChangedModes


class Recording(msgspec.Struct, array_like=True):
    """Holds the `steps` of a run, whose files are in `directory`. The changes of rows were made as one of the `roles`.

    `events` are the triggers that it has deferred. The gateway fills in the other fields: the `statement` with the
    run's plan, the values that it has `drawn` from sequences, and the `sequence_starts` of those that it has altered.
    """

    steps: list[Step]
    directory: str
    roles: set[int]
    may_be_caught: bool  # the code has an exception handler
    events: list[TriggerEvent] = []
    statement: GatherStatement | None = None
    lock_timeout_ms: int = 0  # that the code has asked for
    drawn: dict[int, tuple[int, bool, int]] = {}
    sequence_starts: list[tuple[TableDef, SequenceState]] = []


class LogReader:
    """Reads the log of a run before its rollback. An existing sequence gets steps only if DDL has altered it."""

    def __init__(self, database: EmbeddedDatabase, recorder: ReplayRecorder, directory: str) -> None:
        self._database = database
        self._recorder = recorder
        self._directory = directory
        self._steps: list[Step] = []
        self._ddl: Replayed | None = None  # the statement that the current checkpoint follows
        self._has_variables = False  # so only the definition of its table can stand for it
        self._name = ""
        self._table: ChangedTable | None = None  # is None while the rows are skipped
        self._pairs: list[RowPair] = []  # for its next file
        self._size = 0
        self._file_count = 0

    def steps(self) -> list[Step]:
        ((last_draw,),) = self._database.connection.rows("SELECT txstore_last_draw()")
        ddl_checkpoint = 0
        for checkpoint, id, kind, old, new in self._items():
            if kind == _Kind.ROW:
                self._add_row(old, new)
                continue
            self._end_file()
            if checkpoint > ddl_checkpoint + 1:
                self._ddl = None
            if kind == _Kind.DDL:
                ddl_checkpoint = checkpoint
                self._add_ddl(int(new or 0))
            elif kind == _Kind.MODES:
                self._steps.append(ChangedModes(new or ""))
            elif kind == _Kind.CREATED and self._ddl is not None and self._has_variables:
                self._steps.append(replace(self._ddl, sql=new or ""))
            elif kind == _Kind.NAME:
                self._begin_relation(int(old or 0), *msgspec.json.decode(new or ""))
            elif kind == _Kind.SEQUENCE:
                self._add_sequence(id, new or "", last_draw)
            elif kind == _Kind.REWRITTEN:
                self._on_rewritten(id)
            elif kind == _Kind.REPLACED:
                self._replace_rows()
        self._end_file()
        return self._steps

    def _items(self) -> Iterator[tuple[int, str, _Kind, str | None, str | None]]:
        connection = self._database.connection
        connection.run("DECLARE txstore_log NO SCROLL CURSOR FOR SELECT * FROM txstore_read_log()")
        while items := cells(connection.run(f"FETCH {FETCHED_ROWS} FROM txstore_log")[0]):
            for item in items:
                checkpoint, id, kind, old, new = [None if cell is None else cell.decode() for cell in item]
                yield int(checkpoint or 0), id or "", _Kind(kind or ""), old, new

    def _add_ddl(self, number: int) -> None:
        self._ddl, self._has_variables = self._recorder.replayed(number) or (None, False)
        if self._ddl is not None and not self._has_variables:
            self._steps.append(self._ddl)

    def _begin_relation(self, owner: int, schema: str, short_name: str) -> None:
        self._name = self._database.entries.namespace + name_in_catalog(EntryKind.TABLE, schema, short_name)
        self._table = ChangedTable(self._name, owner)

    def _add_sequence(self, id: str, record: str, last_draw: str) -> None:
        entry = self._database.entry_of(id)
        if entry is None or id in self._recorder.altered:
            last_value, is_called = fields_of(record)
            state = SequenceState(int(last_value or 0), is_called == "t")
            self._steps.append(ChangedSequence(self._name, entry.id if entry else 0, state, last_value == last_draw))

    def _on_rewritten(self, id: str) -> None:
        """Decides what the rows of a rewritten table must add to the replay of the statement before."""
        recorder = self._recorder
        command = "" if self._ddl is None or id in recorder.refreshed else command_of(self._ddl.sql)
        if command == "alter" and not recorder.refilled.get(id):
            self._table = None  # the replay converts the rows as the run has
        elif command != "truncate":
            self._replace_rows()

    def _replace_rows(self) -> None:
        if self._table is not None:
            self._table.is_replaced = True
            self._steps.append(self._table)

    def _add_row(self, old: str | None, new: str | None) -> None:
        if self._table is not None:
            self._pairs.append((old, new))
            self._size += len(old or "") + len(new or "")
            if len(self._pairs) >= BATCH_ROWS or self._size >= BATCH_BYTES:
                self._end_file()

    def _end_file(self) -> None:
        table = self._table
        if table is None or not self._pairs:
            return
        if not (table.is_replaced or table.files):
            self._steps.append(table)
        self._file_count += 1
        table.files.append(f"{self._directory}/{self._file_count}")
        space.write(table.files[-1], msgspec.msgpack.encode(self._pairs))
        self._pairs = []
        self._size = 0
