"""Chooses the reader and the writer of a format, and writes the files of CSV and JSON lines."""

from __future__ import annotations

import csv
import importlib
import io
import re
from collections.abc import Iterator
from itertools import accumulate
from pathlib import PurePath
from types import ModuleType
from typing import IO, Protocol, cast

import msgspec

from txstore.client.bulk.grids import from_csv
from txstore.client.bulk.layout import FORMATS, FileFormat, TableLayout
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.records import Record, from_json_lines
from txstore.client.bulk.spellings import respelled
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.requests import Value

MAX_DEPTH = 900  # the JSON reader of a later load would fail at Python's recursion limit, which is 1,000

_OTHER_SUFFIXES = {"ndjson": FileFormat.JSON_LINES, "tsv": FileFormat.CSV}
# This matches everything in a JSON text but the brackets of its arrays and objects.
_NOT_BRACKETS = re.compile(r'(?:"(?:[^"\\]++|\\.)*+"|[^"\[\]{}]++)++')


class Writer(Protocol):
    """Writes the rows of `TableLayout.unload_statement`."""

    def add(self, rows: list[list[Value]]) -> bool:
        """Writes the rows and returns True.

        Returns False if the writer has emptied the file instead, and needs all rows again. That never happens in the
        first call.
        """

    def close(self) -> None: ...


def format_of(format: str, name: object) -> FileFormat:
    """Returns the given format, or else that of the file's name. Raises BadRequest."""
    suffix = PurePath(str(name)).suffix[1:].lower()
    chosen = format or _OTHER_SUFFIXES.get(suffix, suffix)
    if chosen not in FORMATS:
        raise BadRequest(f"name the file's format, which is one of {', '.join(FORMATS)}; nothing was asked")
    return FileFormat(chosen)


def reader(format: FileFormat, file: IO[bytes], layout: TableLayout, options: LoadOptions) -> Iterator[Record]:
    """Returns the records of a file in this format, with values that PostgreSQL reads as they are meant."""
    match format:
        case FileFormat.CSV:
            return from_csv(file, layout, options)
        case FileFormat.JSON_LINES:
            return respelled(from_json_lines(file, options.encoding), layout, options)
        case FileFormat.PARQUET:
            return cast(Iterator[Record], optional(format).from_parquet(file, layout, options))
        case FileFormat.XLSX:
            return cast(Iterator[Record], optional(format).from_xlsx(file, layout, options))


def writer(format: FileFormat, layout: TableLayout, file: IO[bytes]) -> Writer:
    match format:
        case FileFormat.CSV:
            return _Csv(layout, file)
        case FileFormat.JSON_LINES:
            return _JsonLines(layout, file)
        case FileFormat.PARQUET:
            return cast(Writer, optional(format).ParquetWriter(layout, file))
        case FileFormat.XLSX:
            columns = [(column.name, column.base) for column in layout.columns]
            return cast(Writer, optional(format).SheetWriter(columns, file))


def optional(format: FileFormat) -> ModuleType:
    """Imports the module for Parquet or for .xlsx. Raises NotSupported if its packages are not installed."""
    try:
        return importlib.import_module(f"txstore.client.bulk.{format}")
    except ModuleNotFoundError as error:
        raise NotSupported(f".{format} needs the package {error.name}: pip install 'txstore[{format}]'") from error


class _Csv:
    """Writes CSV with a header. Each page has a single value, which is the data of COPY."""

    def __init__(self, layout: TableLayout, file: IO[bytes]) -> None:
        self._file = file
        header = io.StringIO()
        csv.writer(header).writerow([column.name for column in layout.columns])
        file.write(header.getvalue().removesuffix("\r\n").encode() + b"\n")

    def add(self, rows: list[list[Value]]) -> bool:
        self._file.write(rows[0][0])
        return True

    def close(self) -> None:
        self._file.flush()


class _JsonLines:
    """Writes one JSON object for each row. Each value is already a JSON text, or None for NULL."""

    def __init__(self, layout: TableLayout, file: IO[bytes]) -> None:
        self._file = file
        self._keys = [f"{msgspec.json.encode(column.name).decode()}:" for column in layout.columns]

    def add(self, rows: list[list[Value]]) -> bool:
        objects = (
            [key + _cap_depth(text or "null") for key, text in zip(self._keys, row, strict=True)] for row in rows
        )
        self._file.write("".join([f"{{{','.join(members)}}}\n" for members in objects]).encode())
        return True

    def close(self) -> None:
        self._file.flush()


def _cap_depth(json: str) -> str:
    """Returns a JSON text unchanged, or as a JSON string if it is nested deeper than MAX_DEPTH. A load reads such a
    string as the value's text (values.py), so nothing is lost.
    """
    if json[0] not in "[{" or json.count("[") + json.count("{") <= MAX_DEPTH:
        return json
    depth = max(accumulate(1 if bracket in "[{" else -1 for bracket in _NOT_BRACKETS.sub("", json)))
    return json if depth <= MAX_DEPTH else msgspec.json.encode(json).decode()
