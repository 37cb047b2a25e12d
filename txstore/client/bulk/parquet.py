"""Reads and writes Parquet with pyarrow, which is optional. Import this module through `formats.parquet`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import IO, Any

import pyarrow as pa
import pyarrow.parquet as pq

from txstore.client.bulk.layout import ColumnLayout, TableLayout
from txstore.client.bulk.records import Record, from_dict, parse_error
from txstore.protocol.requests import Value

BATCH_ROWS = 1_000

_TYPES = {
    "boolean": pa.bool_(),
    "smallint": pa.int16(),
    "integer": pa.int32(),
    "bigint": pa.int64(),
    "real": pa.float32(),
    "double precision": pa.float64(),
    "bytea": pa.binary(),
    "date": pa.date32(),
    "timestamp without time zone": pa.timestamp("us"),
    "timestamp with time zone": pa.timestamp("us", "UTC"),
}


def from_parquet(file: IO[bytes]) -> Iterator[Record]:
    """Yields the file's records, whose `line` is the number of the row. Raises BadRequest if the file is malformed."""
    line = 1
    try:
        # Arrow's threads are not used, because one that still holds a Python buffer at exit aborts the process (Arrow's
        # issue 34314).
        for batch in pq.ParquetFile(file, pre_buffer=False).iter_batches(BATCH_ROWS, use_threads=False):
            names = batch.schema.names
            for row in zip(*map(_values, batch.columns), strict=True):
                yield from_dict(line, dict(zip(names, row, strict=True)))
                line += 1
    except MemoryError:  # Arrow's own is also an ArrowException, but is no sign of a malformed file
        raise
    except (pa.ArrowException, OSError, ValueError, OverflowError) as error:
        raise parse_error(line, f"the file cannot be read as Parquet: {error}") from None


def _values(column: Any) -> Any:
    """Returns an Arrow column's values as a list, with floats and timestamps as texts.

    A text keeps nanoseconds. It also lets the float 1.0 into a column of integers, which matters because pandas stores
    integers as floats if one is NULL.
    """
    as_text = pa.types.is_floating(column.type) or pa.types.is_timestamp(column.type)
    return (column.cast(pa.string()) if as_text else column).to_pylist()


class ParquetWriter:
    """Writes a table's rows as Parquet.

    A column becomes text if Parquet's type lacks one of its values, such as an infinite date. If that shows only after
    the first page, the writer empties the file and asks for all rows again.
    """

    def __init__(self, layout: TableLayout, file: IO[bytes]) -> None:
        self._names = [column.name for column in layout.columns]
        self._file = file
        self._types = [_type_of(column) for column in layout.columns]
        self._writer: Any = None

    def add(self, rows: list[list[Value]]) -> bool:
        """Implements `Writer.add` (formats.py). It returns False if a column has turned into text since the
        first page."""
        table = pa.table(
            [self._array(index, [row[index] for row in rows]) for index in range(len(self._names))], self._names
        )
        self._writer = self._writer or pq.ParquetWriter(self._file, table.schema)
        if table.schema == self._writer.schema:
            self._writer.write_table(table)
            return True
        self.close()
        self._file.seek(0)
        self._file.truncate()
        return False

    def _array(self, index: int, values: list[Value]) -> Any:
        """Converts the values of the column at `index` to its type. If that fails, the column is text from then on."""
        array = pa.array(values, pa.binary() if self._types[index] == pa.binary() else pa.string())
        try:
            return array.cast(self._types[index])
        except pa.ArrowInvalid:
            self._types[index] = pa.string()
            return array

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._writer = None


def _type_of(column: ColumnLayout) -> Any:
    """Returns the Arrow type of a column, which is text unless Parquet has a matching one."""
    decimal = re.fullmatch(r"numeric\((\d+),(\d+)\)", column.type)
    # The groups are the precision and the scale. Arrow's decimal128 has up to 38 digits.
    if decimal and int(decimal[2]) <= int(decimal[1]) <= 38:
        return pa.decimal128(int(decimal[1]), int(decimal[2]))
    return _TYPES.get(column.base, pa.string())
