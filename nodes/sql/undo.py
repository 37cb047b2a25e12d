"""Reads the rows on which an undo depends, and counts them (docs/architecture/features.md#undo).

These tasks need no PostgreSQL. nodes/postgres/execution/undoing.py has those that do.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, ClassVar, NamedTuple

import msgspec

from nodes.sql import versions
from nodes.sql.gather import read_fragments, reads, rows
from nodes.sql.gather.constraints import ForeignKeySide
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.gather.reads import ReadPlan
from nodes.sql.gather.row_filters import RowFilter, Tuples
from nodes.sql.gather.rows import PackedRows, Row
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import IndexedTable
from nodes.sql.schema import TableDef
from txstore.errors import BadRequest
from txstore.protocol.undo import ChangedRows, Findings, KeyColumns, KeyKind, RowChange, ValueCount


class Change(NamedTuple):
    """A `RowChange` in the engine's form, with all columns of the table. `key` is the row's primary key."""

    key: tuple[Any, ...]
    before: Row | None
    after: Row | None
    is_update: bool


def parameter_of(gathered: GatherStatement) -> ChangedRows:
    """Decodes the parameter of JUDGE_UNDO or UNDO_ROWS. Raises BadRequest if it is for another table of that name."""
    table = gathered.plan.tables[0].table
    changed = msgspec.msgpack.decode(gathered.values[0], type=ChangedRows)
    if changed.table != table.id:
        raise BadRequest(f"the table {table.local_name} was replaced or rewritten meanwhile", sqlstate="55000")
    return changed


def changes_of(table: TableDef, changed: ChangedRows) -> list[Change]:
    """Returns the changes in the engine's form. The columns that they lack have their missing values."""
    # A column may have been dropped since the client has read the definition.
    parsers = {at: versions.parser(table.columns[at].type) for at in table.visible}
    blank = [None if column.is_hidden else column.missing_value for column in table.columns]

    def parse(change: RowChange, texts: list[str | None] | None) -> Row | None:
        if texts is None:
            return None
        row = list(blank)
        for at, text in enumerate(texts) if change.is_complete else zip(changed.positions, texts, strict=True):
            if at in parsers:
                row[at] = None if text is None else parsers[at](text)
        if table.has_hidden_key:
            (row[table.primary_key[0]],) = msgspec.msgpack.decode(change.key)
        return row

    changes = []
    for change in changed.rows:
        before = parse(change, change.before)
        after = parse(change, change.after)
        changes.append(Change(rows.key_of(table, before or after or blank), before, after, change.is_update))
    return changes


def as_complete(table: TableDef, numbered: dict[int, Change]) -> dict[int, RowChange]:
    """Returns the changes in the client's form, with all their columns."""
    converter = versions.RowConverter(table)
    completed = {}
    for number, (key, before, after, is_update) in numbered.items():
        old = converter.version(0, list(key), before)
        new = converter.version(0, list(key), after)
        completed[number] = RowChange(old.key, old.values, new.values, is_update, is_complete=True)
    return completed


def content_of(table: TableDef, row: Row | None) -> bytes:
    """Returns bytes that are equal for two rows only if users see no difference, not even that of 0 and -0."""
    if row is None:
        return b""
    values = [row[at] for at in table.visible]
    return msgspec.msgpack.encode([int(value) if isinstance(value, bool) else value for value in values])


class LocateChanged(msgspec.Struct, array_like=True, tag="locate changed"):
    """A task that returns the read of the rows that have the changed keys at present."""

    result_type: ClassVar[Any] = ReadPlan

    context: ReadContext
    gathered: GatherStatement

    def run(self, _: object = None) -> ReadPlan:
        table = self.gathered.plan.tables[0].table
        keys = [tuple(msgspec.msgpack.decode(change.key)) for change in parameter_of(self.gathered).rows]
        return ReadPlan(self.context, table, read_fragments.by_keys(self.context, table, keys), "by key")


class CountQuery(msgspec.Struct, array_like=True, tag="count query"):
    """A task that returns the read of one page of the rows which have some `values` in a constraint.

    `columns` are as in `ForeignKeySide`, and `limit` and `after` as in `RowFilter`. For a unique index, the rows are
    its entries. `values` is encoded, because the event loop only passes it on.
    """

    result_type: ClassVar[Any] = ReadPlan

    context: ReadContext
    stored: IndexedTable
    columns: list[tuple[int, str]]
    constraint: int
    kind: KeyKind
    values: bytes
    limit: int = 0
    after: dict[str, list[Any]] | None = None

    def wanted(self) -> Tuples:
        return msgspec.msgpack.decode(self.values, type=list[tuple[Any, ...]])

    def run(self, _: object = None) -> ReadPlan:
        equal = [(ForeignKeySide(self.stored, self.columns).compared, self.wanted())]
        projection = tuple([position for position, _ in self.columns])
        row_filter = RowFilter(equal, limit=self.limit, after=self.after, projection=projection)
        return reads.find(self.context, self.stored, row_filter)


class CountRows(msgspec.Struct, array_like=True, tag="count rows"):
    """A task that returns the encoded Findings with the counts of one page of a CountQuery."""

    result_type: ClassVar[Any] = bytes

    query: CountQuery
    packed: PackedRows

    def run(self, _: object = None) -> bytes:
        query = self.query
        side = ForeignKeySide(query.stored, query.columns)
        table = query.stored.table
        page = rows.unpack(table, self.packed)
        counts = Counter([side.key_in(row) for row in page])
        holders = {}
        spellings: dict[tuple[Any, ...], list[list[str | None]]] = {}
        findings = Findings()
        positions = tuple([position for position, _ in query.columns])
        if query.kind == KeyKind.PARENT:
            holders = {side.key_in(row): versions.identity(list(rows.key_of(table, row))) for row in page}
            is_primary = set(positions) == set(table.primary_key)
            findings.parents[query.constraint] = KeyColumns(table.id, () if is_primary else positions)
        elif query.kind == KeyKind.CHILD:
            findings.children[query.constraint] = KeyColumns(table.id, positions)
            converter = versions.RowConverter(table)
            for row in {repr([row[at] for at in positions]): row for row in page}.values():
                spellings.setdefault(side.key_in(row), []).append(converter.texts_at(row, sorted(set(positions))))
        findings.value_counts = [
            ValueCount(
                query.constraint,
                query.kind,
                versions.identity(list(value)),
                counts[value],
                holders.get(value, b""),
                spellings.get(value, []),
            )
            for value in query.wanted()
            if value in counts
        ]
        return msgspec.msgpack.encode(findings)
