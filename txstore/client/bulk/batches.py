"""Turns records into lines of CSV, and groups these into batches, each of which one COPY loads."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from msgspec import Raw

from txstore.client.bulk.layout import ColumnLayout, TableLayout, TypeParts, advance_sequence_sql
from txstore.client.bulk.records import Record, parse_error
from txstore.client.bulk.values import field_of, quoted
from txstore.errors import BadRequest
from txstore.protocol.requests import Statement

BATCH_ROWS = 5_000
BATCH_BYTES = 1 << 20


class CopyRow(NamedTuple):
    """One row for COPY. `line` is where it begins in its file, and `text` is its CSV without the line end.

    `serials` repeats the fields of the columns that have sequences.
    """

    line: int
    text: bytes
    serials: list[bytes]


class LoadBatch(NamedTuple):
    """The rows that one transaction of a load inserts. `advance_sqls` has a statement for each of their `serials`."""

    copy_sql: str
    advance_sqls: list[str]
    rows: list[CopyRow]

    def statements(self) -> list[Statement]:
        """Returns the COPY, and the statements that move the sequences, so that later inserts repeat no value."""
        statements = [Statement(self.copy_sql, [b"".join([row.text + b"\n" for row in self.rows])], is_copy=True)]
        for index, sql in enumerate(self.advance_sqls):
            # COPY runs first, and refuses a field that is no integer.
            values = b",".join([row.serials[index] for row in self.rows if row.serials[index]])
            statements.append(Statement(sql, [values.replace(b'"', b"").decode(errors="replace")]))
        return statements


def batches(layout: TableLayout, records: Iterator[Record], skip: int, max_rows: int) -> Iterator[LoadBatch]:
    """Groups the records after the first `skip` into batches of up to `max_rows` rows and about BATCH_BYTES.

    If `max_rows` is 0, there is only one batch. The first record decides which columns get their defaults.
    """
    first = next(records, None)
    if first is None:
        return
    loaded = layout.loaded(first.values)
    names = {column.name for column in loaded}
    columns = [column for column in loaded if not column.is_generated]
    serial_indexes = [index for index, column in enumerate(columns) if column.sequence]
    copy_sql = layout.copy_from_sql(columns)
    advance_sqls = [advance_sequence_sql(columns[index]) for index in serial_indexes]
    rows = list[CopyRow]()
    size = 0
    for record in islice(chain([first], records), skip, None):
        if not names.issuperset(record.values):
            raise _unloaded_column(layout, record, next(name for name in record.values if name not in names))
        fields = _fields(record, columns, layout.parts)
        text = b",".join(fields)
        if text == b"\\.":  # without quotes, this line would end the data of COPY
            text = quoted(text)
        if max_rows and rows and size + len(text) > BATCH_BYTES:
            yield LoadBatch(copy_sql, advance_sqls, rows)
            rows = []
            size = 0
        rows.append(CopyRow(record.line, text, [fields[index] for index in serial_indexes]))
        size += len(text)
        if len(rows) == max_rows:
            yield LoadBatch(copy_sql, advance_sqls, rows)
            rows = []
            size = 0
    if rows:
        yield LoadBatch(copy_sql, advance_sqls, rows)


class PendingBatches:
    """The batches that a load has yet to commit. It reads them from `unread` only when they are needed."""

    def __init__(self, unread: Iterator[LoadBatch]) -> None:
        self._unread = unread
        self._rest: LoadBatch | None = None  # the rows that `resized` has cut off

    def take(self) -> LoadBatch | None:
        """Removes and returns the next batch, or returns None at the end."""
        batch = self._rest or next(self._unread, None)
        self._rest = None
        return batch

    def resized(self, batch: LoadBatch, row_count: int) -> LoadBatch:
        """Returns the batch that was taken last with `row_count` rows, or with all that are left."""
        rows = list(batch.rows)
        while len(rows) < row_count and (following := self.take()):
            rows += following.rows
        if rest := rows[row_count:]:
            self._rest = batch._replace(rows=rest)
        return batch._replace(rows=rows[:row_count])


def _unloaded_column(layout: TableLayout, record: Record, name: str) -> BadRequest:
    """Returns the error for a value that would be dropped, because the COPY lacks its column."""
    message = f"the table {layout.name} has no column {name!r:.80}"
    if any(column.name == name for column in layout.columns):
        message = f"the first row leaves the column {name!r} to its default, so all other rows must do that too"
    return BadRequest(message, sqlstate="42703", detail={"line": record.line})


def _fields(record: Record, columns: list[ColumnLayout], parts: TypeParts) -> list[bytes]:
    """Returns a field of CSV for each of the columns. It is empty for NULL."""
    fields = []
    try:
        for column in columns:
            value = record.values.get(column.name, b"")
            fields.append(field_of(bytes(value), column.base, parts) if isinstance(value, Raw) else value)
    except (ValueError, RecursionError) as error:
        raise parse_error(record.line, f"no column holds such a value: {error}") from None
    return fields
