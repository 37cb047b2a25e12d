"""Turns the rows of a move's source into writes (txstore/protocol/moved_rows.py).

As in an undo, PostgreSQL runs no statement on these rows, and only holds them with their table's rules suspended. It
computes generated columns and index keys, as the table's owner. It also prints the values again that the store keeps as
texts, because the source may be an older version that prints them differently. Most tables need none of that, so their
rows never enter PostgreSQL.

An updated row gets a new hidden key, if its table has these.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.deltas import as_changes
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.restoring import is_computed, positions_of, with_plain_keys
from nodes.postgres.execution.scratch_table import ScratchTable, is_stale
from nodes.postgres.loader import FetchedRow
from nodes.postgres.worker import with_database
from nodes.sql.gather import rows
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.moving import Matches, RowSearch, matched_rows
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.schema import NO_LAYER, CatalogLayer, TableDef
from nodes.sql.values import types
from txstore.errors import BadRequest, ExpectationFailed, NotSupported
from txstore.protocol.moved_rows import AddedRows, RemovedRows, Texts

# All versions of PostgreSQL print these types alike.
_SCALARS_WITH_STABLE_TEXTS = (*types.NATIVE.values(), *types.JSONS)
_STABLE_TEXTS = frozenset([*_SCALARS_WITH_STABLE_TEXTS, *[f"{name}[]" for name in _SCALARS_WITH_STABLE_TEXTS]])


class DescribeRemoved(msgspec.Struct, array_like=True, tag="describe removed"):
    """A task that returns the search for the removed rows of a MOVE_ROWS.

    Like the other tasks here, it returns None if the table has changed since the statement was planned.
    """

    result_type: ClassVar[Any] = RowSearch | None

    context: ReadContext
    gathered: GatherStatement

    def run(self, evaluator: Evaluator) -> RowSearch | None:
        return with_database(evaluator, 0, self._describe, NO_LAYER, self.gathered.plan.context)

    def _describe(self, database: EmbeddedDatabase) -> RowSearch | None:
        if is_stale(database, self.gathered):
            return None
        stored = self.gathered.plan.tables[0]
        removed = msgspec.msgpack.decode(self.gathered.values[0], type=RemovedRows)
        positions = list(positions_of(stored.table, removed.columns))
        wanted = parse_texts(stored.table, positions, removed.rows)
        # PostgreSQL takes only whole rows. If it printed a key differently, the statement would fail to find the row.
        if not removed.has_key and not has_stable_texts(stored.table):
            wanted = [fetched.row for fetched in ScratchTable(database, self.gathered).inserted(wanted, positions, ())]
        encoded = msgspec.msgpack.encode([[row[at] for at in positions] for row in wanted])
        return RowSearch(self.context, stored, positions, encoded, len(wanted))


class MoveRows(msgspec.Struct, array_like=True, tag="move rows"):
    """A task that returns the steps of a MOVE_ROWS, from the `matches` of its search. Hidden keys begin with `seed`."""

    result_type: ClassVar[Any] = GatherResult | None

    context: ReadContext
    gathered: GatherStatement
    matches: list[Matches]
    seed: bytes

    def run(self, evaluator: Evaluator) -> GatherResult | None:
        return with_database(evaluator, 0, self._move, NO_LAYER, self.gathered.plan.context)

    def _move(self, database: EmbeddedDatabase) -> GatherResult | None:
        if is_stale(database, self.gathered):
            return None
        old_rows = matched_rows(self.matches)
        self._refuse_missing(old_rows)
        removed = removed_with_keys(database, self.gathered, list(old_rows.values()))
        added = self._added(database, old_rows)
        stored = self.gathered.plan.tables[0]
        deltas = as_changes(stored, removed, added)
        # A batch has only the net change of each key, which counts as an update if the key stays.
        old_keys = {rows.key_of(stored.table, old.row) for old in removed}
        deltas[stored.table.id].updated_keys = old_keys & {rows.key_of(stored.table, new.row) for new in added}
        # Showing a duplicate's key costs time, and the mover splits a refused batch until one row is left.
        shown_keys = list(deltas) if len(added) == 1 else []
        steps = encoded_steps(self.context, list(deltas.values()), shown_keys)
        return GatherResult(row_count=max(len(removed), len(added)), steps=steps)

    def _refuse_missing(self, old_rows: dict[int, Row]) -> None:
        """Raises ExpectationFailed if the search has not found one of the removed rows."""
        if not self.gathered.values[0]:
            return
        removed = msgspec.msgpack.decode(self.gathered.values[0], type=RemovedRows)
        for number, texts in enumerate(removed.rows):
            if number in old_rows:
                continue
            if not removed.has_key:  # its values may be confidential
                raise ExpectationFailed("no row has the values of one that was changed")
            raise ExpectationFailed(f"no row has the key ({', '.join(removed.columns)})=({', '.join(map(str, texts))})")

    def _added(self, database: EmbeddedDatabase, old_rows: dict[int, Row]) -> list[FetchedRow]:
        """Returns the added rows in any order, as an INSERT would store them, and with their keys in all indexes."""
        stored = self.gathered.plan.tables[0]
        table = stored.table
        added = msgspec.msgpack.decode(self.gathered.values[1], type=AddedRows)
        positions = list(positions_of(table, added.columns))
        if set(positions) != {at for at in table.visible if not table.columns[at].is_generated}:
            raise BadRequest(f'the table "{table.local_name}" has other columns than its source', sqlstate="42703")
        new_rows = parse_texts(table, positions, added.rows)
        for kept in added.kept:
            for at in [positions[place] for place in kept.columns]:
                new_rows[kept.added][at] = old_rows[kept.removed][at]
        is_complete = len(positions) == len(table.visible) and has_stable_texts(table)
        if new_rows and (not is_complete or any(map(is_computed, stored.indexes))):
            completed = ScratchTable(database, self.gathered).inserted(new_rows, positions, stored.indexes)
        else:
            completed = with_plain_keys(new_rows, stored.indexes)
        if table.has_hidden_key:
            loader.assign_hidden_keys(table, completed, self.seed)
        return completed


class ClearRows(msgspec.Struct, array_like=True, tag="clear rows"):
    """A task that returns the steps which delete the `present` rows, and their entries in all indexes."""

    result_type: ClassVar[Any] = GatherResult | None

    context: ReadContext
    gathered: GatherStatement
    present: PackedRows
    layer: CatalogLayer = NO_LAYER

    def run(self, evaluator: Evaluator) -> GatherResult | None:
        return with_database(evaluator, 0, self._clear, self.layer, self.gathered.plan.context)

    def _clear(self, database: EmbeddedDatabase) -> GatherResult | None:
        if is_stale(database, self.gathered):
            return None
        stored = self.gathered.plan.tables[0]
        removed = removed_with_keys(database, self.gathered, rows.unpack(stored.table, self.present))
        deltas = as_changes(stored, removed, [])
        return GatherResult(row_count=len(removed), steps=encoded_steps(self.context, list(deltas.values())))


def has_stable_texts(table: TableDef) -> bool:
    return all(table.columns[at].type in _STABLE_TEXTS for at in table.visible)


def removed_with_keys(
    database: EmbeddedDatabase, gathered: GatherStatement, stored_rows: list[Row]
) -> list[FetchedRow]:
    """Works like `ScratchTable.with_keys` for removed rows, but loads the table's definition only if that is needed."""
    index_defs = gathered.plan.tables[0].indexes
    if stored_rows and any(map(is_computed, index_defs)):
        return ScratchTable(database, gathered).with_keys(stored_rows, are_removed=True)
    return with_plain_keys(stored_rows, index_defs)


def parse_texts(table: TableDef, positions: list[int], source_rows: Sequence[Texts]) -> list[Row]:
    """Returns the rows in the engine's form. Their values go to these `positions`, and the other columns are None.

    Raises NotSupported for a value that the store cannot hold.
    """
    parsed: list[Row] = [[None] * len(table.columns) for _ in source_rows]
    for at, texts in zip(positions, zip(*source_rows, strict=True), strict=bool(source_rows)):
        parse = types.parser(table.columns[at].type)
        try:
            for row, text in zip(parsed, texts, strict=True):
                if text is not None:
                    row[at] = parse(text)
        except NotSupported as error:
            name = table.columns[at].name
            raise NotSupported(f'{error.info.message}, in the column "{name}"', detail={"column": name}) from None
    return parsed
