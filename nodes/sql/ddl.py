"""Plans CREATE TABLE, ALTER TABLE ADD COLUMN and DROP TABLE (docs/architecture/8-sql.md).

Every user shard gets the change under the table's X lock. Then `s0` gets it (attempt.py), in one fragment with the new
catalog row, under the catalog table's X lock. `s0` compares the catalog version that the plan was made for, so schema
changes happen one at a time, and the later of two concurrent ones is planned again.
A statement with nothing to do (IF EXISTS, IF NOT EXISTS) only asks `s0` whether that version is still current.

*Left out*: every other ALTER, DROP of several tables, CASCADE.
"""

from __future__ import annotations

import math

import msgspec
from sqlglot import exp

from nodes.errors import BadRequest, NotSupported
from nodes.requests import Column, Params, Value
from nodes.sql.binding import Arguments
from nodes.sql.bound import Bound, Merge
from nodes.sql.definitions import Definition
from nodes.sql.doubles import double_to_text
from nodes.sql.expressions import only
from nodes.sql.parse import Parsed
from nodes.sql.schema import (
    BIGINT,
    CATALOG_TABLE,
    TEXT,
    AddColumns,
    ColumnDef,
    CreateTable,
    Ddl,
    DropTable,
    Fragment,
    Lock,
    TableDef,
)

MAX_DEFINITION_BYTES = 128 << 10
"""Every node keeps all definitions in memory, and SQLite rereads a shard's whole schema after each change."""

SYSTEM_TABLE = TableDef(
    id=CATALOG_TABLE,
    name="txstore_tables",
    version=1,
    shape=1,
    columns=(
        ColumnDef("name", TEXT, not_null=True),
        ColumnDef("id", BIGINT, not_null=True),
        ColumnDef("version", BIGINT, not_null=True),
        ColumnDef("definition", TEXT, not_null=True),
    ),
    primary_key=(0,),
    shard_by=(0,),
)


class DdlPlan:
    """`planned` is the catalog version that the plan was made for. `table` is the altered or dropped table, or None for
    a new one. `ddl` is None if there is nothing to do."""

    kind = "ddl"
    reads_only = False
    columns: tuple[Column, ...] = ()

    def __init__(self, planned: int, name: str, ddl: Ddl | None, table: TableDef | None = None) -> None:
        self.planned = planned
        self.name = name
        self.ddl = ddl
        self.table = table
        self.arguments = Arguments([], None)

    def bind(self, statement_number: int, params: Params, shards: int, expect_rows: int = -1, now: int = 0) -> Bound:
        self.arguments.values(params, now)
        catalog_lock = [Lock(CATALOG_TABLE, b"", "X")]
        if self.ddl is None:
            fragments = {0: Fragment(statement_number, "", [], [], catalog_lock, writes=True, catalog=self.planned)}
            return Bound("ddl", fragments, Merge(), (), -1)
        ddl = _dated(self.ddl, now)
        sql, values = _catalog_change(ddl, self.name)
        known = [] if self.table is None else [(self.table.id, self.table.version)]
        tables = [(SYSTEM_TABLE.id, SYSTEM_TABLE.version), *known]
        fragment = Fragment(
            statement_number, sql, values, tables, catalog_lock, True, ddl=ddl, catalog=self.planned, expect_rows=1
        )
        fragments = {0: fragment}
        lock = Lock(ddl.table_id if isinstance(ddl, DropTable) else ddl.table.id, b"", "X")
        for shard in range(1, shards + 1):
            fragments[shard] = Fragment(statement_number, "", [], known, [lock], writes=True, ddl=ddl)
        return Bound("ddl", fragments, Merge(), (), -1)


def _dated(ddl: Ddl, now: int) -> Ddl:
    """Gives existing rows the statement's time in each added column whose default is `now()`."""
    if not isinstance(ddl, AddColumns) or not any(column.default_is_now for column in ddl.table.columns[-ddl.added :]):
        return ddl
    columns = list(ddl.table.columns)
    for place in range(len(columns) - ddl.added, len(columns)):
        if columns[place].default_is_now:
            columns[place] = msgspec.structs.replace(columns[place], default=now)
    return AddColumns(msgspec.structs.replace(ddl.table, columns=tuple(columns)), ddl.added)


def _catalog_change(ddl: Ddl, name: str) -> tuple[str, list[Value]]:
    """Returns the SQL and parameters that change the table's row in the catalog."""
    physical = SYSTEM_TABLE.physical
    if isinstance(ddl, DropTable):
        return f"DELETE FROM {physical} WHERE name = ?1", [name]
    definition = msgspec.json.encode(_legible(ddl.table)).decode()
    if isinstance(ddl, CreateTable):
        sql = f"INSERT INTO {physical} (name, id, version, definition) VALUES (?1, ?2, ?3, ?4)"
        return sql, [name, ddl.table.id, ddl.version, definition]
    return f"UPDATE {physical} SET version = ?2, definition = ?3 WHERE name = ?1", [name, ddl.version, definition]


def _legible(table: TableDef) -> TableDef:
    """Replaces infinite defaults with text, because JSON has no infinite numbers."""
    columns = [
        msgspec.structs.replace(column, default=double_to_text(column.default)) if _is_infinite(column) else column
        for column in table.columns
    ]
    return msgspec.structs.replace(table, columns=tuple(columns))


def _is_infinite(column: ColumnDef) -> bool:
    return isinstance(column.default, float) and math.isinf(column.default)


def plan_create(parsed: Parsed, node: exp.Create, name: str, planned: int) -> DdlPlan:
    """Plans a new table, whose id is its first version. `node.this` lists the columns and constraints."""
    only(node, "this", "kind", "exists")
    if not isinstance(node.this, exp.Schema):
        raise NotSupported("CREATE TABLE without a list of columns")
    only(node.this, "this", "expressions")
    definition = Definition(parsed, name)
    for part in node.this.expressions:
        if isinstance(part, exp.ColumnDef):
            definition.column(part)
        else:
            definition.constraint(part, "")
    if not definition.primary_key:
        raise NotSupported("a table without PRIMARY KEY")
    key = definition.key_positions(definition.primary_key, "primary key")
    for position in key:
        column = definition.columns[position]
        definition.columns[position] = msgspec.structs.replace(column, not_null=True)
    shard_by = key[:1]
    if parsed.shard_by is not None:
        shard_by = definition.key_positions(parsed.shard_by, "SHARD BY")
        if not set(shard_by) <= set(key):
            raise BadRequest("SHARD BY takes columns of the primary key", sqlstate="42P16")
    version = planned + 1
    table = TableDef(version, name, version, 1, tuple(definition.columns), key, shard_by)
    table = msgspec.structs.replace(table, checks=definition.check_definitions(table))
    return DdlPlan(planned, name, CreateTable(_bounded(table)))


def plan_alter(parsed: Parsed, node: exp.Alter, table: TableDef, planned: int) -> DdlPlan:
    """Plans one or more ADD COLUMN actions."""
    only(node, "this", "kind", "exists", "actions")
    taken = [check.name for check in table.checks] + [f"{table.name}_pkey"]
    definition = Definition(parsed, table.name, table.columns, taken)
    definition.primary_key = [table.columns[i].name for i in table.primary_key]
    for action in node.args["actions"]:
        if not isinstance(action, exp.ColumnDef):
            raise NotSupported("ALTER TABLE with anything but ADD COLUMN")
        known = [column.name for column in definition.columns]
        if not action.args.get("exists") or definition.scope.fold(action.this) not in known:
            definition.column(action)
    added = len(definition.columns) - len(table.columns)
    if not added:
        return DdlPlan(planned, table.name, None)
    changed = msgspec.structs.replace(table, version=planned + 1, columns=tuple(definition.columns))
    checks = (*table.checks, *definition.check_definitions(changed))
    checks = tuple(sorted(checks, key=lambda check: check.name.encode()))
    changed = _bounded(msgspec.structs.replace(changed, checks=checks))
    return DdlPlan(planned, table.name, AddColumns(changed, added), table)


def _bounded(table: TableDef) -> TableDef:
    if len(msgspec.msgpack.encode(table)) > MAX_DEFINITION_BYTES:
        raise NotSupported(f"a table whose definition has over {MAX_DEFINITION_BYTES} bytes (names, defaults, CHECKs)")
    return table


def plan_drop(node: exp.Drop, table: TableDef | None, name: str, planned: int) -> DdlPlan:
    """`table` is None if DROP TABLE IF EXISTS names a missing table."""
    only(node, "tables", "kind", "exists", "restrict")
    ddl = None if table is None else DropTable(table.id, planned + 1)
    return DdlPlan(planned, name, ddl, table)
