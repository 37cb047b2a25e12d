"""Reads and writes Parquet with pyarrow, which is optional. Import this module through `formats.optional`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import IO, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from msgspec import Raw
from msgspec.structs import replace

from txstore.client.bulk.layout import ColumnLayout, TableLayout
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.records import Record, from_dict, parse_error
from txstore.client.bulk.spellings import respelled
from txstore.protocol.requests import Value

BATCH_ROWS = 1_000

_UTC = (None, "UTC", "Etc/UTC", "+00:00")
_BINARY_TESTS = (pa.types.is_binary, pa.types.is_large_binary, pa.types.is_fixed_size_binary, pa.types.is_binary_view)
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


def from_parquet(file: IO[bytes], layout: TableLayout, options: LoadOptions) -> Iterator[Record]:
    """Yields the file's records, whose `line` is the number of the row. Raises BadRequest if the file is malformed."""
    options = replace(options, json_strings=options.json_strings or "parse")  # as an unload writes them
    return respelled(_records(file, layout), layout, options)


def _records(file: IO[bytes], layout: TableLayout) -> Iterator[Record]:
    line = 1
    try:
        # Arrow's threads are not used, because one that still holds a Python buffer at exit aborts the process (Arrow's
        # issue 34314).
        parquet = pq.ParquetFile(file, pre_buffer=False)
        names = layout.names_for(parquet.schema_arrow.names, line)
        for batch in parquet.iter_batches(BATCH_ROWS, use_threads=False):
            columns = [_values(batch.column(index), layout.by_name[name]) for index, name in enumerate(names)]
            for row in zip(*columns, strict=True):
                yield from_dict(line, dict(zip(names, row, strict=True)))
                line += 1
    except MemoryError:  # Arrow's own is also an ArrowException, but is no sign of a malformed file
        raise
    except (pa.ArrowException, OSError, ValueError, OverflowError, KeyError) as error:
        raise parse_error(line, f"the file cannot be read as Parquet: {error}") from None


def _values(array: Any, column: ColumnLayout) -> Any:
    """Returns an Arrow array's values as a list. Raises ValueError if they would change their meaning in the column.

    Arrow prints floats and timestamps, which keeps a float's shortest digits, and nanoseconds.
    """
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    type = array.type
    if not column.is_generated and array.null_count < len(array) and (loss := _loss(array, column.base)):
        raise ValueError(f"its column {column.name} is {type}, and {column.type} would {loss}")
    if pa.types.is_floating(type):  # JSON has no number for NaN and infinity
        return [Raw(text) if text and text[-1].isdigit() else text for text in array.cast(pa.string()).to_pylist()]
    return (array.cast(pa.string()) if pa.types.is_timestamp(type) else array).to_pylist(maps_as_pydicts="strict")


def _loss(array: Any, base: str) -> str:
    """Says what a column of the type `base` would do to values that PostgreSQL accepts for it, or returns ""."""
    type = array.type
    if any(test(type) for test in _BINARY_TESTS) and base != "bytea":
        return "store its bytes as hexadecimal digits"
    if pa.types.is_timestamp(type):
        if base == "date" and not pc.all(pc.equal(pc.floor_temporal(array, unit="day"), array)).as_py():
            return "drop the time of day"
        if base.startswith("time "):
            return "drop the date"
        if base == "timestamp without time zone" and type.tz not in _UTC:
            return "drop the time zone"
    if (pa.types.is_integer(type) or pa.types.is_floating(type)) and base.startswith(("timestamp", "time ")):
        return "read its digits as a date or a time"
    return ""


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
