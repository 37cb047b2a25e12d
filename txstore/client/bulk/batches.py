"""Turns records into lines of CSV, and groups these into batches, each of which one COPY loads.

The first record decides which columns the COPY has. If a later one names another, that is appended, and the rows
without a value for it ask for its default. So a row's line does not depend on where its batch begins.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec import Raw, Struct

from txstore.client.bulk.layout import ColumnLayout, TableLayout, advance_sequence_sql
from txstore.client.bulk.records import Record, parse_error, unfit_value
from txstore.client.bulk.values import quoted, text_of
from txstore.protocol.requests import Statement

BATCH_ROWS = 5_000
BATCH_BYTES = 1 << 20
DEFAULT = "\\D"  # without quotes, this field stands for the column's default
_NULL = Raw(b"null")


class CopyRow(Struct, array_like=True, gc=False):
    """One row for COPY. `line` is where it begins in its file, and `text` is its CSV without the line end.

    It has fields for the first `width` columns of its batch. `serials` repeats those of the columns with sequences.
    """

    line: int
    text: bytes
    width: int
    serials: Sequence[str]


class LoadBatch(NamedTuple):
    """The rows that one transaction of a load inserts into the `columns` of the table with the SQL name `table`."""

    table: str
    columns: list[ColumnLayout]
    rows: list[CopyRow]
    date_order: str = ""

    def statements(self) -> list[Statement]:
        """Returns the COPY, and the statements that move the sequences, so that later inserts repeat no value."""
        statements = [self.copy()]
        serials = [column for column in self.columns[: self.rows[-1].width] if column.sequence]
        for index, column in enumerate(serials):
            # COPY runs first, and refuses a field that is no integer.
            fields = [row.serials[index] for row in self.rows if index < len(row.serials)]
            values = ",".join([field for field in fields if field not in ("", DEFAULT)]).replace('"', "")
            statements.append(Statement(advance_sequence_sql(column), [values]))
        return statements

    def copy(self) -> Statement:
        width = self.rows[-1].width
        data = b"".join([row.text + b"\n" if row.width == width else _padded(row, width) for row in self.rows])
        names = f"({', '.join(column.sql for column in self.columns[:width])})" if width else ""
        default = f", DEFAULT '{DEFAULT}'" if DEFAULT.encode() in data else ""
        settings = (("datestyle", self.date_order),) if self.date_order else ()
        sql = f"COPY {self.table} {names} FROM STDIN (FORMAT csv{default})"
        return Statement(sql, [data], is_copy=True, settings=settings)


def _padded(row: CopyRow, width: int) -> bytes:
    """Returns the row's line, with defaults for the columns that later rows have added."""
    defaults = [DEFAULT.encode()] * (width - row.width)
    return b",".join([row.text, *defaults] if row.width else defaults) + b"\n"


def batches(
    layout: TableLayout, records: Iterator[Record], skip: int, max_rows: int, date_order: str = ""
) -> Iterator[LoadBatch]:
    """Groups the records after the first `skip` into batches of up to `max_rows` rows and about BATCH_BYTES.

    If `max_rows` is 0, there is only one batch. `date_order` is as in `LoadOptions`.
    """
    encoder = _RowEncoder(layout)
    rows = list[CopyRow]()
    size = 0
    for count, record in enumerate(records):
        if record.names != encoder.names:
            encoder.follow(record)
        if count < skip:
            continue
        row = encoder.row(record)
        size += len(row.text)
        if size > BATCH_BYTES and max_rows and rows:
            yield LoadBatch(layout.sql_name, encoder.columns, rows, date_order)
            rows = []
            size = len(row.text)
        rows.append(row)
        if len(rows) == max_rows:
            yield LoadBatch(layout.sql_name, encoder.columns, rows, date_order)
            rows = []
            size = 0
    if rows:
        yield LoadBatch(layout.sql_name, encoder.columns, rows, date_order)


class _RowEncoder:
    """Makes the rows for COPY from records that have the columns `names`. The COPY has the `columns`."""

    def __init__(self, layout: TableLayout) -> None:
        self.names: tuple[str, ...] | None = None
        self.columns = list[ColumnLayout]()
        self._layout = layout
        self._sources = list[tuple[int, str, str]]()  # see `follow`
        self._serial_indexes = list[int]()

    def follow(self, record: Record) -> None:
        """Prepares for records with the names of this one. Raises BadRequest if the table lacks one."""
        self.names = record.names
        indexes = {name: index for index, name in enumerate(self._layout.names_for(record.names, record.line))}
        known = {column.name for column in self.columns}
        self.columns = self.columns + [column for column in self._layout.loaded(indexes) if column.name not in known]
        # Each column has its index in a record or -1, its base type, and its field if the record lacks it.
        self._sources = [
            (indexes.get(column.name, -1), column.base, DEFAULT if column.has_default else "")
            for column in self.columns
        ]
        self._serial_indexes = [index for index, column in enumerate(self.columns) if column.sequence]

    def row(self, record: Record) -> CopyRow:
        values = record.values
        parts = self._layout.parts
        fields = []
        try:
            for index, base, missing in self._sources:
                if index < 0:
                    fields.append(missing)
                elif (value := values[index]) is None:
                    fields.append("")
                elif type(value) is Raw:
                    json = "" if value == _NULL else str(value, "utf-8")
                    # CSV spells numbers, Booleans and strings without escapes as JSON does.
                    needs_rewriting = "\\" in json or "[" in json or "{" in json
                    fields.append(quoted(text_of(json.encode(), base, parts).decode()) if needs_rewriting else json)
                elif not value or "," in value or '"' in value or "\n" in value or "\r" in value or value == DEFAULT:
                    fields.append(quoted(value))
                else:
                    fields.append(value)
            text = ",".join(fields).encode()
        except (ValueError, RecursionError) as error:
            raise unfit_value(record.line, error) from None
        if 0 in text:
            raise parse_error(record.line, "no column holds the character NUL", "22P05")
        serials = [fields[index] for index in self._serial_indexes] if self._serial_indexes else ()
        return CopyRow(record.line, text, len(fields), serials)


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
            batch = following  # it has all columns of the earlier ones
        if rest := rows[row_count:]:
            self._rest = batch._replace(rows=rest)
        return batch._replace(rows=rows[:row_count])
