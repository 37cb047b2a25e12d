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
    """A record's line is the number of its row."""
    line = 1
    try:
        # A thread of Arrow that still holds a Python buffer at exit aborts the process (Arrow's issue 34314).
        for batch in pq.ParquetFile(file, pre_buffer=False).iter_batches(BATCH_ROWS, use_threads=False):
            names = batch.schema.names
            for row in zip(*map(_values, batch.columns), strict=True):
                yield from_dict(line, dict(zip(names, row, strict=True)))
                line += 1
    except MemoryError:
        raise
    except (pa.ArrowException, OSError, ValueError, OverflowError) as error:
        raise parse_error(line, f"the file cannot be read as Parquet: {error}") from None


def _values(column: Any) -> Any:
    """Text keeps nanoseconds, and lets the float 1.0 into a column of integers, which pandas needs if it has NULL."""
    as_text = pa.types.is_floating(column.type) or pa.types.is_timestamp(column.type)
    return (column.cast(pa.string()) if as_text else column).to_pylist()


class ParquetWriter:
    """Writes a column as text if Parquet's type lacks one of its values, such as an infinite date."""

    def __init__(self, layout: TableLayout, file: IO[bytes]) -> None:
        self._names = [column.name for column in layout.columns]
        self._file = file
        self._types = [_type_of(column) for column in layout.columns]
        self._writer: Any = None

    def add(self, rows: list[list[Value]]) -> bool:
        table = pa.table([self._array(at, [row[at] for row in rows]) for at in range(len(self._names))], self._names)
        self._writer = self._writer or pq.ParquetWriter(self._file, table.schema)
        if table.schema == self._writer.schema:
            self._writer.write_table(table)
            return True
        self.close()
        self._file.seek(0)
        self._file.truncate()
        return False

    def _array(self, at: int, values: list[Value]) -> Any:
        array = pa.array(values, pa.binary() if self._types[at] == pa.binary() else pa.string())
        try:
            return array.cast(self._types[at])
        except pa.ArrowInvalid:
            self._types[at] = pa.string()
            return array

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._writer = None


def _type_of(column: ColumnLayout) -> Any:
    decimal = re.fullmatch(r"numeric\((\d+),(\d+)\)", column.type)
    if decimal and int(decimal[2]) <= int(decimal[1]) <= 38:
        return pa.decimal128(int(decimal[1]), int(decimal[2]))
    return _TYPES.get(column.base, pa.string())
