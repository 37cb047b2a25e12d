"""Reads workbooks with openpyxl, and writes them with XlsxWriter. Both stream a sheet, and both are optional, so import
this module through `formats.optional`.

*Invariant*: a value is written as a number or a date only if a spreadsheet holds it exactly. Any other value is written
as text, which is never taken for a formula.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, islice
from tempfile import TemporaryDirectory
from typing import IO, Any
from zipfile import ZipFile

import openpyxl
import xlsxwriter
from msgspec import Raw
from openpyxl.cell.read_only import EMPTY_CELL
from openpyxl.utils import get_column_letter

from txstore.client.bulk.grids import HEAD_ROWS, GridRow, below_header, find_header
from txstore.client.bulk.layout import (
    FLOAT_TYPES,
    MAX_SHEET_ROWS,
    NUMBER_TYPES,
    ColumnLayout,
    TableLayout,
    too_many_for_sheet,
)
from txstore.client.bulk.options import LoadOptions
from txstore.client.bulk.records import Field, Record, parse_error
from txstore.client.bulk.spellings import respelled
from txstore.errors import StoreError, TooLarge
from txstore.protocol.requests import Value

DIGITS = 15  # a spreadsheet keeps this many of a number
MAX_PLACES = 30  # a number format shows at most this many decimal places
MAX_CELL_CHARACTERS = 32_767
COLUMN_WIDTH = 20  # a narrower cell would show a timestamp as ###
# A workbook may unpack to this much. Its sheets are streamed, but its other parts, such as the shared strings, are held
# in memory. A full sheet with ten different texts of 40 characters in each row needs about half of the second limit.
MAX_SHEETS_BYTES = 8 << 30
MAX_OTHER_BYTES = 1 << 30

_FIXED_FORMAT = re.compile(r"(0+)(?:\.(0+))?")  # such a number format shows leading or trailing zeros
_NUMBER = re.compile(r"-?\d+(?:\.(\d+))?(e[+-]\d+)?")
# Spreadsheets keep milliseconds, and disagree about the days before March 1900.
_TIME = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d(\.\d{1,3})?)?")
_FIRST_DAY = "1900-03-01"
# Programs escape only these characters. openpyxl's `unescape` takes all, and so would change a text such as a_x0020_b,
# whose own escape openpyxl has removed already.
_ESCAPE = re.compile(r"_x(00[01][0-9A-Fa-f]|005[Ff]|FFF[EF])_")


def from_xlsx(file: IO[bytes], layout: TableLayout, options: LoadOptions) -> Iterator[Record]:
    """Yields the records of a workbook's sheet, whose `line` is the number of the row. A formula gives the result that
    the spreadsheet has saved.
    """
    return respelled(_records(file, layout, options), layout, options, trusts_point=False)


def _records(file: IO[bytes], layout: TableLayout, options: LoadOptions) -> Iterator[Record]:
    try:
        _check_size(file)
        with ExitStack() as books:
            rows = enumerate(_rows(books, file, options.sheet, data_only=True), 1)
            head = list(islice(rows, HEAD_ROWS))
            titles: list[GridRow] = [(line, [_title(cell.value) for cell in cells]) for line, cells in head]
            header = find_header(titles, layout)
            if header.cells:
                columns = [layout.find(cell) if isinstance(cell, str) else None for cell in header.cells]
                formulas = enumerate(_rows(books, file, options.sheet, data_only=False), 1)
                body = _fields(chain(head[header.line :], rows), formulas, columns)
                yield from below_header(header, header.cells, body, layout, options)
    except StoreError, MemoryError:
        raise
    except Exception as error:  # openpyxl passes on whatever its parsers of ZIP and XML raise
        raise parse_error(1, f"the file cannot be read as .xlsx: {error!s:.200}") from None


def _check_size(file: IO[bytes]) -> None:
    """Raises TooLarge if the workbook unpacks to too much. `zipfile` reads only the size that a part states."""
    with ZipFile(file) as archive:
        parts = archive.infolist()
    sheets = sum(part.file_size for part in parts if part.filename.startswith("xl/worksheets/"))
    others = sum(part.file_size for part in parts) - sheets
    for what, size, limit in (("sheets", sheets, MAX_SHEETS_BYTES), ("texts and styles", others, MAX_OTHER_BYTES)):
        if size > limit:
            sizes = f"{size >> 20:,} MiB, and the limit is {limit >> 20:,} MiB"
            raise TooLarge(f"the workbook's {what} unpack to {sizes}: save the sheet as CSV")


def _rows(books: ExitStack, file: IO[bytes], name: str, data_only: bool) -> Iterator[Sequence[Any]]:
    """Yields the cells of each row of the sheet with this `name`, or else of the only visible one that has cells."""
    with warnings.catch_warnings(action="ignore"):  # they concern what would be lost if the workbook were saved
        book = books.enter_context(closing(openpyxl.load_workbook(file, read_only=True, data_only=data_only)))
    sheets: list[Any] = list(book.worksheets)
    for sheet in sheets:
        sheet.reset_dimensions()  # some programs state too few rows
    if name:
        chosen = [sheet for sheet in sheets if sheet.title == name]
    else:
        chosen = [sheet for sheet in sheets if sheet.sheet_state == "visible" and any(sheet.rows)] or sheets[:1]
    if len(chosen) != 1:
        titles = ", ".join(repr(sheet.title) for sheet in chosen or sheets)
        raise parse_error(1, f"the workbook has the sheets {titles:.300}: name one of them with --sheet")
    yield from chosen[0].rows


def _title(value: object) -> Field:
    return None if value is None else _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), str(value))


def _fields(
    rows: Iterator[tuple[int, Sequence[Any]]],
    formulas: Iterator[tuple[int, Sequence[Any]]],
    columns: list[ColumnLayout | None],
) -> Iterator[GridRow]:
    """Yields each row with a field for each of the header's `columns`, and for each further cell that has a value.

    `formulas` has the same rows with formulas in place of their results. It is only read if a cell has no value.
    """
    for line, cells in rows:
        if any(cell.value is None and cell is not EMPTY_CELL and cell.data_type == "n" for cell in cells):
            written = next(row for number, row in formulas if number == line)
            for cell, source in zip(cells, written, strict=True):
                if source.data_type == "f" and cell.value is None and cell.data_type == "n":
                    advice = "open the file in a spreadsheet, and save it"
                    raise parse_error(line, f"the formula in {source.coordinate} has no saved result: {advice}")
        fields = [_field(line, cell, column) for cell, column in zip(cells, columns, strict=False)]
        fields += [None] * (len(columns) - len(fields))
        if cells:
            yield line, fields + [_title(cell.value) for cell in cells[len(columns) :] if cell.value is not None]


def _field(line: int, cell: Any, column: ColumnLayout | None) -> Field:
    """Returns a cell's value for a column. Raises BadRequest if it would change there."""
    value = cell.value
    if cell.data_type == "e":
        raise parse_error(line, f"the cell {cell.coordinate} has the error {value}")
    if value is None or isinstance(value, str) or column is None:
        return _title(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, timedelta):
        return f"{value.total_seconds()} seconds" if column.base == "interval" else str(value)
    if isinstance(value, datetime):
        if value.time() == time():
            return str(value.date())
        if column.base == "date":
            raise parse_error(line, f"the cell {cell.coordinate} has a time of day, which a date would drop")
    if isinstance(value, date | time):
        return str(value)
    if column.base in FLOAT_TYPES:
        return Raw(repr(value).encode())
    if column.base.startswith(("date", "time", "interval")):
        raise parse_error(line, f"the cell {cell.coordinate} has a number: format it as a date or a time")
    if abs(value) >= 10**DIGITS:
        message = f"a spreadsheet keeps only {DIGITS} digits of the number in {cell.coordinate}: enter it as text"
        raise parse_error(line, message)
    text = _shown(value, cell.number_format)
    return Raw(text.encode()) if column.base in NUMBER_TYPES else text


def _shown(value: float, number_format: str) -> str:
    """Returns the digits that a spreadsheet keeps of a number, with the zeros of its format, as in a ZIP code."""
    whole, _, fraction = f"{Decimal(f'{value:.{DIGITS}g}'):f}".partition(".")
    if zeros := _FIXED_FORMAT.fullmatch(number_format):
        whole = whole.zfill(len(zeros[1]))
        fraction = fraction.ljust(len(zeros[2] or ""), "0")
    return f"{whole}.{fraction}" if fraction else whole


class SheetWriter:
    """Writes rows of PostgreSQL's texts as a workbook with one sheet. `columns` has the name and the base type of each.

    Raises TooLarge for what a sheet cannot hold. Only `close` writes to the file.
    """

    def __init__(self, columns: list[tuple[str, str]], file: IO[bytes]) -> None:
        self._columns = columns
        self._folder = TemporaryDirectory()  # the rows wait there
        self._book = xlsxwriter.Workbook(
            file, {"constant_memory": True, "tmpdir": self._folder.name, "use_zip64": True}
        )
        self._sheet = self._book.add_worksheet()
        self._formats = dict[str, Any]()
        self._row = 0
        self._sheet.set_column(0, max(0, len(columns) - 1), COLUMN_WIDTH)
        self._sheet.freeze_panes(1, 0)
        bold = self._book.add_format({"bold": True})
        for index, (name, _) in enumerate(columns):
            self._sheet.write_string(0, index, name, bold)

    def add(self, rows: list[list[Value]]) -> bool:
        if self._row + len(rows) > MAX_SHEET_ROWS:
            raise too_many_for_sheet()
        for row in rows:
            self._row += 1
            for index, text in enumerate(row):
                if text is not None:
                    self._write(index, text)
            if all(text is None for text in row):  # a row without any cell would not be saved
                self._sheet.write_blank(self._row, 0, None, self._format("@"))
        return True

    def _write(self, index: int, text: str) -> None:
        name, base = self._columns[index]
        if base in NUMBER_TYPES and (number_format := _number_format(text, base)):
            self._sheet.write_number(self._row, index, float(text), self._format(number_format))
        elif base == "boolean":
            self._sheet.write_boolean(self._row, index, text.startswith("t"))
        elif (
            base in ("date", "timestamp without time zone") and (parts := _TIME.fullmatch(text)) and text >= _FIRST_DAY
        ):
            number_format = f"yyyy-mm-dd{' hh:mm:ss' if parts[1] else ''}{'.000' if parts[2] else ''}"
            self._sheet.write_datetime(self._row, index, datetime.fromisoformat(text), self._format(number_format))
        elif len(text.encode("utf-16-le")) > 2 * MAX_CELL_CHARACTERS:  # a spreadsheet counts an emoji twice
            cell = f"{get_column_letter(index + 1)}{self._row + 1}"
            limit = f"a cell of .xlsx holds at most {MAX_CELL_CHARACTERS:,} characters"
            raise TooLarge(f"{limit}, and {name} has more in {cell}: choose another format")
        else:  # with this format, the cell stays text even after someone has edited it
            self._sheet.write_string(self._row, index, text, self._format("@"))

    def _format(self, number_format: str) -> Any:
        if number_format not in self._formats:
            self._formats[number_format] = self._book.add_format({"num_format": number_format})
        return self._formats[number_format]

    def close(self) -> None:
        with self._folder:
            self._book.close()


def _number_format(text: str, base: str) -> str:
    """Returns the format that shows a number as the `text` does, or "" if a spreadsheet cannot hold it exactly."""
    parts = _NUMBER.fullmatch(text)
    if parts is None or text == "-0":
        return ""
    number = Decimal(text)
    if len(number.as_tuple().digits) > DIGITS:
        return ""
    if base in FLOAT_TYPES:
        return "General" if abs(number.adjusted()) < 300 else ""
    places = len(parts[1] or "")
    return "" if places > MAX_PLACES else f"0.{'0' * places}".removesuffix(".")
