"""Writes the rows of a backup with the values that they had (docs/architecture/features.md#backups).

No CHECK or domain validates them again. Normally no code of users runs either, because the backup has their generated
columns, and their keys in each index that calls a routine. PostgreSQL computes only the keys of other expressions, and
what a backup of version 0.4.0 lacks. The latter may run users' code, which can use no table (client/sandbox.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.worker import with_database
from nodes.sql import versions
from nodes.sql.gather import indexes
from nodes.sql.gather.changes import TableDelta
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.rows import Row, key_of
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.schema import NO_LAYER, TableDef
from txstore.errors import BadRequest
from txstore.protocol.versions import SavedRows


class RestoreRows(msgspec.Struct, array_like=True, tag="restore"):
    """A task that returns the steps which write rows of a backup to their table and its indexes (evaluation.py).

    The statement's only parameter has the encoded `SavedRows`. If the table has hidden keys (loader.py), they begin
    with `seed`.
    """

    result_type: ClassVar[Any] = GatherResult
    context: ReadContext
    gathered: GatherStatement
    seed: bytes

    def run(self, evaluator: Evaluator) -> GatherResult:
        return with_database(evaluator, 0, self._restore, NO_LAYER, self.gathered.plan.context)

    def _restore(self, database: EmbeddedDatabase) -> GatherResult:
        stored = self.gathered.plan.tables[0]
        table = stored.table
        current = database.entries.table(table.name)
        if current is None or (current.id, current.version) != (table.id, table.version):
            return GatherResult(is_stale=True)
        saved = msgspec.msgpack.decode(self.gathered.values[0], type=SavedRows)
        names = positions_of(table, saved.columns)
        rows = self._parse(table, list(names), saved)
        # PostgreSQL is needed only if the backup lacks a column, or lacks keys that must be computed.
        unsaved = [index for index in stored.indexes if index.local_name not in saved.index_keys]
        if len(names) < len(table.visible) or any(map(is_computed, unsaved)):
            completed = _compute(database, current, names, rows, unsaved)
        else:
            completed = with_plain_keys(rows, unsaved)
        deltas = [TableDelta(table, added=[fetched.row for fetched in completed])]
        entries = [fetched.entries(table, unsaved) for fetched in completed]
        for at, index in enumerate(unsaved):
            deltas.append(TableDelta(index, added=[entry for of_row in entries if (entry := of_row[at]) is not None]))
        for index in [index for index in stored.indexes if index not in unsaved]:
            pairs = zip(saved.index_keys[index.local_name], rows, strict=True)
            added = [indexes.entry_with_parts(index, parts, key_of(table, row)) for parts, row in pairs if parts]
            deltas.append(TableDelta(index, added=added))
        return GatherResult(row_count=len(rows), steps=encoded_steps(self.context, deltas))

    def _parse(self, table: TableDef, positions: list[int], saved: SavedRows) -> list[Row]:
        """Returns the saved rows with all columns of the table. Their values go to these `positions`, and the others
        stay None.
        """
        parsers = [versions.parser(table.columns[at].type) for at in positions]
        rows = []
        for number, texts in enumerate(saved.rows):
            row: Row = [None] * len(table.columns)
            for at, parse, text in zip(positions, parsers, texts, strict=True):
                row[at] = None if text is None else parse(text)
            if table.has_hidden_key:
                row[table.primary_key[0]] = loader.hidden_key(self.seed, number)
            rows.append(row)
        return rows


def positions_of(table: TableDef, columns: Sequence[str]) -> dict[int, str]:
    """Maps the positions of these columns in the table to their names. Raises BadRequest if one does not exist."""
    by_name = {table.columns[at].name: at for at in table.visible}
    if missing := set(columns) - by_name.keys():
        raise BadRequest(f'column "{min(missing)}" of relation "{table.local_name}" does not exist', sqlstate="42703")
    return {by_name[name]: name for name in columns}


def is_computed(index: TableDef) -> bool:
    """Returns whether an index has a condition or an expression, which only PostgreSQL can compute."""
    detail = indexes.detail_of(index)
    return bool(detail.condition) or any(key.column < 0 for key in detail.keys)  # an expression has no column


def with_plain_keys(rows: list[Row], index_defs: list[TableDef]) -> list[loader.FetchedRow]:
    """Returns the rows with their keys in indexes that are over plain columns."""
    key_columns = [[key.column for key in indexes.detail_of(index).keys] for index in index_defs]
    return [loader.FetchedRow(row, [[row[at] for at in columns] for columns in key_columns], b"") for row in rows]


def _compute(
    database: EmbeddedDatabase, table: TableDef, names: dict[int, str], rows: list[Row], index_defs: list[TableDef]
) -> list[loader.FetchedRow]:
    """Returns the rows in any order, with their keys, and with the generated columns that are not among the `names`."""
    database.load([table, *loader.named_in(database.entries, table, rows)])
    database.refuse_broken([table])
    loaded = {at: names[at] for at in names if table.columns[at].is_stored or not table.columns[at].is_generated}
    copy, data = loader.copy_in(table, rows, names=loaded)
    begin = f"BEGIN; {loader.GUARD_CODE_SQL}"
    script = [begin, loader.suspend_rules_sql([table]), copy, loader.select_all_sql(table, index_defs)]
    try:
        (result,) = database.connection.run("; ".join(script), [data])
    finally:
        database.vacuum.count_dead_entries(len(table.columns))
        database.roll_back({table.sql_name: len(rows)})
    completed = loader.parse_rows(result, table, index_defs, set())
    if table.has_hidden_key:
        loader.restore_hidden_keys(table, completed, rows, [at for at in table.visible if at not in loaded])
    return completed
