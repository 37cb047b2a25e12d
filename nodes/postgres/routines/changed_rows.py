"""Turns the rows that code has changed between its DDL statements into writes (checkpoints.py).

The run has fired their triggers, and tested their CHECKs. So, as in an undo, PostgreSQL runs no statement on them. The
tasks see the `layer` of the schema changes that are replayed so far, and return None if the table has changed.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from nodes.core.engine import Evaluator
from nodes.postgres import loader
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.temp_files import space
from nodes.postgres.execution.change_limits import encoded_steps
from nodes.postgres.execution.deltas import as_changes, split_deltas
from nodes.postgres.execution.messages import GatherResult
from nodes.postgres.execution.moving import has_stable_texts, parse_texts
from nodes.postgres.execution.scratch_table import ScratchTable, all_checks, is_stale
from nodes.postgres.planning.creation import refuse_other_sessions
from nodes.postgres.planning.permission_checks import refuse_unauthorized
from nodes.postgres.routines.checkpoints import ChangedTable, RowPair
from nodes.postgres.routines.versions import fields_of
from nodes.postgres.worker import with_database
from nodes.sql.gather import changes
from nodes.sql.gather.nested import NestedPlanner
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.rows import Row
from nodes.sql.moving import Matches, RowSearch, matched_rows
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan, IndexedTable
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.schema import CatalogLayer, EntryKind, TableDef
from txstore.errors import BadRequest, NotSupported


class PlanChanges(msgspec.Struct, array_like=True, tag="plan changes"):
    """A task that returns the code's `statement` with a plan that writes only the `changed` table.

    It raises BadRequest unless one of the `roles` may replace all its rows, if that is to happen.
    """

    result_type: ClassVar[Any] = GatherStatement

    statement: GatherStatement
    changed: ChangedTable
    roles: set[int]
    layer: CatalogLayer

    def run(self, evaluator: Evaluator) -> GatherStatement:
        return with_database(evaluator, 0, self._plan, self.layer, self.statement.plan.context)

    def _plan(self, database: EmbeddedDatabase) -> GatherStatement:
        own = self.statement.plan
        table = database.entries.table(self.changed.name)
        if table is None or table.kind != EntryKind.TABLE or _owner_of(database, table) != self.changed.owner:
            raise other_object(self.changed.name)
        refuse_other_sessions([table], own.context)
        is_rewritten = self.changed.is_replaced or table.is_materialized_view
        privileges = ("MAINTAIN",) if table.is_materialized_view else ("TRUNCATE", "DELETE", "UPDATE")
        may_rewrite = _is_owned(database, table, self.roles) or any(
            database.roles.may_write(role, privileges, table, database.entries.database) for role in self.roles
        )
        if table.name.startswith(RESERVED_PREFIX) or (is_rewritten and not may_rewrite):
            raise BadRequest(f"permission denied for table {table.short_name}", sqlstate="42501")
        plan = GatherPlan("", [], times=own.times, context=own.context, runs_code=True)
        planner = NestedPlanner(plan, database.entries, database.entry_of, database.names)
        planner.add_unscanned(table)
        planner.write_to([table])
        return replace(self.statement, plan=replace(planner.plan, written=[0]))


class SearchChanged(msgspec.Struct, array_like=True, tag="search changed"):
    """A task that returns the search for the old rows in the `file` of a table that has hidden keys."""

    result_type: ClassVar[Any] = RowSearch

    context: ReadContext
    stored: IndexedTable
    file: str

    def run(self, _: object = None) -> RowSearch:
        table = self.stored.table
        positions = list(table.loaded_columns)
        wanted = [[old[at] for at in positions] for old, _ in _read(table, self.file) if old is not None]
        return RowSearch(self.context, self.stored, positions, msgspec.msgpack.encode(wanted), len(wanted))


class WriteChanges(msgspec.Struct, array_like=True, tag="write changes"):
    """A task that returns the steps and the checks for the rows in one `file` of the `changed` table.

    The steps for new keys are in its `change_files`, because a later file may still have to delete these keys.
    `matches` are the results of `SearchChanged`, and new hidden keys begin with `seed`.
    """

    result_type: ClassVar[Any] = GatherResult | None

    context: ReadContext
    gathered: GatherStatement
    changed: ChangedTable
    file: str
    roles: set[int]
    matches: list[Matches]
    seed: bytes
    layer: CatalogLayer

    def run(self, evaluator: Evaluator) -> GatherResult | None:
        return with_database(evaluator, 0, self._write, self.layer, self.gathered.plan.context)

    def _write(self, database: EmbeddedDatabase) -> GatherResult | None:
        if is_stale(database, self.gathered):
            return None
        plan = self.gathered.plan
        stored = plan.tables[0]
        scratch = ScratchTable(database, self.gathered)
        table = scratch.table
        pairs = _read(table, self.file)
        if table.has_hidden_key:
            self._give_hidden_keys(table, pairs)
        new_rows = [new for _, new in pairs if new is not None]
        if new_rows and not has_stable_texts(table):
            scratch.inserted(new_rows, list(table.loaded_columns), ())  # it refuses what must not be stored
        removed = scratch.with_keys([old for old, _ in pairs if old is not None], are_removed=True)
        deltas = as_changes(stored, removed, scratch.with_keys(new_rows))
        deltas[table.id].updated_keys = changes.kept_keys(table, [(old, new) for old, new in pairs if old and new])
        if not (table.is_materialized_view or _is_owned(database, table, self.roles)):
            refuse_unauthorized(database, self.roles, deltas[table.id])
        first, last = (encoded_steps(self.context, half, plan.shown_keys) for half in split_deltas(deltas))
        space.write(f"{self.file}.inserted", msgspec.msgpack.encode(GatherResult(steps=last)))
        checks = all_checks(self.context, plan, deltas, spares_orphans=self.changed.is_replaced)
        return GatherResult(steps=first, checks=checks, change_files=[f"{self.file}.inserted"])

    def _give_hidden_keys(self, table: TableDef, pairs: list[tuple[Row | None, Row | None]]) -> None:
        """Gives the old rows the keys of their matches. An updated row keeps its key."""
        (at,) = table.primary_key
        stored_rows = matched_rows(self.matches)
        for number, old in enumerate([old for old, _ in pairs if old is not None]):
            if number not in stored_rows:
                raise other_object(table.name)
            old[at] = stored_rows[number][at]
        for number, (old_row, new) in enumerate(pairs):
            if new is not None:
                new[at] = loader.hidden_key(self.seed, number) if old_row is None else old_row[at]


def other_object(name: str) -> NotSupported:
    return NotSupported(f"code for which {name} is not what its own DDL has made of it: split the code")


def _owner_of(database: EmbeddedDatabase, table: TableDef) -> int:
    return database.roles.effective(table.privileges).owner


def _is_owned(database: EmbeddedDatabase, table: TableDef, roles: set[int]) -> bool:
    return any(database.roles.is_member(role, _owner_of(database, table)) for role in roles)


def _read(table: TableDef, file: str) -> list[tuple[Row | None, Row | None]]:
    """Returns the old and the new row of each change in the file, without their hidden keys."""
    pairs = msgspec.msgpack.decode(space.read(file), type=list[RowPair])
    positions = list(table.visible)
    records = [fields_of(record)[: len(positions)] for pair in pairs for record in pair if record is not None]
    parsed = iter(parse_texts(table, positions, records))
    return [(None if old is None else next(parsed), None if new is None else next(parsed)) for old, new in pairs]
